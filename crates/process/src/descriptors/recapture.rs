//! Reads descriptions again during the freeze, if they can change without a visible change in a [`Glimpse`].

use crate::descriptors::glimpse::Glimpse;
use crate::descriptors::kind::{Found, Frozen};
use crate::descriptors::met::Met;
use crate::descriptors::nameless::{self, NamelessFile};
use crate::descriptors::{Description, DescriptionKind, Look};
use crate::files::FileRoot;
use crate::surroundings::Surroundings;
use dunlin_proto::ids::Pid;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::holders::FuseHandle;
use dunlin_sys::procfs::ProcDir;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

const O_CLOEXEC: u32 = 0o2_000_000;
/// Each description that waits to be lent costs the daemon a descriptor.
const MOST_UNLENT: usize = 32;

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
    /// The descriptions that the file service is yet to get.
    pub unlent: Unlent,
}

/// Descriptions of this node's own files.
#[derive(Default)]
pub struct Unlent {
    root: Option<Arc<dyn FileRoot>>,
    /// Each after the number of its file.
    descriptions: Vec<((Option<VolumeId>, u64), OwnedFd)>,
    keys: Vec<u64>,
}

impl Recapture<'_> {
    /// Reads a description again. If it belongs to a nameless file, adds that file to the list.
    pub fn read(&mut self, key: u64, look: &Look<'_>, before: &DescriptionKind) -> Found<DescriptionKind> {
        if let Some(now) = self.met.once.recaptured(key, look, before) {
            return Ok(Ok(now.clone()));
        }
        let now = before.recapture(look, self)?;
        if let Ok(now) = &now {
            self.met.once.add_recaptured(key, look, before, now);
        }
        self.unlent.keys.resize(self.unlent.descriptions.len(), key);
        if self.unlent.keys.len() >= MOST_UNLENT {
            self.lend()?;
        }
        let Ok(DescriptionKind::Nameless(file)) = now else {
            return Ok(now);
        };
        Ok(nameless::add_file(look, file, self.planned, &mut self.nameless, &mut self.met.nameless)?.and(now))
    }

    /// Gives their openings to the descriptions that were read without one.
    pub fn add_openings(&mut self, all: &mut [Description]) -> io::Result<()> {
        self.lend()?;
        for description in all {
            if let DescriptionKind::Served(served) = &mut description.kind
                && served.opening.is_none()
            {
                served.opening = self.met.once.openings.get(&description.key).copied();
            }
        }
        Ok(())
    }

    fn lend(&mut self) -> io::Result<()> {
        let Unlent {
            root,
            descriptions,
            keys,
        } = std::mem::take(&mut self.unlent);
        if let Some(root) = root {
            let openings = root.lend_descriptions(&descriptions)?;
            self.met.once.openings.extend(keys.into_iter().zip(openings));
        }
        Ok(())
    }
}

impl Frozen for Recapture<'_> {
    fn is_first_reader(&mut self, pipe: u64) -> bool {
        self.pipes.insert(pipe)
    }

    fn is_first_holder(&mut self, listener: u64) -> bool {
        *self.met.once.listeners.entry(listener).or_insert(self.pid) == self.pid
    }

    fn counted_until_ns(&mut self) -> &mut i64 {
        &mut self.counted_until_ns
    }

    fn fuse_handle(&self, look: &Look<'_>) -> Option<FuseHandle> {
        self.met.entry(look.host, look.glimpse.number)?.fuse
    }

    fn lend_later(&mut self, root: Arc<dyn FileRoot>, file: (Option<VolumeId>, u64), description: OwnedFd) {
        self.unlent.root = Some(root);
        self.unlent.descriptions.push((file, description));
    }

    /// A new description is added to `found`.
    fn in_flight(&mut self, fd: OwnedFd) -> Found<u64> {
        let own = std::process::id() as i32;
        let dir = ProcDir::own();
        let glimpse = Glimpse::of(&dir, fd.as_raw_fd())?.ok_or(io::ErrorKind::NotFound)?;
        let key = self.met.key(own, &glimpse)?;
        self.met.hold(key, fd);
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
            parted: None,
            locks: Vec::new(),
        };
        self.found.push((description, glimpse));
        Ok(Ok(key))
    }
}
