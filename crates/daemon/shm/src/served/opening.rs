//! Prepares the open(2) of a stub or a segment.

use super::Served;
use crate::PATIENCE;
use crate::names::lookup::{FindMemory, MemoryKey};
use crate::table::FOR_CALL;
use crate::upkeep::SegmentUsers;
use dunlin_cluster::segment::Access;
use dunlin_files::shm::store;
use dunlin_files::shm::wire::Label;
use dunlin_peers::timers;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::OFlags;
use rustix::io::{Errno, Result};
use std::os::fd::OwnedFd;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(50);

impl Served<'_> {
    pub(super) fn open(&self, file: &OwnedFd, flags: u32) -> Result<()> {
        if let Some(Label::Stub(path)) = store::label_of(file)? {
            self.check_stub(file, &path)?;
            self.join(path.clone(), Some(file))?;
            if let Some(Label::Stub(_)) = store::label_of(file)? {
                // The file may be travelling with a process. Otherwise the kernel looks its name up again.
                let is_elsewhere = self.sharing.shm.store.open(&path).is_err() && self.is_file(&path)?;
                return Err(if is_elsewhere { Errno::AGAIN } else { Errno::STALE });
            }
        }
        let flags = OFlags::from_bits_retain(flags);
        let segment = match self.segment(file) {
            // A move holds the file. Only truncate(2) has just this flag, and it must not wait.
            Err(Errno::BUSY) if rustix::fs::fstat(file)?.st_nlink == 0 => return Err(Errno::STALE),
            Err(Errno::BUSY) if flags != OFlags::WRONLY => return Err(Errno::AGAIN),
            found => found?,
        };
        let status = ProcDir::process(self.thread).status().map_err(|_| Errno::SRCH)?;
        if self.sharing.programs.injected_in(status.tgid).is_some() {
            return Ok(());
        }
        let is_mapped = || self.sharing.users_elsewhere(segment) == Some(SegmentUsers::Mappings);
        if !timers::wait_until(PATIENCE, LOOK_EVERY, || {
            !self.is_locked_elsewhere(segment) || is_mapped()
        }) {
            tracing::warn!(%segment, "a program cannot open a file in /dev/shm that another node has locked");
            return Err(Errno::BUSY);
        }
        if flags.contains(OFlags::WRONLY) {
            return Ok(());
        }
        let is_marked = self.sharing.programs.mark(self.thread);
        // execve(2) maps a file unseen. shm_open(3), which has O_NOFOLLOW, is mostly for shared mappings.
        if flags.contains(OFlags::NOFOLLOW) || flags.contains(OFlags::RDWR) && is_mapped() {
            if !is_marked {
                self.sharing.fetch_for_descriptor(segment);
            }
            return Ok(());
        }
        let length = store::extent_of(file).ok_or(Errno::AGAIN)?.length;
        self.in_parts(segment, 0..length, Access::Read, |_| Ok(()))
    }

    fn is_file(&self, path: &[u8]) -> Result<bool> {
        Ok(self
            .union
            .find(path)?
            .facts()
            .is_some_and(|it| it.kind() == rustix::fs::FileType::RegularFile))
    }

    /// Makes this node a member of the file with a path, if another node has one. The replica is the stub, if that fits.
    pub(super) fn join(&self, path: Vec<u8>, stub: Option<&OwnedFd>) -> Result<()> {
        let find_here = || Ok(self.sharing.shm.file(&path).map(|(memory, _)| memory));
        let join = |segment, manager| self.sharing.join(segment, manager, FOR_CALL, stub);
        let wanted = FindMemory {
            key: MemoryKey::File(path.clone()),
            rights: Some(self.rights()?),
            is_checked: stub.is_some(),
        };
        self.sharing.names.look_up(&wanted, false, find_here, join).map(drop)
    }
}
