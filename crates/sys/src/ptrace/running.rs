//! A running traced thread: waits until it stops or ends, and stops it.

use super::{Event, Options, Running, Stop, Stopped, Trace, TraceError, escort, request};
use crate::{Errno, check};
use std::time::{Duration, Instant};

/// Repeats a refused `attach` while a [brief tracer](super::BRIEF_TRACER) has the thread, at most for `patience`.
fn after_brief_tracer(
    tid: i32,
    patience: Duration,
    attach: impl Fn() -> Result<(), TraceError>,
) -> Result<(), TraceError> {
    let deadline = Instant::now() + patience;
    let is_held = || {
        crate::procfs::ProcDir::process(tid)
            .status()
            .is_ok_and(|it| escort::is_own_thread(it.tracer, super::BRIEF_TRACER))
    };
    loop {
        let was_held = is_held();
        match attach() {
            Err(TraceError::Refused { .. }) if (was_held || is_held()) && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_micros(100))
            }
            attached => return attached,
        }
    }
}

impl Running {
    /// Attaches to a thread without stopping it. An [escort] of the thread gives way.
    pub fn seize(tid: i32, options: Options) -> Result<Running, TraceError> {
        Running::seize_within(tid, options, escort::END_TIMEOUT)
    }

    /// Like [`Running::seize`], for a tracer that other processes wait for. It is refused if an escort takes longer than
    /// `patience` to give way.
    pub fn seize_within(tid: i32, options: Options, patience: Duration) -> Result<Running, TraceError> {
        let trace = Trace::begin();
        let attach = || request(tid, "PTRACE_SEIZE", libc::PTRACE_SEIZE, 0, options.bits() as usize);
        match attach() {
            Err(TraceError::Refused { .. }) => {
                escort::without(tid, patience, || after_brief_tracer(tid, patience, attach))?
            }
            attached => attached?,
        }
        Ok(Running { tid, _trace: trace })
    }

    /// The thread's TID in the tracer's PID namespace.
    pub fn tid(&self) -> i32 {
        self.tid
    }

    /// A thread that the kernel attached to this tracer, as announced by [`Stop::Cloned`]. It stops once before it
    /// runs.
    pub fn announced(tid: i32) -> Running {
        Running {
            tid,
            _trace: Trace::begin(),
        }
    }

    /// Asks the thread to stop and returns at once. [`Running::wait`] reports the stop.
    pub fn interrupt(&self) -> Result<(), TraceError> {
        request(self.tid, "PTRACE_INTERRUPT", libc::PTRACE_INTERRUPT, 0, 0)
    }

    /// Waits until the thread stops or ends.
    pub fn wait(self) -> Result<Event, TraceError> {
        self.wait_until(None)
    }

    /// Waits like [`Running::wait`], but at most until `deadline`.
    pub fn wait_until(self, deadline: Option<Instant>) -> Result<Event, TraceError> {
        loop {
            if let Some(status) = wait_status(self.tid, deadline.is_some())? {
                return self.decode(status);
            }
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(TraceError::Unstoppable {
                    tid: self.tid,
                    millis: 0,
                });
            }
            super::nap();
        }
    }

    /// Whether the thread has stopped or ended by now. If not, the thread is handed back.
    pub fn poll(self) -> Result<Result<Event, Running>, TraceError> {
        match wait_status(self.tid, true)? {
            Some(status) => self.decode(status).map(Ok),
            None => Ok(Err(self)),
        }
    }

    fn decode(self, status: i32) -> Result<Event, TraceError> {
        if !libc::WIFSTOPPED(status) {
            return Ok(Event::Ended(status));
        }
        let signal = libc::WSTOPSIG(status);
        let stopped = Stopped {
            tid: self.tid,
            _trace: Trace::begin(),
        };
        let stop = match status >> 16 {
            0 if signal == libc::SIGTRAP | 0x80 => Stop::Syscall,
            0 => Stop::Signal(signal),
            libc::PTRACE_EVENT_STOP if signal == libc::SIGTRAP => Stop::Interrupt,
            libc::PTRACE_EVENT_STOP => Stop::Group(signal),
            libc::PTRACE_EVENT_EXEC => Stop::Exec,
            libc::PTRACE_EVENT_CLONE | libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_VFORK => {
                Stop::Cloned(stopped.event_message()? as i32)
            }
            _ => Stop::Signal(signal),
        };
        Ok(Event::Stopped(stopped, stop))
    }

    /// Stops the thread. The returned [`Stop`] tells whether its process is in a group-stop.
    ///
    /// A signal that arrives before the interrupt takes effect is delivered as usual. The thread then stops at the
    /// first instruction of the handler.
    pub fn stop(self, deadline: Instant) -> Result<(Stopped, Stop), TraceError> {
        self.interrupt()?;
        self.stopped(deadline)
    }

    /// Like [`Running::stop`], for a thread that was already [interrupted](Running::interrupt).
    pub fn stopped(self, deadline: Instant) -> Result<(Stopped, Stop), TraceError> {
        let started = Instant::now();
        let mut running = self;
        loop {
            let tid = running.tid;
            match running.wait_until(Some(deadline)) {
                Ok(Event::Ended(_)) => return Err(TraceError::Gone { tid }),
                Ok(Event::Stopped(stopped, stop @ (Stop::Interrupt | Stop::Group(_)))) => return Ok((stopped, stop)),
                // The kernel drops the pending interrupt when the thread stops for another reason. So ask again.
                Ok(Event::Stopped(stopped, other)) => {
                    running = match other {
                        Stop::Signal(signal) => stopped.resume(signal)?,
                        _ => stopped.resume(0)?,
                    };
                    running.interrupt()?;
                }
                Err(TraceError::Unstoppable { .. }) => {
                    let millis = started.elapsed().as_millis() as u64;
                    return Err(TraceError::Unstoppable { tid, millis });
                }
                Err(other) => return Err(other),
            }
        }
    }
}

fn wait_status(tid: i32, no_hang: bool) -> Result<Option<i32>, TraceError> {
    let mut status = 0;
    let flags = libc::__WALL | libc::__WNOTHREAD | if no_hang { libc::WNOHANG } else { 0 };
    loop {
        // SAFETY: `status` outlives the call.
        match check(i64::from(unsafe { libc::waitpid(tid, &raw mut status, flags) })) {
            Ok(0) => return Ok(None),
            Ok(_) => return Ok(Some(status)),
            Err(Errno(libc::EINTR)) => {}
            Err(Errno(libc::ECHILD)) => return Err(TraceError::Gone { tid }),
            Err(errno) => {
                return Err(TraceError::Refused {
                    tid,
                    what: "waitpid",
                    errno,
                });
            }
        }
    }
}
