//! The list of all kinds of open file descriptions, and the trait that each kind implements.
//!
//! To add a kind, write a file beside this one and add a line to [`DescriptionKind`].

use crate::descriptors::nameless::Nameless;
use crate::descriptors::{
    Common, Kit, Look, Recapture, Refusal, epoll, event, file, mqueue, pipe, process, relayed, signals, socket::Socket,
    stream, timer, unix::UnixSocket,
};
use crate::error::{During, RestoreError};
use crate::tracee::Tracee;
use dunlin_sys::procfs::ParseError;
use dunlin_sys::rights::Rights;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;

/// The captured state of a descriptor, or the reason why it cannot move.
pub(crate) type Found = io::Result<Result<DescriptionKind, Refusal>>;

/// A kind of open file description. A value of the type is the state of one, as it travels.
pub(crate) trait Kind: PartialEq + Sized {
    /// Whether the state can change while everything that /proc shows stays the same. If so, [`Kind::recapture`] reads
    /// it again in each freeze.
    const CHANGES_UNSEEN: bool = false;

    /// Whether a descriptor is of this kind.
    fn recognizes(look: &Look<'_>) -> io::Result<bool>;

    /// Reads the state of a descriptor of this kind. The program must not notice anything.
    fn capture(look: &Look<'_>) -> Found;

    /// Reads the state again during the freeze, if [`Kind::CHANGES_UNSEEN`] is set.
    fn recapture(&self, look: &Look<'_>, _frozen: &mut Recapture<'_>) -> Found {
        DescriptionKind::capture(look)
    }

    /// The reason if a descriptor cannot move because a process that stays shares it. The freeze checks this again,
    /// because a new child may share it since [`Kind::capture`].
    fn refuse_sharing(_look: &Look<'_>) -> io::Result<Option<Refusal>> {
        Ok(None)
    }

    /// Makes a description with this state. The offset is set later.
    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError>;

    /// Changes a description that was made with the state `before`. Returns `false` if it must be made anew.
    fn change(&self, before: &Self, _making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        Ok(self == before)
    }

    /// Sets the file offset, if there is one.
    fn set_offset(&self, _fd: &OwnedFd, _offset: u64) -> io::Result<()> {
        Ok(())
    }

    /// Whether it can only be made when all processes of the move exist, like a file in /proc.
    fn needs_all_processes(&self) -> bool {
        false
    }

    /// Whether a copy's fdinfo shows this state. Used by the `verify` mode of a move.
    fn is_shown_by(&self, _info: &str) -> Result<bool, ParseError> {
        Ok(true)
    }

    /// Makes the description readable, so that epoll reports it. Returns `false` if it was ready already, or if that is
    /// impossible.
    fn make_readable(&self, _making: &mut Making<'_, '_>) -> io::Result<bool> {
        Ok(false)
    }

    /// Undoes [`Kind::make_readable`].
    fn undo_readable(&self, _making: &mut Making<'_, '_>) -> io::Result<()> {
        Ok(())
    }
}

/// A description that is being made or changed.
pub(crate) struct Making<'a, 'kit> {
    /// A process that has the description.
    pub tracee: &'a Tracee,
    /// The user's rights, with which files are opened for that process.
    pub rights: &'a Rights,
    /// The [key](crate::descriptors::Description::key) of the description.
    pub key: u64,
    /// The open flags without O_CLOEXEC.
    pub flags: OFlags,
    pub kit: &'a mut Kit<'kit>,
}

impl Making<'_, '_> {
    /// The existing description.
    pub fn made(&self) -> io::Result<&OwnedFd> {
        let made = self.kit.common.descriptions.get(&self.key);
        made.ok_or_else(|| io::Error::other("a description that was not made"))
    }

    /// What the processes of the move share.
    pub fn common(&mut self) -> &mut Common {
        &mut self.kit.common
    }

    /// Adds to an error what was being done.
    pub fn during<T>(&self, what: &'static str, done: io::Result<T>) -> Result<T, RestoreError> {
        done.during(self.tracee.pid, what)
    }
}

/// Declares the enum, and forwards each method to the kind's implementation.
macro_rules! kinds {
    (
        $(#[$on_table:meta])*
        pub enum DescriptionKind {
            $($(#[$on_kind:meta])* $kind:ident($state:ty),)*
        }
    ) => {
        $(#[$on_table])*
        pub enum DescriptionKind {
            $($(#[$on_kind])* $kind($state),)*
        }

        impl DescriptionKind {
            /// Finds the kind of a descriptor and captures it.
            pub(crate) fn capture(look: &Look<'_>) -> Found {
                $(
                    if <$state as Kind>::recognizes(look)? {
                        return <$state as Kind>::capture(look);
                    }
                )*
                look.refuse(
                    "a descriptor of this kind cannot be moved yet",
                    "see `dunlin can-move` after closing it, or run the program without the feature that needs it",
                )
            }

            pub(crate) fn changes_unseen(&self) -> bool {
                match self {
                    $(Self::$kind(_) => <$state as Kind>::CHANGES_UNSEEN,)*
                }
            }

            pub(crate) fn recapture(&self, look: &Look<'_>, frozen: &mut Recapture<'_>) -> Found {
                match self {
                    $(Self::$kind(state) => Kind::recapture(state, look, frozen),)*
                }
            }

            pub(crate) fn refuse_sharing(&self, look: &Look<'_>) -> io::Result<Option<Refusal>> {
                match self {
                    $(Self::$kind(_) => <$state as Kind>::refuse_sharing(look),)*
                }
            }

            pub(crate) fn make(
                &self,
                making: &mut Making<'_, '_>,
            ) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
                match self {
                    $(Self::$kind(state) => Kind::make(state, making),)*
                }
            }

            pub(crate) fn change(&self, before: &Self, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
                match (self, before) {
                    $((Self::$kind(now), Self::$kind(before)) => Kind::change(now, before, making),)*
                    _ => Ok(false),
                }
            }

            pub(crate) fn set_offset(&self, fd: &OwnedFd, offset: u64) -> io::Result<()> {
                match self {
                    $(Self::$kind(state) => Kind::set_offset(state, fd, offset),)*
                }
            }

            pub(crate) fn needs_all_processes(&self) -> bool {
                match self {
                    $(Self::$kind(state) => Kind::needs_all_processes(state),)*
                }
            }

            pub(crate) fn is_shown_by(&self, info: &str) -> Result<bool, ParseError> {
                match self {
                    $(Self::$kind(state) => Kind::is_shown_by(state, info),)*
                }
            }

            pub(crate) fn make_readable(&self, making: &mut Making<'_, '_>) -> io::Result<bool> {
                match self {
                    $(Self::$kind(state) => Kind::make_readable(state, making),)*
                }
            }

            pub(crate) fn undo_readable(&self, making: &mut Making<'_, '_>) -> io::Result<()> {
                match self {
                    $(Self::$kind(state) => Kind::undo_readable(state, making),)*
                }
            }
        }
    };
}

kinds! {
    /// The kinds of open file descriptions. Their order matters: the first kind that recognizes a descriptor captures
    /// it.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub enum DescriptionKind {
        /// An event counter, see eventfd(2).
        Event(event::Counter),
        /// An epoll set, see epoll(7).
        Epoll(epoll::Watches),
        /// A timer, see timerfd_create(2).
        Timer(timer::TimerFd),
        /// A source of signals, see signalfd(2).
        Signals(signals::Mask),
        /// A process, see pidfd_open(2).
        Process(process::Process),
        /// A pipe or socket that stays on its node, because other processes use it.
        Relayed(relayed::Relayed),
        /// A unix socket, see unix(7).
        Unix(Box<UnixSocket>),
        /// A TCP or UDP socket. Its content travels separately, once for the whole move.
        Socket(Box<Socket>),
        /// A standard stream of a run.
        Stream(stream::Stream),
        /// An end of a pipe. All ends of the pipe move together.
        Pipe(pipe::Pipe),
        /// A POSIX message queue, see mq_overview(7).
        Queue(mqueue::OpenQueue),
        /// A deleted file or a memfd. The file itself is in [`Files::nameless`](crate::descriptors::Files::nameless).
        Nameless(Nameless),
        /// A file that the other node finds by its name.
        Named(file::Named),
    }
}
