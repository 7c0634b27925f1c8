//! Reads descriptions again during the freeze, if they can change without a visible change in a [`Glimpse`].

use crate::descriptors::glimpse::Glimpse;
use crate::descriptors::kind::{Found, Frozen};
use crate::descriptors::met::Met;
use crate::descriptors::nameless::{self, NamelessFile};
use crate::descriptors::{Description, DescriptionKind, Look};
use crate::surroundings::Surroundings;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

const O_CLOEXEC: u32 = 0o2_000_000;

/// The state of this work for one process.
pub struct Recapture<'a> {
    /// The process that has the descriptor.
    pub pid: Pid,
    /// What is known of its node.
    pub around: &'a Surroundings<'a>,
    /// The descriptions that the capture has met so far.
    pub met: &'a mut Met,
    /// The pipes whose content a reading end has already brought.
    pub pipes: BTreeSet<u64>,
    /// See [`Frozen::counted_until_ns`].
    pub counted_until_ns: i64,
    /// The nameless files of the plan, with their content.
    pub planned: &'a [NamelessFile],
    /// The nameless files that were found. Each is listed once.
    pub nameless: Vec<NamelessFile>,
    /// The keys of all known descriptions.
    pub listed: BTreeSet<u64>,
    /// New descriptions that were found in flight, each with our own descriptor of it.
    pub found: Vec<(Description, Glimpse)>,
}

impl Recapture<'_> {
    /// Reads a description again. If it belongs to a nameless file, adds that file to the list.
    pub fn read(&mut self, look: &Look<'_>, before: &DescriptionKind) -> Found<DescriptionKind> {
        let now = before.recapture(look, self)?;
        let Ok(DescriptionKind::Nameless(file)) = now else {
            return Ok(now);
        };
        Ok(nameless::add_file(look, file, self.planned, &mut self.nameless, self.met)?.and(now))
    }
}

impl Frozen for Recapture<'_> {
    fn is_first_reader(&mut self, pipe: u64) -> bool {
        self.pipes.insert(pipe)
    }

    fn counted_until_ns(&mut self) -> &mut i64 {
        &mut self.counted_until_ns
    }

    /// A new description is added to `found`.
    fn in_flight(&mut self, fd: OwnedFd) -> Found<u64> {
        let own = std::process::id() as i32;
        let dir = ProcDir::own();
        let glimpse = Glimpse::of(&dir, fd.as_raw_fd())?.ok_or(io::ErrorKind::NotFound)?;
        let key = self.met.key(own, &glimpse)?;
        self.met.hold(fd);
        if !self.listed.insert(key) {
            return Ok(Ok(key));
        }
        let look = Look {
            pid: self.pid,
            host: own,
            dir: &dir,
            glimpse: &glimpse,
            around: self.around,
            handle: OnceCell::new(),
        };
        if !glimpse.info.locks.is_empty() {
            return look.refuse(
                "it holds a lock, and is on its way through a unix socket (SCM_RIGHTS)",
                "try again when it has been received",
            );
        }
        let kind = match DescriptionKind::capture(&look)? {
            Ok(DescriptionKind::Epoll(_)) => {
                return look.refuse(
                    "an epoll set that is on its way through a unix socket (SCM_RIGHTS) cannot be moved",
                    "try again when it has been received",
                );
            }
            Ok(kind) => kind,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let description = Description {
            key,
            kind,
            flags: glimpse.info.flags & !O_CLOEXEC,
            position: glimpse.info.position,
            owner: None,
            locks: Vec::new(),
        };
        self.found.push((description, glimpse));
        Ok(Ok(key))
    }
}
