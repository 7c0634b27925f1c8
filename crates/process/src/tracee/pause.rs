//! A short stop of a running program, in which its first thread makes system calls for us.
//!
//! The program must not notice the stop. When it runs on, also after an error:
//! - a system call that failed with EINTR because of the stop is repeated, and ends in time (see [`ended`]);
//! - a write that was cut short goes on (see [`writes`]);
//! - a restartable sequence has been aborted, as after a preemption (see [`registers`](super::registers)).

use super::borrowed::Borrowed;
use super::registers::abort_sequence;
use super::sleep::{Sleeps, let_go};
use super::stop::{STOP_PATIENCE, await_stop};
use super::{ended, restart, waker, writes};
use crate::error::CaptureError;
use crate::obstacle::obstacle;
use crate::stops::Stopwatch;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::{FootholdError, syscall_instruction};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Running, Stop, Stopped, TraceError};
use dunlin_sys::refuge::{Others, Refuge};
use std::collections::BTreeSet;
use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};

/// The first thread of a program, stopped for a moment.
#[derive(Debug)]
pub struct Pause {
    thread: Borrowed,
    host: i32,
    memory: File,
    refuge: Option<Refuge>,
    /// Whether the thread will repeat a call that failed with EINTR because of the stop.
    is_repeated: bool,
    /// Whether it will repeat a call with a timeout, for that reason or because of [`restart`].
    is_timed: bool,
    /// Whoever has stopped a thread for [`Pause::of_stopped`] counts that stop.
    _stopwatch: Option<Stopwatch>,
    _claim: waker::Claim,
}

impl Pause {
    /// Stops the first thread of the process with this PID on this machine. Until the thread runs on, its seccomp
    /// filters do not judge its calls, if they can be suspended.
    ///
    /// # Errors
    ///
    /// Among others [`CaptureError::Obstacles`] if the thread does not stop within two seconds. The program runs on.
    pub fn begin(host: i32) -> Result<Pause, CaptureError> {
        Pause::begin_with(host, || ())
    }

    /// Like [`Pause::begin`], for a thread that cannot stop before `release` has ended its wait. The thread runs no further
    /// instruction after that.
    pub fn begin_with(host: i32, release: impl FnOnce()) -> Result<Pause, CaptureError> {
        let dir = ProcDir::process(host);
        let pid = Pid(dir.status()?.nest_pid());
        // Look for the refuge while the program runs, because this takes long.
        let refuge = match instruction_after_exec(&dir) {
            Err(FootholdError::NoVdso) => return Err(without_vdso(pid)),
            at => Refuge::find(host, at?)?,
        };
        Pause::stop(pid, host, refuge, release)
    }

    /// Stops all threads of a process but `except`, also those that are made meanwhile. They have no refuge, so they must make
    /// no calls.
    pub fn of_other_threads(host: i32, except: Option<i32>) -> Result<Vec<Pause>, CaptureError> {
        let dir = ProcDir::process(host);
        let pid = Pid(dir.status()?.nest_pid());
        let (mut all, mut known) = (Vec::new(), BTreeSet::from_iter(except));
        loop {
            let new = Vec::from_iter(dir.threads()?.into_iter().filter(|it| known.insert(*it)));
            if new.is_empty() {
                return Ok(all);
            }
            for tid in new {
                match Pause::stop(pid, tid, None, || ()) {
                    Ok(pause) => all.push(pause),
                    Err(_) if ProcDir::process(tid).is_exiting() => {}
                    Err(error) => {
                        all.into_iter().for_each(|it| drop(it.end()));
                        return Err(error);
                    }
                }
            }
        }
    }

    fn stop(pid: Pid, host: i32, refuge: Option<Refuge>, release: impl FnOnce()) -> Result<Pause, CaptureError> {
        let _claim = waker::claim(host);
        let mut sleeps = Sleeps::default();
        sleeps.look(host, host);
        let running = Running::seize(host, Options::default())?;
        let stopwatch = Stopwatch::start(host, Instant::now());
        running.interrupt()?;
        release();
        let (thread, stop) = await_stop(pid, running, Instant::now() + STOP_PATIENCE)?;
        let mut pause = Pause::settle(thread, stop, refuge, &mut sleeps)?;
        pause._stopwatch = Some(stopwatch);
        Ok(pause)
    }

    /// Takes over a thread that the caller has stopped, after `sleeps` has looked at it. It has no refuge, so it must make no calls.
    pub fn of_stopped(thread: Stopped, stop: Stop, sleeps: &mut Sleeps) -> Result<Pause, CaptureError> {
        thread.suspend_filters()?;
        Pause::settle(thread, stop, None, sleeps)
    }

    fn settle(thread: Stopped, stop: Stop, refuge: Option<Refuge>, sleeps: &mut Sleeps) -> Result<Pause, CaptureError> {
        let host = thread.tid();
        let dir = ProcDir::process(host);
        let mut thread = Borrowed::new(thread)?;
        // Open the memory only now, because the process may have executed another program before it stopped.
        let memory = File::open(dir.path("mem"))?;
        let refuge = match refuge {
            Some(refuge) if !refuge.is_in(&memory) => Refuge::find(host, syscall_instruction(&dir)?)?,
            refuge => refuge,
        };
        let registers = thread.own().registers;
        let repeated = sleeps.again(host, host, &registers).filter(|_| stop == Stop::Interrupt);
        let sleep = match &repeated {
            Some(repeated) => sleeps.find_ended(host, host, repeated, &memory),
            None => sleeps.find(host, host, &registers, &memory),
        };
        thread.own_mut().registers = repeated.unwrap_or(registers);
        abort_sequence(&mut thread, &memory)?;
        writes::continue_cut(&mut thread, host, &memory)?;
        Ok(Pause {
            thread,
            host,
            memory,
            refuge,
            is_repeated: repeated.is_some(),
            is_timed: repeated.or(restart::again(&registers)).is_some() && sleep.is_some(),
            _stopwatch: None,
            _claim: waker::claim(host),
        })
    }

    /// Prepares the thread for injected calls and scripts: blocks its signals, and has it wait in its refuge if this
    /// daemon dies.
    pub fn ready_for_calls(&mut self) -> Result<(), TraceError> {
        if let Some(refuge) = &self.refuge {
            self.thread.enter_refuge(refuge, Others::Run)?;
        }
        self.thread.block_signals()
    }

    /// Whether the thread waits in its refuge if this daemon dies. That is not so for every program, see
    /// [`Refuge::enter`].
    pub fn is_secured(&self) -> Result<bool, TraceError> {
        Ok(Refuge::escaped(&self.thread, self.host)?.is_some())
    }

    /// The memory of the program.
    pub fn memory(&self) -> &File {
        &self.memory
    }

    /// The refuge of the program, if it has one.
    pub fn refuge(&self) -> Option<&Refuge> {
        self.refuge.as_ref()
    }

    /// Lets the program run on.
    ///
    /// # Errors
    ///
    /// [`TraceError::Gone`] if it was killed meanwhile.
    pub fn end(mut self) -> Result<(), TraceError> {
        let mask = self.thread.own().mask;
        if self.is_repeated && ended::is_signalled(self.host, self.host, mask, mask) {
            // The program must see that the signal has interrupted its call.
            self.thread.own_mut().registers = ended::interrupted(&self.thread.own().registers);
        } else if self.is_timed {
            let_go(self.host, self.host);
        }
        self.thread.release()
    }
}

/// Like [`syscall_instruction`], for a running process. execve(2) closes descriptors before it maps the vDSO, so whoever
/// has seen the exec by a pipe may find none yet. The command line is empty until the program is loaded.
fn instruction_after_exec(dir: &ProcDir) -> Result<u64, FootholdError> {
    let deadline = Instant::now() + STOP_PATIENCE;
    let is_loading = || {
        let lives = dir.stat().is_ok_and(|stat| !matches!(stat.state, 'Z' | 'X'));
        lives && dir.bytes("cmdline").is_ok_and(|line| line.is_empty())
    };
    syscall_instruction(dir).or_else(|_| {
        while is_loading() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        syscall_instruction(dir)
    })
}

fn without_vdso(pid: Pid) -> CaptureError {
    CaptureError::Obstacles(vec![obstacle(
        pid,
        "kernel",
        "the vDSO",
        "the process has none, and a move makes its system calls there",
        "keep the process on this node; if the machine was booted with vdso=0, remove that",
    )])
}

impl Deref for Pause {
    type Target = Borrowed;

    fn deref(&self) -> &Borrowed {
        &self.thread
    }
}

impl DerefMut for Pause {
    fn deref_mut(&mut self) -> &mut Borrowed {
        &mut self.thread
    }
}
