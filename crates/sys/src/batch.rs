//! Scripts for several threads of one process, run at the same time.
//!
//! To run a thread for a moment costs two wake-ups, which take much longer than its few calls. Threads that run
//! together share the CPUs and the tracer's waits. They also share one arena: each has a *lane*, with records of its
//! own and a word that says that it is done. What [`crate::script`] promises holds here, too. Even after an error,
//! every thread that still lives is stopped and has its own registers again.

use crate::ptrace::{Event, Registers, Running, Stop, Stopped, TraceError, nap};
use crate::script::{Answers, Arena, Buffer, Script, ScriptError};
use std::cell::Cell;

/// A batch of scripts, each for another thread.
#[derive(Debug)]
pub struct Batch<'a> {
    arena: &'a Arena,
    script: Script<'a>,
    lanes: Vec<Lane>,
}

#[derive(Debug)]
struct Lane {
    tid: i32,
    first: usize,
    done: Buffer,
}

/// A lane whose thread has been pointed at its records.
struct StartedLane<'l> {
    lane: &'l Lane,
    before: Registers,
    count: u64,
    /// Whether the thread was resumed.
    runs: Cell<bool>,
}

impl<'a> Batch<'a> {
    /// An empty batch, over an arena whose earlier answers have been read.
    pub fn new(arena: &'a Arena) -> Batch<'a> {
        Batch {
            arena,
            script: Script::new(arena),
            lanes: Vec::new(),
        }
    }

    /// Begins the script of one thread. Calls that are added from here on are for this thread, which is stopped and has
    /// all signals blocked.
    pub fn lane(&mut self, tid: i32) -> &mut Script<'a> {
        let done = self.script.bytes(&[0; 8]);
        let first = self.script.len();
        self.lanes.push(Lane { tid, first, done });
        &mut self.script
    }

    /// Whether 1024 more calls fit, see [`Script::has_room`]. If not, run this batch and start another.
    pub fn has_room(&self) -> bool {
        self.script.has_room()
    }

    /// Runs all scripts, and `work` in the calling thread meanwhile.
    pub fn run_beside<T>(self, work: impl FnOnce() -> T) -> (Result<Answers<'a>, ScriptError>, T) {
        let mut started = Vec::with_capacity(self.lanes.len());
        let begun = self.point_threads(&mut started).and_then(|()| resume_all(&started));
        let made = work();
        // The threads that were resumed must be stopped again, even if others failed.
        let ended = self.end(&started);
        let ended = begun
            .and(ended)
            .and_then(|stopped_by| self.check_answers(&started).map(|()| stopped_by));
        for entry in &started {
            // If the thread has died, there is nothing to restore.
            let _ = Stopped::assume(entry.lane.tid).set_registers(&entry.before);
        }
        (ended.map(|stopped_by| self.script.answers(stopped_by)), made)
    }

    /// Runs all scripts and waits for them.
    pub fn run(self) -> Result<Answers<'a>, ScriptError> {
        self.run_beside(|| ()).0
    }

    /// Points each thread at its records.
    fn point_threads<'l>(&'l self, started: &mut Vec<StartedLane<'l>>) -> Result<(), ScriptError> {
        self.script.write_records()?;
        let ends = self.lanes.iter().skip(1).map(|lane| lane.first);
        for (lane, end) in self.lanes.iter().zip(ends.chain([self.script.len()])) {
            let count = (end - lane.first) as u64;
            if count == 0 {
                continue;
            }
            let thread = Stopped::assume(lane.tid);
            let before = thread.registers()?;
            thread.set_registers(&self.script.entry(&before, lane.first, count, lane.done.address))?;
            started.push(StartedLane {
                lane,
                before,
                count,
                runs: Cell::new(false),
            });
        }
        Ok(())
    }

    /// Waits until all threads are done, and stops them. Also returns the signal of the group-stop that the process is
    /// in. Not every thread knows it: one that was interrupted before the group-stop took effect does not.
    fn end(&self, started: &[StartedLane<'_>]) -> Result<Option<i32>, ScriptError> {
        let mut first_error = Ok(());
        let mut stopped_by = None;
        let mut asked = Vec::with_capacity(started.len());
        for entry in started.iter().filter(|entry| entry.runs.get()) {
            let running = self.await_done(entry.lane).and_then(|running| {
                running.interrupt()?;
                Ok(running)
            });
            match running {
                Ok(running) => asked.push(running),
                Err(error) => first_error = first_error.and(Err(error)),
            }
        }
        for running in asked {
            match await_stop(running) {
                Ok(by) => stopped_by = by.or(stopped_by),
                Err(error) => first_error = first_error.and(Err(error)),
            }
        }
        first_error.map(|()| stopped_by)
    }

    fn await_done(&self, lane: &Lane) -> Result<Running, ScriptError> {
        let mut running = Running::announced(lane.tid);
        while !self.arena.is_set(lane.done.offset) {
            nap();
            running = match running.poll()? {
                Err(running) => running,
                Ok(event) => resume_after(lane.tid, event)?,
            };
        }
        Ok(running)
    }

    /// Whether all threads have made all their calls.
    fn check_answers(&self, started: &[StartedLane<'_>]) -> Result<(), ScriptError> {
        for entry in started {
            let left = Stopped::assume(entry.lane.tid).registers()?.r12;
            if left != 0 {
                return Err(self
                    .script
                    .failed_at(entry.lane.first + (entry.count - left.min(entry.count)) as usize));
            }
        }
        Ok(())
    }
}

fn resume_all(started: &[StartedLane<'_>]) -> Result<(), ScriptError> {
    for entry in started {
        Stopped::assume(entry.lane.tid).resume(0)?;
        entry.runs.set(true);
    }
    Ok(())
}

/// Lets a thread run on after a stop that is not the awaited one.
fn resume_after(tid: i32, event: Event) -> Result<Running, ScriptError> {
    match event {
        Event::Ended(_) => Err(TraceError::Gone { tid }.into()),
        Event::Stopped(thread, Stop::Signal(libc::SIGSTOP)) => Ok(thread.resume(libc::SIGSTOP)?),
        Event::Stopped(thread, Stop::Cloned(_) | Stop::Interrupt | Stop::Syscall | Stop::Group(_)) => {
            Ok(thread.resume(0)?)
        }
        Event::Stopped(thread, stop @ (Stop::Exec | Stop::Signal(_))) => Err(thread.unexpected(stop).into()),
    }
}

/// Waits until the thread has stopped. Returns the signal of the group-stop that its process is in.
fn await_stop(mut running: Running) -> Result<Option<i32>, ScriptError> {
    loop {
        let tid = running.tid();
        running = match running.wait()? {
            Event::Stopped(_, Stop::Interrupt) => return Ok(None),
            // If the process is in a group-stop already, the kernel reports that instead of the interrupt.
            Event::Stopped(_, Stop::Group(signal)) => return Ok(Some(signal)),
            event => resume_after(tid, event)?,
        };
    }
}
