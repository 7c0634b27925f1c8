//! Lets a process that a dead daemon has parked take part in the handover of its file locks and semaphores.

use super::{Abandoned, PATIENCE, stop_all_within};
use crate::capture::descriptors::locks;
use dunlin_process::descriptors::glimpse::glimpse;
use dunlin_process::error::CaptureError;
use dunlin_process::locks::{Holder, Locks};
use dunlin_process::semaphores::Adjuster;
use dunlin_process::tracee::borrowed::Borrowed;
use dunlin_process::tracee::parked;
use dunlin_sys::procfs::ProcDir;

/// An [`Abandoned`] process whose first thread is stopped in the loop. It waits there again when this is dropped.
pub struct Locker {
    process: Abandoned,
    leader: Borrowed,
    locks: Locks,
}

impl Locker {
    /// The undo list of the process.
    pub fn adjuster(&self) -> Adjuster<'_> {
        let (thread, foothold) = (&self.leader, &self.process.foothold);
        Adjuster { thread, foothold }
    }

    /// The process as the holder of its locks.
    pub fn holder(&self) -> Option<Holder<'_>> {
        Holder::new(
            self.process.pid,
            &self.leader,
            &self.process.foothold,
            self.locks.clone(),
        )
    }
}

impl Abandoned {
    /// The file locks that the process holds.
    pub fn locks(&self) -> std::io::Result<Locks> {
        let mut all = Locks::new();
        for glimpse in glimpse(&ProcDir::process(self.host))? {
            all.extend(locks(&glimpse.info).into_iter().map(|lock| (glimpse.number, lock)));
        }
        Ok(all)
    }

    /// Stops the process, so that it can give or take these locks. `None` if it is not parked.
    pub fn into_locker(self, locks: Locks) -> Result<Option<Locker>, CaptureError> {
        if !self.is_in_loop() {
            return Ok(None);
        }
        let mut threads = stop_all_within(self.host, PATIENCE)?.into_iter();
        let mut leader = threads
            .find(|thread| thread.tid() == self.host)
            .ok_or(CaptureError::Gone)?;
        let now = leader.own().registers;
        if !self.foothold.arena.has(now.rip, now.rsp) {
            return Ok(None);
        }
        // It must not go on with the dead daemon's script, which ours overwrite.
        leader.own_mut().registers = parked(&self.foothold, &now);
        leader.give_back()?;
        leader.block_signals()?;
        Ok(Some(Locker {
            process: self,
            leader,
            locks,
        }))
    }
}
