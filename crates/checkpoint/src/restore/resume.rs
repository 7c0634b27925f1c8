//! Lets the processes of a move run.
//!
//! All lose their footholds before the first one runs. A running program would take the processors from the others, and
//! then wait for their locks.

use crate::restore::Blank;
use crate::restore::threads::attributes::is_here;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::{Essence, ThreadImage};
use dunlin_process::steps;
use dunlin_process::tracee::borrowed::Borrowed;
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_process::tracee::sleep::{let_go, select_unit_ns};
use dunlin_process::tracee::trap::Trap;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::ptrace::{Stopped, TraceError};
use dunlin_sys::refuge::Others;
use dunlin_sys::script::Held;
use std::os::unix::fs::FileExt;

impl Blank {
    /// Sets the registers and signal masks, and releases all threads. The processes must have their locks, and the pager
    /// must serve each [`Blank::userfaultfd`]. Afterwards the blanks may only be dropped.
    ///
    /// If a process was stopped by a signal, its blank already is, because its parent may run by now and continue it.
    /// A process that is passed to `failed` runs on too, but may keep a part of its foothold.
    pub fn resume_all<'a>(all: impl Iterator<Item = (&'a Blank, &'a Essence)>, failed: impl Fn(Pid, RestoreError)) {
        let each = |(blank, essence): (&'a Blank, &'a Essence)| {
            Resuming::leave_loop(blank, essence)
                .map_err(|error| failed(blank.tracee.pid, error))
                .ok()
        };
        let mut all = Vec::from_iter(all.filter_map(each));
        steps::mark("last stores");
        let uprooted = Foothold::uproot_all(all.iter().map(|it| (&it.blank.tracee.foothold, it.leader.tid())));
        for (process, uprooted) in all.iter_mut().zip(uprooted) {
            let pid = process.blank.tracee.pid;
            let finished = process.leader.finish().during(pid, "setting registers");
            if let Err(error) = uprooted.during(pid, "taking the loop out").and(finished) {
                failed(pid, error);
            }
            shorten_timeouts(process.blank, process.essence);
        }
        steps::mark("taking the loop out");
        for process in all {
            let pid = process.blank.tracee.pid;
            process.release().unwrap_or_else(|error| failed(pid, error));
        }
        steps::mark("letting it run");
    }
}

/// A process that has no thread in the loop any more. If this is dropped, the process runs.
struct Resuming<'a> {
    blank: &'a Blank,
    essence: &'a Essence,
    leader: Borrowed,
    others: Vec<Borrowed>,
}

impl<'a> Resuming<'a> {
    fn leave_loop(blank: &'a Blank, essence: &'a Essence) -> Result<Resuming<'a>, RestoreError> {
        let (pid, actions) = (blank.tracee.pid, &essence.signals.actions);
        let states = essence.threads.iter().map(|thread| state_of(blank, thread));
        let states = states.collect::<Result<Vec<Held>, RestoreError>>()?;
        let threads = states
            .into_iter()
            .map(|own| Ok(Borrowed::with_state(Stopped::find(own.tid)?, own)));
        let threads: Result<Vec<Borrowed>, TraceError> = threads.collect();
        let mut others = threads.during(pid, "setting registers")?;
        let first = others.iter().position(|thread| thread.tid() == blank.tracee.host);
        let mut leader = others.swap_remove(first.ok_or(RestoreError::Unsound {
            pid,
            why: "it has no first thread",
        })?);
        for thread in &mut others {
            thread.finish().during(pid, "setting registers")?;
        }
        Trap::of(actions)
            .put_back(&leader, &blank.tracee.foothold, actions)
            .during(pid, "setting the action of SIGTRAP")?;
        // If this daemon dies before the thread has its registers, the next one finds the thread in its refuge.
        if let Some(refuge) = &blank.refuge {
            leader
                .enter_refuge(refuge, Others::Stopped)
                .during(pid, "entering its refuge")?;
        }
        Ok(Resuming {
            blank,
            essence,
            leader,
            others,
        })
    }

    fn release(self) -> Result<(), RestoreError> {
        let pid = self.blank.tracee.pid;
        for thread in self.essence.threads.iter().filter(|thread| thread.sleep.is_some()) {
            let_go(self.blank.tracee.host, self.blank.host_of(thread)?);
        }
        self.leader.release().during(pid, "letting it run")?;
        for thread in self.others {
            match thread.release() {
                // The program runs already, so the thread may have ended.
                Err(TraceError::Gone { .. }) => {}
                done => done.during(pid, "letting it run")?,
            }
        }
        Ok(())
    }
}

/// The state with which a thread of the program continues.
fn state_of(blank: &Blank, thread: &ThreadImage) -> Result<Held, RestoreError> {
    let tid = blank.host_of(thread)?;
    let registers = blank.loaded.get(&tid).copied().ok_or(RestoreError::Unsound {
        pid: blank.tracee.pid,
        why: "a thread that was never loaded",
    })?;
    Ok(Held {
        tid,
        mask: thread.mask,
        registers,
    })
}

/// Shortens the timeouts of select(2) and similar calls. They continue with the timeout that the kernel wrote when they
/// were stopped, and time has passed since.
fn shorten_timeouts(blank: &Blank, essence: &Essence) {
    let now = monotonic_ns();
    for (address, number, ends_ns) in &blank.limits {
        let left = ends_ns.saturating_sub(now);
        let (seconds, nanos) = (left / 1_000_000_000, left % 1_000_000_000);
        let words = [seconds, nanos / select_unit_ns(*number)].map(u64::to_le_bytes);
        // If the page is on another node, writing to it would keep all threads waiting.
        if is_here(essence, [*address, 16, 0])
            && let Err(error) = blank.memory.write_all_at(&words.concat(), *address)
        {
            tracing::debug!(%error, "a select(2) takes longer by the length of the freeze");
        }
    }
}
