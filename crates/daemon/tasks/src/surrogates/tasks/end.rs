//! Ends a surrogate with the exit status of its process, or because no process here needs it any more.

use crate::surrogates::job_control::kill;
use crate::surrogates::registry::HiddenKind;
use crate::surrogates::tasks::core_flag::RLIMIT_CORE;
use crate::surrogates::tasks::sentries::Ceasing;
use crate::surrogates::tasks::{INIT, POLL, Surrogates, TASK_TIMEOUT, other};
use dunlin_nest::tasks::{children_of, is_inner_init, task};
use dunlin_peers::timers;
use dunlin_process::tracee::borrowed::Borrowed;
use dunlin_process::tracee::fatal::{die_by, die_by_fault, fault_for};
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::syscall_instruction;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Running, TraceError};
use rustix::process::Signal;
use std::io;
use std::time::{Duration, Instant};

/// The longest time that the preparation of a move may take.
const LONGEST_MOVE: Duration = Duration::from_secs(1800);
const KEEPERS_LOOK_EVERY: Duration = Duration::from_millis(5);
/// How long a caller that has other work waits for the end of a surrogate's keepers.
const KEEPERS_END_WITHIN: Duration = Duration::from_secs(4);
/// The exit code of a process whose status is lost. Its parent must not take that for success.
const UNKNOWN_CODE: i32 = 255;

impl Surrogates {
    /// Ends a surrogate as its process has ended, so that its parent's wait(2) returns the same status. If a move is
    /// still turning the surrogate into the process, this waits until that has failed, because a task can have only one
    /// tracer.
    pub fn end(&self, pid: Pid, status: ExitStatus) -> io::Result<()> {
        timers::wait_until(KEEPERS_END_WITHIN, POLL, || !self.would_bequeath_keeper(pid));
        self.provide_sentries(pid, Ceasing::Ends);
        let (end, pause) = (|| self.end_now(pid, status), Duration::from_millis(2));
        timers::retry(LONGEST_MOVE, pause, end, |ended| ended.as_ref().is_err_and(is_traced))
    }

    /// Like [`Surrogates::end`], but waits for as long as a subreaper [would inherit a keeper](Self::would_bequeath_keeper).
    pub fn end_after_keepers(&self, pid: Pid, status: ExitStatus) -> io::Result<()> {
        timers::wait_until(LONGEST_MOVE, KEEPERS_LOOK_EVERY, || !self.would_bequeath_keeper(pid));
        self.end(pid, status)
    }

    /// Whether a subreaper would inherit a keeper from this surrogate, and take it for a child. The end of the process has
    /// released its images, unless its children still need pages.
    pub fn would_bequeath_keeper(&self, pid: Pid) -> bool {
        let is_keeper = |child: &(Pid, i32)| self.hidden.kind(child.0) == Some(HiddenKind::Keeper);
        let host = self.nest.host_pid(pid).ok().flatten();
        host.is_some_and(|host| children_of(host).iter().any(is_keeper) && !self.reapers_above(host).is_empty())
    }

    /// The subreapers among the ancestors of a task, and their surrogates. The nearest comes first.
    pub(super) fn reapers_above(&self, host: i32) -> Vec<Pid> {
        let reapers = self.nest.reapers().unwrap_or_default();
        let ancestors = std::iter::successors(task(host), |it| task(it.parent_host)).map(|it| it.parent);
        let ancestors = ancestors.take_while(|it| *it != INIT);
        ancestors.filter(|it| reapers.contains(it)).collect()
    }

    fn end_now(&self, pid: Pid, status: ExitStatus) -> io::Result<()> {
        let Some(host) = self.nest.host_pid(pid)? else {
            return Ok(());
        };
        let Some(kind) = self.hidden.kind(pid) else {
            return Err(io::Error::other(format!("process {pid} is not a surrogate")));
        };
        if kind == HiddenKind::Leaving {
            return Ok(());
        }
        // Do this before it ends: no other node is to be told of its end.
        self.hidden.set_ended(pid);
        let ended = self.end_as(pid, host, status);
        if ended.is_err() {
            self.hidden.insert(pid, kind);
        }
        ended
    }

    fn end_as(&self, pid: Pid, host: i32, status: ExitStatus) -> io::Result<()> {
        let options = Options {
            suspend_seccomp: true,
            ..Options::default()
        };
        let running = Running::seize(host, options)?;
        let (thread, _) = running.stop(Instant::now() + TASK_TIMEOUT)?;
        let thread = Borrowed::new(thread).map_err(other)?;
        let at = syscall_instruction(&ProcDir::process(host)).map_err(other)?;
        let code = match status {
            ExitStatus::Code(code) => code,
            ExitStatus::Unknown => UNKNOWN_CODE,
            // Only a fault or SIGKILL ends PID 1 of a namespace. Shells show a signal by this code.
            ExitStatus::Signal { signal, .. }
                if signal != Signal::KILL.as_raw() && fault_for(signal).is_none() && is_inner_init(host) =>
            {
                128 + signal
            }
            ExitStatus::Signal { signal, core } => {
                let dumps = core && {
                    let arranged = self.arrange_dump((pid, signal), &thread, at, options);
                    let log =
                        |error: &io::Error| tracing::debug!(%pid, %error, "its parent is not told of its core dump");
                    arranged.inspect_err(log).is_ok()
                };
                if !dumps {
                    // The core was written where the process was.
                    let _ = dunlin_sys::inspect::set_limit(host, RLIMIT_CORE, (0, 0));
                }
                if let Some(fault) = fault_for(signal).filter(|_| is_inner_init(host)) {
                    return die_by_fault(thread.into_thread(), at, fault);
                }
                return die_by(thread.into_thread(), host, at, signal).map_err(other);
            }
        };
        match thread.inject(at, nr::EXIT_GROUP, [code as u64, 0, 0, 0, 0, 0]) {
            Err(TraceError::Gone { .. }) | Ok(_) => Ok(()),
            Err(error) => Err(other(error)),
        }
    }

    /// Kills the surrogate of a relative that nobody here needs any more.
    pub fn discard(&self, pid: Pid) {
        self.discard_all(&[pid]);
    }

    /// The same for several. None reports the signal that the end of another causes.
    pub fn discard_all(&self, pids: &[Pid]) {
        let mut hosts = Vec::new();
        for &pid in pids {
            if self.hidden.kind(pid) == Some(HiddenKind::Relative)
                && let Ok(Some(host)) = self.nest.host_pid(pid)
            {
                // Keep it hidden until it is gone, because the surrogate of its parent may report its end.
                self.hidden.insert(pid, HiddenKind::Leaving);
                let _ = self.nest.unregister_surrogate(pid);
                hosts.push(host);
            }
        }
        for host in hosts {
            let _ = kill(host, Signal::KILL);
        }
    }
}

/// Whether the error is EPERM, which the kernel returns if a task already has a tracer.
fn is_traced(error: &io::Error) -> bool {
    let trace = error.get_ref().and_then(|inner| inner.downcast_ref::<TraceError>());
    matches!(trace, Some(TraceError::Refused { errno, .. }) if errno.0 == 1)
}
