//! Stops all threads of a process, and lets them run on or parks them.
//!
//! [`essence`] reads the stopped process, and [`leave`] clears the old copy after the commit. The caller decides
//! whether the process continues here or on the other node.
//! - If the daemon dies before [`Frozen::park`], the program runs on. After that, it waits for a decision.
//! - [`Frozen::thaw`] restores all registers and signal masks.

mod children;
mod essence;
mod leave;
mod tmpfs;

pub use leave::LeftBehind;
pub(in crate::capture) use leave::{Keeper, leave_image};
pub use tmpfs::tmpfs_changes;

use crate::capture::threads::FrozenThread;
use crate::capture::{Memory, Source};
use dunlin_process::confinement::{filters, rights};
use dunlin_process::error::CaptureError;
use dunlin_process::image::Essence;
use dunlin_process::steps;
use dunlin_process::tracee::borrowed::Borrowed;
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_process::tracee::note::Note;
use dunlin_process::tracee::pending::{bring_back, set_aside};
use dunlin_process::tracee::registers::abort_sequence;
use dunlin_process::tracee::stop::{STOP_PATIENCE, await_stop};
use dunlin_process::tracee::trap::Trap;
use dunlin_process::tracee::{SIGTRAP, STEP_MASK, ended, parked, restart, sleep, waker, writes};
use dunlin_process::traits::ThreadRights;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::ptrace::{Options, Registers, Running, Stop, Stopped};
use dunlin_sys::refuge::Others;
use dunlin_sys::restart::{ERESTART_RESTARTBLOCK, ERESTARTSYS};
use dunlin_sys::script::Held;
use std::collections::{BTreeMap, BTreeSet};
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
    stopped_by: Option<i32>,
    trap: Trap,
    status: Status,
    /// The numbers of the captured signals that are still pending here. Those that were [set aside](set_aside) are not
    /// among them.
    pending: Vec<i32>,
    _claim: waker::Claim,
}

/// The result of [`Source::stop_all`].
struct StoppedProcess {
    threads: Vec<FrozenThread>,
    stopped_by: Option<i32>,
    since: Instant,
    trap: Trap,
    status: Status,
}

impl Source {
    /// Stops all threads. If one does not stop, all run on, and the source is returned with the reason.
    pub fn freeze(mut self) -> Result<Frozen, (Box<Source>, CaptureError)> {
        let claim = waker::claim(self.host);
        match self.stop_all() {
            Ok(stopped) => Ok(Frozen {
                _claim: claim,
                source: self,
                since: stopped.since,
                adjusted: Vec::new(),
                threads: stopped.threads,
                stopped_by: stopped.stopped_by,
                trap: stopped.trap,
                status: stopped.status,
                pending: Vec::new(),
            }),
            Err(error) => {
                let error = error.of_process(&self.dir);
                Err((Box::new(self), error))
            }
        }
    }

    fn stop_all(&mut self) -> Result<StoppedProcess, CaptureError> {
        let mut caught = Vec::new();
        let stopped = self.stop_and_settle(&mut caught);
        for thread in caught {
            self.release_thread(thread);
        }
        stopped
    }

    /// After an error, `caught` has the threads that were stopped but not settled.
    fn stop_and_settle(&mut self, caught: &mut Vec<Borrowed>) -> Result<StoppedProcess, CaptureError> {
        let (since, stopped_by) = self.catch_all(caught)?;
        if !self.foothold.is_planted(self.host) {
            // The threads are in calls of the new program, so their buffers are in its memory.
            self.memory = std::fs::File::open(self.dir.path("mem"))?;
            return Err(CaptureError::Changed("it has executed another program"));
        }
        steps::mark("stopping");
        let status = self.dir.status()?;
        let mut unequal = self.unequal_threads(caught, &status)?;
        let trap = Trap::seen(&status);
        steps::mark("status");
        Note::source(trap, &self.plan.image.signals.actions).leave(&self.foothold);
        let mut threads: Vec<FrozenThread> = Vec::with_capacity(caught.len());
        let mut unsettled = std::mem::take(caught).into_iter();
        let mut slot = 0;
        while let Some(thread) = unsettled.next() {
            match self.settle(slot, thread) {
                Ok(thread) => threads.push(FrozenThread {
                    rights: unequal.remove(&thread.thread.tid()),
                    ..thread
                }),
                // The thread was killed. Either the whole process was, or the thread no longer matters.
                Err(CaptureError::Gone) => {}
                Err(error) => {
                    caught.extend(unsettled);
                    return Err(error);
                }
            }
            slot += 1;
        }
        steps::mark("settling");
        threads.sort_by_key(|t| (t.tid != self.pid, t.tid));
        if threads.first().is_none_or(|t| t.tid != self.pid) {
            return Err(CaptureError::Gone);
        }
        Ok(StoppedProcess {
            threads,
            stopped_by,
            since,
            trap,
            status,
        })
    }

    /// The threads that have rights of their own, by TID on this machine. The plan must have known of one.
    fn unequal_threads(&self, all: &[Borrowed], leader: &Status) -> Result<BTreeMap<i32, ThreadRights>, CaptureError> {
        // Only a process with capabilities can give a thread another user.
        let (may_differ, mut found) = (self.has_unequal_threads || leader.capabilities[1] != 0, BTreeMap::new());
        for tid in all
            .iter()
            .map(|it| it.tid())
            .filter(|tid| may_differ && *tid != self.host)
        {
            let status = ProcDir::thread(self.host, tid)
                .status()
                .ok()
                .filter(|it| it.state != 'X');
            match status.map_or(Ok(None), |it| rights::of_its_own(&it, leader)) {
                Ok(None) => {}
                Ok(Some(own)) if self.has_unequal_threads => drop(found.insert(tid, own)),
                _ => return Err(CaptureError::Changed("one of its threads has taken rights of its own")),
            }
        }
        Ok(found)
    }

    /// Stops all threads, and those that they make meanwhile. Returns when the first one was asked to stop, and the signal
    /// of the group-stop that the process is in. After an error, no thread runs under trace, except one that did not stop.
    fn catch_all(&mut self, caught: &mut Vec<Borrowed>) -> Result<(Instant, Option<i32>), CaptureError> {
        let mut seen = BTreeSet::new();
        let mut running = Vec::new();
        let mut outcome = self.seize_new(&mut seen, &mut running);
        self.foothold.arena.warm(256 << 10);
        self.sleeps.prepare();
        let since = Instant::now();
        steps::begin(since);
        let mut stopped_by = None;
        while !running.is_empty() {
            let deadline = Instant::now() + STOP_PATIENCE;
            for thread in &running {
                // This fails if the thread has just ended, which the wait below finds out.
                let _ = thread.interrupt();
            }
            for thread in running.drain(..) {
                let stopped = await_stop(self.pid, thread, deadline);
                match stopped.and_then(|(thread, stop)| Ok((Borrowed::new(thread)?, stop))) {
                    Ok((thread, stop)) => {
                        if let Stop::Group(signal) = stop {
                            stopped_by = Some(signal);
                        }
                        caught.push(thread);
                    }
                    Err(CaptureError::Gone) => {}
                    Err(error) => outcome = outcome.and(Err(error)),
                }
            }
            outcome?;
            outcome = self.seize_new(&mut seen, &mut running);
        }
        outcome.map(|()| (since, stopped_by))
    }

    /// Releases a thread that was stopped but not settled.
    fn release_thread(&mut self, mut thread: Borrowed) {
        let tid = thread.tid();
        if let Err(error) = writes::continue_cut(&mut thread, self.host, &self.memory) {
            tracing::warn!(tid, %error, "a write that a stop has cut short stays short");
        }
        let Held { mask, registers, .. } = *thread.own();
        if let Some(again) = self.sleeps.again(self.host, tid, &registers)
            && !ended::is_signalled(self.host, tid, mask, 0)
        {
            thread.own_mut().registers = again;
            if self.sleeps.find_ended(self.host, tid, &again, &self.memory).is_some() {
                sleep::let_go(self.host, tid);
            }
        }
        if let Err(error) = thread.release() {
            tracing::debug!(tid, %error, "a thread that was stopped does not run on");
        }
    }

    fn seize_new(&mut self, seen: &mut BTreeSet<i32>, running: &mut Vec<Running>) -> Result<(), CaptureError> {
        for tid in self.dir.threads()? {
            if seen.insert(tid) {
                self.sleeps.look(self.host, tid);
                match Running::seize(tid, Options::default()).map_err(CaptureError::from) {
                    Ok(thread) => running.push(thread),
                    Err(CaptureError::Gone) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Brings a stopped thread to a state in which it can be captured, and finds out what it was doing. After an error,
    /// it runs on.
    fn settle(&mut self, slot: usize, mut thread: Borrowed) -> Result<FrozenThread, CaptureError> {
        let host_tid = thread.tid();
        let tid = self.nest_tid(host_tid)?;
        let dispatch = filters::dispatch(self.pid, &thread)?;
        // From here on, the thread's state changes. If this daemon dies, the next one restores it from the arena.
        self.foothold.arena.hold(slot, thread.own());
        thread.block_signals()?;
        self.leave_vdso(&mut thread)?;
        let again = self.sleeps.again(self.host, host_tid, &thread.own().registers);
        if let Some(again) = again {
            thread.own_mut().registers = again;
        }
        writes::continue_held(&mut thread, self.host, &self.foothold, &self.memory)?;
        abort_sequence(&mut thread, &self.memory)?;
        self.foothold.arena.hold(slot, thread.own());
        let sleep = match &again {
            Some(again) => self.sleeps.find_ended(self.host, host_tid, again, &self.memory),
            None => self
                .sleeps
                .find(self.host, host_tid, &thread.own().registers, &self.memory),
        };
        Ok(FrozenThread {
            dispatch,
            thread,
            tid,
            sleep,
            settled_ns: monotonic_ns(),
            is_ended: again.is_some(),
            rights: None,
        })
    }

    fn nest_tid(&mut self, host_tid: i32) -> Result<Pid, CaptureError> {
        if let Some(tid) = self.tids.get(&host_tid) {
            return Ok(*tid);
        }
        let status = ProcDir::thread(self.host, host_tid).status()?;
        let tid = Pid(status.nest_pid());
        self.tids.insert(host_tid, tid);
        Ok(tid)
    }

    /// Single-steps a thread out of the vDSO. The code there combines clock data of this machine's kernel. It must not
    /// continue with the data of another machine.
    fn leave_vdso(&self, thread: &mut Borrowed) -> Result<(), CaptureError> {
        const MAX_STEPS: u32 = 4000;
        /// The results by which the kernel restarts a system call.
        const RESTARTS: std::ops::RangeInclusive<i64> = ERESTART_RESTARTBLOCK..=ERESTARTSYS;
        // A thread that waits in a system call is not reading a clock.
        let waits = |r: &Registers| (r.orig_rax as i64) >= 0 && RESTARTS.contains(&(r.rax as i64));
        let reads = |r: &Registers| self.is_in_vdso(r.rip) && !waits(r);
        if !reads(&thread.own().registers) {
            return Ok(());
        }
        // A pending SIGTRAP that the program blocks would look like the end of a step, and be lost.
        let is_trap = |info: &[u8; 128]| info[..4] == SIGTRAP.to_le_bytes();
        if thread.pending_signals(false)?.iter().any(is_trap) || thread.pending_signals(true)?.iter().any(is_trap) {
            return Err(CaptureError::Kernel {
                what: "freezing",
                source: "it reads a clock while a SIGTRAP waits for it; try again".into(),
            });
        }
        thread.set_signal_mask(STEP_MASK)?;
        for _ in 0..MAX_STEPS {
            if !reads(&thread.own().registers) {
                break;
            }
            thread.step()?;
            thread.own_mut().registers = thread.registers()?;
        }
        Ok(thread.block_signals()?)
    }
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
            _claim,
            ..
        } = self;
        let host = source.host;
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
