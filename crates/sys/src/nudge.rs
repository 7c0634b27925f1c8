//! Makes a running thread leave the system call that it may be in, without the program noticing.
//!
//! A [`Nudge`] attaches by ptrace, interrupts the thread and detaches at its first stop. All calls for one nudge must
//! come from one OS thread, as ptrace demands. If a signal stopped the thread first, that signal is delivered. A
//! [`Probe`] does the same by a signal, for a thread that somebody else traces.

use crate::procfs::ProcDir;
use std::io;

/// The progress of a nudge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// The thread has not stopped yet.
    Waiting,
    /// The thread stopped, so it has left its system call. It runs on.
    LetGo,
    /// The thread is gone. If it was a child of the calling process, this is its wait status: it is reaped.
    Gone(Option<i32>),
}

/// A thread that was asked to stop.
#[derive(Debug)]
pub struct Nudge {
    tid: i32,
}

impl Nudge {
    /// Attaches to the thread and interrupts it. Errors: EPERM if somebody else traces it.
    pub fn start(tid: i32) -> io::Result<Nudge> {
        ptrace(libc::PTRACE_SEIZE, tid, 0)?;
        // This fails only if the thread is gone. `poll` finds that out.
        let _ = ptrace(libc::PTRACE_INTERRUPT, tid, 0);
        Ok(Nudge { tid })
    }

    /// The thread's TID in the caller's PID namespace.
    pub fn tid(&self) -> i32 {
        self.tid
    }

    /// Detaches from the thread if it has stopped. Never blocks.
    pub fn poll(&mut self) -> Progress {
        // GETSIGINFO tells whether the thread has stopped. wait(2) might not: if the thread is a child of this process,
        // another thread that waits for any child may have taken the report.
        // SAFETY: all-zero is a valid siginfo_t.
        let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
        let stopped = ptrace(libc::PTRACE_GETSIGINFO, self.tid, &raw mut info as usize);
        match stopped {
            Ok(()) => {
                let event = info.si_code >> 8 == libc::PTRACE_EVENT_STOP;
                let signal = if event { 0 } else { info.si_signo };
                match ptrace(libc::PTRACE_DETACH, self.tid, signal as usize) {
                    Ok(()) => Progress::LetGo,
                    Err(_) => Progress::Waiting,
                }
            }
            // A thread in a group-stop has no siginfo.
            Err(e) if e.raw_os_error() == Some(libc::EINVAL) => match ptrace(libc::PTRACE_DETACH, self.tid, 0) {
                Ok(()) => Progress::LetGo,
                Err(_) => Progress::Waiting,
            },
            Err(_) => self.reap(),
        }
    }

    /// The thread runs or has ended. If it has ended, its tracer must wait for it before its parent can.
    fn reap(&mut self) -> Progress {
        let ours = ProcDir::process(self.tid)
            .stat()
            .is_ok_and(|stat| stat.ppid == std::process::id() as i32);
        let mut status = 0;
        // SAFETY: waits for one thread, writing to one local.
        let r = unsafe { libc::waitpid(self.tid, &mut status, libc::WNOHANG | libc::__WALL | libc::__WNOTHREAD) };
        match r {
            0 => Progress::Waiting,
            r if r == self.tid && libc::WIFSTOPPED(status) => Progress::Waiting,
            r if r == self.tid => Progress::Gone(ours.then_some(status)),
            _ => Progress::Gone(None),
        }
    }
}

/// A thread that somebody else traces, and that was sent a signal. When it has taken the signal, it has left its system
/// call.
///
/// The signal is SIGURG, which programs ignore by default. If the thread blocks it, it gets SIGSTOP, which cannot be
/// blocked; then its process is continued at once.
#[derive(Debug)]
pub struct Probe {
    tid: i32,
    process: i32,
    signal: i32,
}

impl Probe {
    /// Sends the signal to the thread.
    pub fn start(tid: i32) -> io::Result<Probe> {
        let status = ProcDir::process(tid).status().map_err(io::Error::other)?;
        let mut probe = Probe {
            tid,
            process: status.tgid,
            signal: libc::SIGURG,
        };
        probe.send()?;
        Ok(probe)
    }

    /// Whether the thread has taken the signal. Never blocks.
    pub fn poll(&mut self) -> Progress {
        let Ok(status) = ProcDir::process(self.tid).status() else {
            return Progress::Gone(None);
        };
        let bit = 1 << (self.signal - 1);
        if status.pending & bit == 0 {
            if self.signal == libc::SIGSTOP {
                // SAFETY: a system call without pointers.
                unsafe { libc::kill(self.process, libc::SIGCONT) };
            }
            return Progress::LetGo;
        }
        if status.blocked & bit != 0 {
            self.signal = libc::SIGSTOP;
            // If this fails, the thread is gone, and the next call finds that out.
            let _ = self.send();
        }
        Progress::Waiting
    }

    fn send(&mut self) -> io::Result<()> {
        // SAFETY: a system call without pointers.
        match unsafe { libc::syscall(libc::SYS_tgkill, self.process, self.tid, self.signal) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

fn ptrace(request: u32, tid: i32, data: usize) -> io::Result<()> {
    // SAFETY: the requests used here write at most one siginfo_t (GETSIGINFO), to which `data` then points.
    match unsafe { libc::ptrace(request, tid, 0usize, data) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;
    use std::time::{Duration, Instant};

    fn settle(nudge: &mut Nudge) -> Progress {
        let end = Instant::now() + Duration::from_secs(10);
        loop {
            match nudge.poll() {
                Progress::Waiting if Instant::now() < end => std::thread::yield_now(),
                done => return done,
            }
        }
    }

    #[test]
    fn a_nudged_program_runs_on() {
        let mut spinning = Command::new("/bin/sh")
            .args(["-c", "while :; do :; done"])
            .spawn()
            .unwrap();
        let tid = spinning.id() as i32;
        for _ in 0..20 {
            let mut nudge = Nudge::start(tid).unwrap();
            assert_eq!(settle(&mut nudge), Progress::LetGo);
        }
        assert!(spinning.try_wait().unwrap().is_none(), "it still runs");
        spinning.kill().unwrap();
        spinning.wait().unwrap();
    }

    #[test]
    fn a_nudged_thread_that_is_killed_is_reported_as_gone() {
        let mut sleeper = Command::new("/bin/sleep").arg("1000").spawn().unwrap();
        let mut nudge = Nudge::start(sleeper.id() as i32).unwrap();
        sleeper.kill().unwrap();
        let end = settle(&mut nudge);
        // It may have stopped before it died. In both cases nothing of ours holds it.
        match end {
            Progress::Gone(status) => assert_eq!(status, Some(libc::SIGKILL)),
            Progress::LetGo => {
                sleeper.wait().unwrap();
            }
            Progress::Waiting => panic!("neither stopped nor gone"),
        }
        assert!(Nudge::start(i32::MAX).is_err());
    }
}
