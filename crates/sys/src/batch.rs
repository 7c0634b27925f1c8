//! Scripts for several threads of one process, run at the same time.
//!
//! To run a thread for a moment costs two wake-ups, which take much longer than its few calls. Threads that run
//! together share the CPUs and the tracer's waits. They also share one arena: each has a *lane*, with records of its
//! own and a word that says that it is done. What [`crate::script`] promises holds here, too. Even after an error,
//! every thread that still lives is stopped and has its own registers again.
//!
//! The batches of several processes run side by side if all are [started](Batch::start) before [`finish_all`].

use crate::ptrace::{Event, Registers, Running, Stop, Stopped, TraceError, nap};
use crate::script::{Answers, Arena, Buffer, Script, ScriptError};

/// A batch of scripts, each for another thread.
#[derive(Debug)]
pub struct Batch<'a> {
    arena: &'a Arena,
    script: Script<'a>,
    lanes: Vec<Lane>,
}

#[derive(Debug, Clone, Copy)]
struct Lane {
    tid: i32,
    first: usize,
    done: Buffer,
}

/// A lane whose thread has been pointed at its records.
struct StartedLane {
    lane: Lane,
    before: Registers,
    count: u64,
    /// Whether the thread still has to be stopped.
    runs: bool,
}

/// A batch whose threads run. Dropping it waits for them, too.
pub struct StartedBatch<'a> {
    batch: Batch<'a>,
    lanes: Vec<StartedLane>,
    is_interrupted: bool,
    first_error: Option<ScriptError>,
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

    /// The script of the thread whose lane was begun last.
    pub fn script(&mut self) -> &mut Script<'a> {
        &mut self.script
    }

    /// Runs all scripts, and `work` in the calling thread meanwhile.
    pub fn run_beside<T>(self, work: impl FnOnce() -> T) -> (Result<Answers<'a>, ScriptError>, T) {
        let started = self.start();
        let made = work();
        (started.finish(), made)
    }

    /// Runs all scripts and waits for them.
    pub fn run(self) -> Result<Answers<'a>, ScriptError> {
        self.start().finish()
    }

    /// Lets the threads run, and returns at once. An error shows when the batch is finished.
    pub fn start(self) -> StartedBatch<'a> {
        let mut lanes = Vec::with_capacity(self.lanes.len());
        StartedBatch {
            first_error: self.resume_threads(&mut lanes).err(),
            batch: self,
            lanes,
            is_interrupted: false,
        }
    }

    /// Points each thread at its records, and resumes it.
    fn resume_threads(&self, started: &mut Vec<StartedLane>) -> Result<(), ScriptError> {
        self.script.write_records()?;
        let ends = self.lanes.iter().skip(1).map(|lane| lane.first);
        for (&lane, end) in self.lanes.iter().zip(ends.chain([self.script.len()])) {
            let count = (end - lane.first) as u64;
            if count == 0 {
                continue;
            }
            let thread = Stopped::assume(lane.tid);
            let before = thread.registers()?;
            thread.set_registers(&self.script.entry(&before, lane.first, count, lane.done.address))?;
            let resumed = thread.resume(0);
            started.push(StartedLane {
                lane,
                before,
                count,
                runs: resumed.is_ok(),
            });
            resumed?;
        }
        Ok(())
    }

    /// Waits until a thread is done, and asks it to stop.
    fn interrupt_when_done(&self, lane: &Lane) -> Result<(), ScriptError> {
        let mut running = Running::announced(lane.tid);
        while !self.arena.is_set(lane.done.offset) {
            nap();
            running = match running.poll()? {
                Err(running) => running,
                Ok(event) => resume_after(lane.tid, event)?,
            };
        }
        Ok(running.interrupt()?)
    }

    /// Whether a stopped thread has made all its calls.
    fn check_answers(&self, entry: &StartedLane) -> Result<(), ScriptError> {
        match Stopped::assume(entry.lane.tid).registers()?.r12 {
            0 => Ok(()),
            left => Err(self
                .script
                .failed_at(entry.lane.first + (entry.count - left.min(entry.count)) as usize)),
        }
    }
}

impl<'a> StartedBatch<'a> {
    /// Waits until all threads are done, and stops them.
    pub fn finish(mut self) -> Result<Answers<'a>, ScriptError> {
        let stopped_by = self.stop();
        match self.first_error.take() {
            Some(error) => Err(error),
            None => Ok(self.batch.script.answers(stopped_by)),
        }
    }

    fn interrupt(&mut self) {
        if std::mem::replace(&mut self.is_interrupted, true) {
            return;
        }
        for entry in self.lanes.iter_mut().filter(|entry| entry.runs) {
            if let Err(error) = self.batch.interrupt_when_done(&entry.lane) {
                entry.runs = false;
                self.first_error.get_or_insert(error);
            }
        }
    }

    /// Returns the signal of the group-stop that the process is in. Not every thread knows it: one that was interrupted
    /// before the group-stop took effect does not.
    fn stop(&mut self) -> Option<i32> {
        self.interrupt();
        let mut stopped_by = None;
        for entry in std::mem::take(&mut self.lanes) {
            if entry.runs {
                let stopped = await_stop(Running::announced(entry.lane.tid));
                match stopped.and_then(|by| self.batch.check_answers(&entry).map(|()| by)) {
                    Ok(by) => stopped_by = by.or(stopped_by),
                    Err(error) => self.first_error = self.first_error.take().or(Some(error)),
                }
            }
            // If the thread has died, there is nothing to restore.
            let _ = Stopped::assume(entry.lane.tid).set_registers(&entry.before);
        }
        stopped_by
    }
}

impl Drop for StartedBatch<'_> {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Finishes the batches of several processes. All threads are asked to stop before the first is waited for.
pub fn finish_all(mut all: Vec<StartedBatch<'_>>) -> Vec<Result<Answers<'_>, ScriptError>> {
    all.iter_mut().for_each(StartedBatch::interrupt);
    all.into_iter().map(StartedBatch::finish).collect()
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
