//! The list of all kinds of open file descriptions.
//!
//! To add a kind, write a file beside this one that implements [`Kind`], and add a line to [`DescriptionKind`].

use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::nameless::Nameless;
use crate::descriptors::network::{is_in_nest_network, is_in_own_network, network_of};
use crate::descriptors::unix::UnixState;
use crate::descriptors::{
    Look, Refusal, ended::EndedStatus, epoll, event, fifo::Fifo, file, inotify::Inotify, mqueue, nameless,
    namespace::NamespaceFile, pipe, process, pty, raw::RawSocket, reaped::ReapedProcess, relayed,
    segment_file::SegmentFile, served, signals, socket::Socket, stream, timer, unix::UnixSocket,
};
use crate::error::RestoreError;
use dunlin_sys::procfs::ParseError;
use dunlin_sys::socket::DATAGRAM;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;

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
            pub fn capture(look: &Look<'_>) -> Found<Self> {
                $(
                    match <$state as Kind>::recognizes(look) {
                        Ok(true) => return Self::wrap(look, <$state as Kind>::capture(look)?, Self::$kind),
                        Ok(false) => {}
                        Err(error) => return look.refuse_if_lost(error),
                    }
                )*
                look.refuse(
                    "a descriptor of this kind cannot be moved yet",
                    "see `dunlin can-move` after closing it, or run the program without the feature that needs it",
                )
            }

            /// See `Kind::CHANGES_UNSEEN`.
            pub fn changes_unseen(&self) -> bool {
                match self {
                    $(Self::$kind(_) => <$state as Kind>::CHANGES_UNSEEN,)*
                }
            }

            pub(crate) fn recapture(&self, look: &Look<'_>, frozen: &mut dyn Frozen) -> Found<Self> {
                match self {
                    $(Self::$kind(state) => Self::wrap(look, Kind::recapture(state, look, frozen)?, Self::$kind),)*
                }
            }

            /// See `Kind::refuse_sharing`.
            pub fn refuse_sharing(&self, look: &Look<'_>) -> io::Result<Option<Refusal>> {
                match self {
                    $(Self::$kind(_) => <$state as Kind>::refuse_sharing(look),)*
                }
            }

            /// See `Kind::make`.
            pub fn make(
                &self,
                making: &mut Making<'_, '_>,
            ) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
                match self {
                    $(Self::$kind(state) => Kind::make(state, making),)*
                }
            }

            /// See `Kind::change`. It is `false` for two different kinds.
            pub fn change(&self, before: &Self, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
                match (self, before) {
                    $((Self::$kind(now), Self::$kind(before)) => Kind::change(now, before, making),)*
                    _ => Ok(false),
                }
            }

            /// See `Kind::set_offset`.
            pub fn set_offset(&self, fd: &OwnedFd, offset: u64) -> io::Result<()> {
                match self {
                    $(Self::$kind(state) => Kind::set_offset(state, fd, offset),)*
                }
            }

            /// See `Kind::needs_all_processes`.
            pub fn needs_all_processes(&self) -> bool {
                match self {
                    $(Self::$kind(state) => Kind::needs_all_processes(state),)*
                }
            }

            /// See `Kind::is_shown_by`.
            pub fn is_shown_by(&self, info: &str) -> Result<bool, ParseError> {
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
        /// Watches of files, see inotify(7).
        Inotify(Inotify),
        /// A pidfd of a process that is gone.
        Reaped(ReapedProcess),
        /// A process, see pidfd_open(2).
        Process(process::Process),
        /// A file in /proc of a process that has ended.
        Ended(EndedStatus),
        /// A namespace, see namespaces(7).
        Namespace(NamespaceFile),
        /// A file or directory of the process's file root, or any file whose offset other nodes use.
        Served(served::Served),
        /// A pipe or socket that stays on its node, because other processes use it.
        Relayed(relayed::Relayed),
        /// A unix socket, see unix(7).
        Unix(Box<UnixSocket>),
        /// A raw, ping, packet or netlink socket.
        Raw(Box<RawSocket>),
        /// A TCP or UDP socket. Its content travels separately, once for the whole move.
        Socket(Box<Socket>),
        /// A standard stream of a run.
        Stream(stream::Stream),
        /// An end of a pseudo-terminal that a program has made, see pty(7).
        Pty(pty::PtyEnd),
        /// An end of a pipe. All ends of the pipe move together.
        Pipe(pipe::Pipe),
        /// An end of a named pipe. All its users move together.
        Fifo(Fifo),
        /// A POSIX message queue, see mq_overview(7).
        Queue(mqueue::OpenQueue),
        /// A file in /dev/shm that other nodes use.
        Segment(SegmentFile),
        /// A deleted file or a memfd. The file itself is in [`Files::nameless`](crate::descriptors::Files::nameless).
        Nameless(Nameless),
        /// A file that the other node finds by its name.
        Named(file::Named),
    }
}

impl DescriptionKind {
    /// See [`served::Served::lease`].
    pub fn lease(&self) -> Option<bool> {
        match self {
            Self::Served(served) => served.lease,
            Self::Named(named) => named.lease,
            _ => None,
        }
    }

    /// Wraps the state of a kind, or hands the description to the kind that takes it over.
    fn wrap<K>(look: &Look<'_>, found: Result<Captured<K>, Refusal>, variant: fn(K) -> Self) -> Found<Self> {
        Ok(match found {
            Ok(Captured::State(state)) => {
                let kind = variant(state);
                match refuse_stray(look, &kind)? {
                    Some(why) => look.refuse(why, "close it, or move the sandbox by itself")?,
                    None => Ok(kind),
                }
            }
            Ok(Captured::Shared(refusal)) => relayed::Relayed::instead_of(look, refusal)?.map(Self::Relayed),
            Ok(Captured::SharedOffset) => Ok(Self::Served(served::Served::with_shared_offset(look)?)),
            Ok(Captured::Nameless) => nameless::identify(look)?.map(Self::Nameless),
            Ok(Captured::Unknown) => Self::capture(look)?,
            Err(refusal) => Err(refusal),
        })
    }
}

/// The destination makes a socket in the namespace of its process, or a TCP or UDP socket in that of the nest.
fn refuse_stray(look: &Look<'_>, kind: &DescriptionKind) -> io::Result<Option<&'static str>> {
    if !look.target().starts_with(b"socket:") || look.around.own_networks().is_empty() {
        return Ok(None);
    }
    let (is_own, is_of_process) = (is_in_own_network(look)?, network_of(look)? == look.dir.link("ns/net")?);
    Ok(match kind {
        DescriptionKind::Relayed(_) => None,
        DescriptionKind::Unix(it)
            if it.kind != DATAGRAM && matches!(it.state, UnixState::Connected(_) | UnixState::Alone) =>
        {
            None
        }
        DescriptionKind::Socket(_) if is_in_nest_network(look)? => None,
        _ if !is_of_process => Some("it belongs to another network namespace than its process"),
        DescriptionKind::Unix(it) if is_own && it.name.as_ref().is_some_and(|name| name.original.is_some()) => {
            Some("it listens at a name of the file root, in a network namespace of its own")
        }
        _ => None,
    })
}

impl DescriptionKind {
    /// The volume in which its file lies.
    pub fn volume(&self) -> Option<dunlin_proto::volumes::VolumeId> {
        match self {
            DescriptionKind::Served(served) => served.file.volume,
            DescriptionKind::Named(named) => named.file.volume,
            _ => None,
        }
    }
}
