//! A stopped process, which runs on or is parked.
//!
//! [`stopping`] stops it, [`essence`] reads it, and [`leave`] clears the old copy after the commit. The caller decides
//! whether the process continues here or on the other node.
//! - If the daemon dies before [`Frozen::park`], the program runs on. After that, it waits for a decision.
//! - [`Frozen::thaw`] restores all registers and signal masks.

mod children;
mod essence;
mod leave;
mod stopping;
mod tmpfs;
mod vdso;

pub use leave::LeftBehind;
pub(in crate::capture) use leave::{Keeper, leave_image};
pub use tmpfs::tmpfs_changes;

use crate::capture::threads::FrozenThread;
use crate::capture::{Memory, Source};
use dunlin_process::error::CaptureError;
use dunlin_process::image::Essence;
use dunlin_process::stops::Stopwatch;
use dunlin_process::tracee::pending::{bring_back, set_aside};
use dunlin_process::tracee::trap::Trap;
use dunlin_process::tracee::{ended, parked, restart, sleep, waker};
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::ptrace::Stopped;
use dunlin_sys::refuge::Others;
use std::io;
use std::time::Instant;

/// A process whose threads are all stopped.
pub struct Frozen {
    /// What was read before the freeze.
    pub source: Source,
    /// When the first thread was asked to stop.
    pub since: Instant,
    /// The ids of the semaphore sets in which it has adjustments (SEM_UNDO), once it is captured.
    pub adjusted: Vec<i32>,
    threads: Vec<FrozenThread>,
    /// The PIDs on this machine of the children that it had when it stopped.
    children: Vec<i32>,
    /// Whether a thread may have set PR_SET_PDEATHSIG.
    has_death_signal: bool,
    stopped_by: Option<i32>,
    trap: Trap,
    status: Status,
    /// The numbers of the captured signals that are still pending here. Those that were [set aside](set_aside) are not
    /// among them.
    pending: Vec<i32>,
    _claim: waker::Claim,
}

impl Frozen {
    /// Moves every thread into the arena's park loop. If this daemon dies now, the process waits there.
    pub fn park(&mut self) -> Result<(), CaptureError> {
        for FrozenThread { thread, .. } in &mut self.threads {
            thread.keep();
            thread.set_registers(&parked(&self.source.foothold, &thread.own().registers))?;
        }
        let leader = self.threads.first().ok_or(CaptureError::Gone)?;
        Ok(set_aside(&leader.thread, &self.source.foothold, &mut self.pending)?)
    }

    /// The first thread.
    fn leader(&self) -> Result<&Stopped, CaptureError> {
        self.threads.first().map(|t| &*t.thread).ok_or(CaptureError::Gone)
    }

    /// Lets the process run on where it was. After an error, it runs on too, but may keep a part of the foothold.
    pub fn thaw(self) -> Result<(), CaptureError> {
        let Frozen {
            source,
            mut threads,
            trap,
            since,
            _claim,
            ..
        } = self;
        let host = source.host;
        let _stopwatch = Stopwatch::start(host, since);
        threads.iter_mut().for_each(|t| t.thread.expect_release());
        let leader = threads.first().ok_or(CaptureError::Gone)?;
        bring_back(&leader.thread, source.pid, &source.foothold)?;
        let leader_mask = leader.thread.own().mask;
        for thread in &mut threads {
            let own = thread.thread.own_mut();
            if thread.is_ended && ended::is_signalled(host, own.tid, own.mask, leader_mask) {
                own.registers = ended::interrupted(&own.registers);
                thread.is_ended = false;
            }
        }
        let (leader, others) = threads.split_first_mut().ok_or(CaptureError::Gone)?;
        // Remove the loop only when no thread but the first is in it, because this daemon may be killed at any moment.
        others.iter_mut().try_for_each(|t| t.thread.finish())?;
        if let Some(refuge) = &source.refuge {
            leader.thread.enter_refuge(refuge, Others::Stopped)?;
        }
        trap.put_back(&leader.thread, &source.foothold, &source.plan.image.signals.actions)?;
        source.foothold.uproot(&leader.thread)?;
        leader.thread.finish()?;
        for thread in threads {
            let repeats = thread.is_ended || restart::again(&thread.thread.own().registers).is_some();
            if repeats && thread.sleep.is_some() {
                sleep::let_go(host, thread.thread.tid());
            }
            thread.thread.release()?;
        }
        Ok(())
    }

    /// Hashes all private pages.
    pub fn digest(&self, essence: &Essence) -> io::Result<crate::digest::Digest> {
        let areas = crate::digest::kernel_areas(&essence.threads);
        let mappings = &self.source.plan.image.space.mappings;
        crate::digest::digest(&self.source.memory, &self.source.pagemap, mappings, &areas)
    }

    /// The numbers of signals that travel with the process but are still pending here. They must not be delivered here.
    pub fn pending(&self) -> &[i32] {
        &self.pending
    }

    /// The files through which the memory can be read.
    pub fn memory(&self) -> io::Result<Memory> {
        self.source.memory()
    }

    /// Whether the process was also stopped by a signal.
    pub fn is_stopped(&self) -> bool {
        self.stopped_by.is_some()
    }

    /// The threads' TIDs in the nest.
    pub fn tids(&self) -> Vec<Pid> {
        self.threads.iter().map(|t| t.tid).collect()
    }
}
