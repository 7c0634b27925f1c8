//! Restores whether a process is stopped, and makes its parent see the stops that it has not waited for yet.
//!
//! A process enters and leaves a group-stop only by signals, so SIGSTOP and SIGCONT are really sent. Nothing of the
//! program runs, because all threads are traced. A thread in group-stop can still run scripts, and stays stopped when
//! it is released. [`Blank::unhear_children`] corrects what the parent is told too much. Our own SIGCONT does not stay
//! pending, and nobody else's is lost.

use crate::restore::Blank;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::image::Essence;
use dunlin_process::tracee::add_take;
use dunlin_process::tracee::borrowed::Borrowed;
use dunlin_sys::ptrace::{Event, Running, Stop, Stopped, TraceError};
use dunlin_sys::script::Script;
use rustix::process::Signal;

const SIGSTOP: i32 = Signal::STOP.as_raw();
const SIGCONT: i32 = Signal::CONT.as_raw();

impl Blank {
    /// Stops or continues the blank, as the process was. `known` tells whether the task was stopped when the essence
    /// was made. If that has changed since, somebody on this node has stopped or continued it, and that remains.
    pub fn settle_stop(&self, essence: &Essence, known: bool) -> Result<(), RestoreError> {
        let stopped = self.tracee.stopped.get().is_some();
        tracing::debug!(pid = %self.tracee.pid, stopped, known, wanted = ?essence.stopped_by, "as it was");
        match essence.stopped_by {
            _ if stopped != known => Ok(()),
            Some(signal) if !stopped => self.stop(essence, signal),
            None if stopped => self.go_on(),
            Some(_) | None => Ok(()),
        }
    }

    /// Lets the parent see that the process was continued, by wait(2).
    pub fn show_continued(&self, essence: &Essence) -> Result<(), RestoreError> {
        if self.tracee.stopped.get().is_some() {
            return Ok(());
        }
        self.stop(essence, SIGSTOP)?;
        self.go_on()
    }

    /// Lets the parent see that the process was stopped, by wait(2), even if the parent's surrogate has already waited
    /// for that.
    pub fn show_stopped(&self, essence: &Essence) -> Result<(), RestoreError> {
        let is_continued = self.is_continued("showing that it is stopped")?;
        match self.tracee.stopped.get() {
            Some(signal) if !is_continued => {
                self.go_on()?;
                self.stop(essence, signal)
            }
            Some(_) | None => Ok(()),
        }
    }

    fn stop(&self, essence: &Essence, signal: i32) -> Result<(), RestoreError> {
        let what = "stopping it as it was";
        let mut tables = [&essence.signals.actions, &self.image.signals.actions].into_iter();
        let default = tables.all(|actions| actions.get(signal as usize - 1).is_none_or(|action| action[0] == 0));
        let signal = if default { signal } else { SIGSTOP };
        let leader = Stopped::find(self.tracee.host).and_then(Borrowed::new);
        let leader = leader.during(self.tracee.pid, what)?.staying_stopped();
        let open = leader.own().mask & !(1u64 << (signal - 1));
        leader.set_signal_mask(open).during(self.tracee.pid, what)?;
        let by = self.stop_by(signal).and_then(|by| match by {
            // The kernel ignores SIGTSTP, SIGTTIN and SIGTTOU in an orphaned process group, because nobody could
            // continue it.
            None => self.stop_by(SIGSTOP),
            by => Ok(by),
        });
        leader.release().during(self.tracee.pid, what)?;
        for host in self.others() {
            let running = Stopped::find(host).and_then(|thread| thread.resume(0));
            running.and_then(trap).during(self.tracee.pid, what)?;
        }
        self.tracee.stopped.set(by.during(self.tracee.pid, what)?);
        Ok(())
    }

    /// Sends a SIGSTOP to the first thread and replaces it by `signal` on delivery. Returns the signal that then stops
    /// the process, if one does.
    fn stop_by(&self, signal: i32) -> Result<Option<i32>, TraceError> {
        self.send(Signal::STOP);
        let mut running = Stopped::find(self.tracee.host)?.resume(0)?;
        loop {
            let tid = running.tid();
            running = match running.wait()? {
                Event::Ended(_) => return Err(TraceError::Gone { tid }),
                Event::Stopped(thread, Stop::Signal(SIGSTOP)) => {
                    // The thread comes back to us by this interrupt, whether the signal stops the process or not.
                    Running::announced(tid).interrupt()?;
                    return trap(thread.resume(signal)?);
                }
                Event::Stopped(thread, Stop::Interrupt | Stop::Group(_)) => thread.resume(0)?,
                Event::Stopped(thread, stop) => {
                    return Err(thread.unexpected(stop));
                }
            };
        }
    }

    /// Is a SIGCONT pending? The process is then about to continue by itself.
    fn is_continued(&self, what: &'static str) -> Result<bool, RestoreError> {
        let pending = self.tracee.leader.pending_signals(true);
        let number = SIGCONT.to_le_bytes();
        Ok(pending
            .during(self.tracee.pid, what)?
            .iter()
            .any(|info| info.starts_with(&number)))
    }

    fn go_on(&self) -> Result<(), RestoreError> {
        let what = "having it go on";
        let others = self.is_continued(what)?;
        self.send(Signal::CONT);
        for host in std::iter::once(self.tracee.host).chain(self.others()) {
            Running::announced(host).interrupt().during(self.tracee.pid, what)?;
            let running = Stopped::find(host).and_then(|thread| thread.resume(0));
            running.and_then(trap).during(self.tracee.pid, what)?;
        }
        self.tracee.stopped.set(None);
        let mut script = Script::new(&self.tracee.foothold.arena);
        if !others {
            add_take(&mut script, SIGCONT);
        }
        self.tracee.run(self.tracee.host, script, what)
    }

    fn send(&self, signal: Signal) {
        if let Some(process) = rustix::process::Pid::from_raw(self.tracee.host) {
            // If the blank has died, the next wait finds that out.
            let _ = rustix::process::kill_process(process, signal);
        }
    }

    fn others(&self) -> Vec<i32> {
        self.threads
            .values()
            .copied()
            .filter(|host| *host != self.tracee.host)
            .collect()
    }
}

/// Waits for the expected stop. Returns the signal that stops the process, if it is in a group-stop.
fn trap(mut running: Running) -> Result<Option<i32>, TraceError> {
    loop {
        let tid = running.tid();
        running = match running.wait()? {
            Event::Ended(_) => return Err(TraceError::Gone { tid }),
            Event::Stopped(_, Stop::Group(signal)) => return Ok(Some(signal)),
            Event::Stopped(_, Stop::Interrupt) => return Ok(None),
            Event::Stopped(thread, Stop::Signal(SIGSTOP)) => thread.resume(SIGSTOP)?,
            Event::Stopped(thread, stop) => {
                return Err(thread.unexpected(stop));
            }
        };
    }
}
