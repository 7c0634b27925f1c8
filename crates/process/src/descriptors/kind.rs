//! The trait that each kind of open file description implements. No kind knows the [list](super::kinds) of all kinds.

use crate::descriptors::{Common, Kit, Look, Refusal};
use crate::error::{During, RestoreError};
use crate::files::FileRoot;
use crate::tracee::Tracee;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::holders::FuseHandle;
use dunlin_sys::procfs::ParseError;
use dunlin_sys::rights::Rights;
use rustix::fs::OFlags;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// The captured state of a descriptor, or the reason why it cannot move.
pub type Found<T> = io::Result<Result<T, Refusal>>;

/// What a kind makes of a description that it has recognized.
pub(crate) enum Captured<K> {
    State(K),
    /// Processes that stay use it, too, so it is relayed. The refusal holds if that is impossible.
    Shared(Refusal),
    /// Processes that stay use its offset, so it stays here.
    SharedOffset,
    /// The other node cannot find the file by a name, so it travels.
    Nameless,
    /// It may be of another kind by now. Only for [`Kind::recapture`].
    Unknown,
}

/// What the descriptions of a frozen process share while they are read again.
pub(crate) trait Frozen {
    /// Whether no other reading end has brought the content of this pipe yet.
    fn is_first_reader(&mut self, pipe: u64) -> bool;

    /// Whether no other process of the move has brought the callers of the listener with this inode.
    fn is_first_holder(&mut self, listener: u64) -> bool;

    /// Until when the kernel is known to have counted all expirations of the process's timers, by CLOCK_MONOTONIC.
    fn counted_until_ns(&mut self) -> &mut i64;

    /// What the server of a FUSE file calls the description, if the kernel has told that.
    fn fuse_handle(&self, look: &Look<'_>) -> Option<FuseHandle>;

    /// Has the description lent together with others, and then get its opening. Its file has this number in `root`, which is
    /// no view.
    fn lend_later(&mut self, root: Arc<dyn FileRoot>, file: (Option<VolumeId>, u64), description: OwnedFd);

    /// The key of a description in flight (SCM_RIGHTS), of which `fd` is our own descriptor.
    fn in_flight(&mut self, fd: OwnedFd) -> Found<u64>;
}

/// A kind of open file description. A value of the type is the state of one, as it travels.
pub(crate) trait Kind: PartialEq + Sized {
    /// Whether the state can change while everything that /proc shows stays the same. If so, [`Kind::recapture`] reads
    /// it again in each freeze.
    const CHANGES_UNSEEN: bool = false;

    /// Whether a descriptor is of this kind.
    fn recognizes(look: &Look<'_>) -> io::Result<bool>;

    /// Reads the state of a descriptor of this kind. The program must not notice anything.
    fn capture(look: &Look<'_>) -> Found<Captured<Self>>;

    /// Reads the state again during the freeze, if [`Kind::CHANGES_UNSEEN`] is set.
    fn recapture(&self, look: &Look<'_>, _frozen: &mut dyn Frozen) -> Found<Captured<Self>> {
        Self::capture(look)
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
pub struct Making<'a, 'kit> {
    /// A process that has the description.
    pub tracee: &'a Tracee,
    /// The user's rights, with which files are opened for that process.
    pub rights: &'a Rights,
    /// The [key](crate::descriptors::Description::key) of the description.
    pub key: u64,
    /// The open flags without O_CLOEXEC.
    pub flags: OFlags,
    /// What the destination provides.
    pub kit: &'a mut Kit<'kit>,
}

impl Making<'_, '_> {
    /// The existing description.
    pub fn made(&self) -> io::Result<&OwnedFd> {
        let made = self.kit.common.descriptions.get(&self.key).map(AsRef::as_ref);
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
