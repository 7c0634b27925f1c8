//! Makes surrogates with the right PID, parent, group and session, and ends them as their processes have ended.
//!
//! A surrogate is registered with init, and hidden, before any program can see it. A surrogate that makes system calls
//! for us stays a surrogate if this daemon dies meanwhile.
//!
//! - [`make`] lets a task execute the surrogate program.
//! - [`relatives`] first makes the surrogates of parents and leaders that a new surrogate needs.
//! - [`children`] makes the surrogates of an arriving process's children.
//! - [`forked`] gives them the memory that the processes of a tree share.
//! - [`grandchildren`] makes those of a tree's new orphans.
//! - [`namespaces`] clears the surrogates that a container has left behind.
//! - [`orphans`] gives a subreaper the children that it has got on other nodes.
//! - [`sentries`] lets a terminal's signals reach a group that has no surrogate here.
//! - [`regroup`], [`replace`], [`terminal`] and [`end`] change and end existing surrogates.

mod children;
mod core_flag;
mod end;
mod forked;
mod grandchildren;
mod make;
mod namespaces;
mod orphans;
mod owned_pids;
mod regroup;
mod relatives;
mod replace;
mod sentries;
mod terminal;

pub use children::ArrivingTree;
pub use orphans::Orphan;
pub use relatives::KnownRelatives;
pub use sentries::is_sentry;

use crate::surrogates::registry::{HiddenKind, HiddenTasks};
use dunlin_nest::Nest;
use dunlin_nest::tasks::{has_ended, task};
use dunlin_peers::timers;
use dunlin_process::image::{Lineage, Relative};
use dunlin_process::tracee::install::Installer;
use dunlin_process::tracee::privileges;
use dunlin_proto::ids::Pid;
use dunlin_sys::Errno;
use dunlin_sys::foothold::syscall_instruction;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::Stopped;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const INIT: Pid = Pid(1);
/// How long a task may take to stop or to end.
const TASK_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two looks at /proc.
const POLL: Duration = Duration::from_millis(1);
/// How long to wait for a PID that a task which is being ended still uses.
const FREE_WITHIN: Duration = Duration::from_millis(500);

/// The surrogates of one nest.
pub struct Surrogates {
    nest: Nest,
    hidden: Arc<HiddenTasks>,
    installer: Arc<Installer>,
    /// A random number that identifies this run of the daemon.
    boot: u64,
    /// Held while one of the low PIDs is taken.
    low_pids: Mutex<()>,
    sentries: sentries::Sentries,
    /// Fires when a surrogate may have become a subreaper, or such a one may have got a descendant.
    pub may_adopt: timers::Trigger,
}

/// A task that an arriving process can be restored into.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArrivalTask {
    /// Its PID in the machine's PID namespace.
    pub host: i32,
    /// Whether it was a surrogate of the process before the move. Then it has to become one again if the restore fails.
    pub was_surrogate: bool,
}

impl Surrogates {
    /// Makes the surrogates of this nest. `boot` is a random number that identifies this run of the daemon.
    pub fn new(nest: Nest, hidden: Arc<HiddenTasks>, installer: Arc<Installer>, boot: u64) -> Surrogates {
        Surrogates {
            nest,
            hidden,
            installer,
            boot,
            low_pids: Mutex::default(),
            sentries: Default::default(),
            may_adopt: Default::default(),
        }
    }

    /// The task for a process that arrives: its surrogate if it has one, otherwise a new blank under its parent's
    /// entry. Fails if the PID is in use, or if the process would lose its controlling terminal.
    pub fn task_for_arrival(&self, lineage: &Lineage, relatives: &mut KnownRelatives) -> io::Result<ArrivalTask> {
        relatives.add(&lineage.relatives);
        relatives.inner.add(&lineage.inner);
        self.restore_terminal(lineage, relatives)?;
        let relative = Relative {
            pid: lineage.pid,
            ppid: lineage.ppid,
            pgid: lineage.pgid,
            sid: lineage.sid,
            ended: false,
        };
        let place = match self.find(relative.pid)? {
            Some(host) => match self.hidden.kind(relative.pid) {
                Some(HiddenKind::Departed | HiddenKind::Relative) => self
                    .replace_if_unfit(host, (lineage, &relative), relatives)
                    .and_then(|host| self.correct_family(host, &relative, relatives))
                    .and_then(|host| match lineage.has_terminal() {
                        true => self.ensure_terminal(host, &relative, relatives),
                        false => Ok(host),
                    })
                    .map(|host| (host, true)),
                kind @ (Some(HiddenKind::Blank | HiddenKind::Keeper | HiddenKind::Leaving) | None) => {
                    tracing::info!(pid = %relative.pid, ?kind, has_ended = has_ended(host), "a PID is in use");
                    Err(io::Error::other(format!("PID {} is in use here", relative.pid)))
                }
            },
            // The process has ended since its plan was made. The abort would kill a new task, and its parent or its run
            // would take that for the end of the process.
            None if self.hidden.shows_end(relative.pid) => Err(io::ErrorKind::AlreadyExists.into()),
            None => {
                // An abort kills blanks and their children. The end of an inner PID 1 would take the surrogates of living processes along.
                // A subreaper would inherit the children, and see their ends.
                let is_program =
                    |pid: &Pid| self.hidden.kind(*pid).is_none() && matches!(self.nest.host_pid(*pid), Ok(Some(_)));
                let is_surrogate = relatives.has_pid_namespace || lineage.reapers.iter().any(is_program);
                self.hidden.insert(
                    relative.pid,
                    if is_surrogate {
                        HiddenKind::Relative
                    } else {
                        HiddenKind::Blank
                    },
                );
                let made = once_free(|| self.make(&relative, relatives, b"dunlin-blank"));
                if made.is_err() {
                    self.hidden.remove(relative.pid);
                }
                made.map(|host| (host, is_surrogate))
            }
        };
        self.end_temporary(relatives);
        let (host, was_surrogate) = place?;
        if task(host).is_some_and(|it| it.inner != lineage.inner.get(lineage.pid)) {
            return Err(impossible("its entry is in another PID namespace"));
        }
        lineage
            .reapers
            .iter()
            .try_for_each(|reaper| self.let_adopt(*reaper, true))?;
        lineage
            .founder
            .map_or(Ok(()), |founder| self.nest.set_founder(lineage.sid, founder))?;
        if let Some(tag) = lineage.tag {
            self.nest.import_tag(lineage.sid, tag)?;
        }
        if lineage.has_terminal() && ProcDir::process(host).stat()?.tty_nr == 0 {
            return Err(io::Error::other(format!(
                "process {} would lose its controlling terminal: its entry was made when its session had none here",
                relative.pid
            )));
        }
        self.provide_sentries(relative.pid, sentries::Ceasing::BecomesProcess);
        Ok(ArrivalTask { host, was_surrogate })
    }

    /// Turns what is left of a process after a committed move into its surrogate. That is its first thread, the
    /// address of a `syscall` instruction, and that of memory which may be overwritten.
    pub fn replace_departed(
        &self,
        (thread, at, place): (Stopped, u64, u64),
        pid: Pid,
        host: i32,
        comm: &[u8],
    ) -> io::Result<()> {
        privileges::regain(&thread, at, place)?;
        self.execute(thread, pid, at, place, &ProcDir::process(host), comm)?;
        self.may_adopt.fire();
        Ok(())
    }

    /// Turns a task into a surrogate again after a restore has failed at any step. The task must be stopped, and traced
    /// by this thread. If it has ended, because the process ended at its home or was killed, nothing is done.
    pub fn become_surrogate_again(&self, pid: Pid, host: i32, comm: &[u8]) -> io::Result<()> {
        let done = self.restore_surrogate(pid, host, comm);
        done.or_else(|error| match has_ended(host) {
            true => Ok(()),
            false => Err(error),
        })
    }

    /// The task that has this PID here. If it is being ended, this waits for that first.
    fn find(&self, pid: Pid) -> io::Result<Option<i32>> {
        let is_leaving = || self.hidden.kind(pid) == Some(HiddenKind::Leaving);
        let host = || self.nest.host_pid(pid);
        timers::retry(TASK_TIMEOUT, POLL, host, |host| {
            matches!(host, Ok(Some(_))) && is_leaving()
        })
    }

    /// Waits until no task has this PID, at most for `within`.
    fn await_gone(&self, pid: Pid, within: Duration) -> io::Result<()> {
        let host = || self.nest.host_pid(pid);
        timers::retry(within, POLL, host, |host| matches!(host, Ok(Some(_)))).map(drop)
    }
}

/// Repeats `make` while the PID is in use, at most for [`FREE_WITHIN`]. A PID is in use until the last task whose group
/// or session has that number is reaped. After a failed attempt, such tasks may still be ending.
fn once_free<T>(make: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let is_in_use = |error: &io::Error| error.kind() == io::ErrorKind::AlreadyExists;
    timers::retry(FREE_WITHIN, POLL, make, |made| made.as_ref().is_err_and(is_in_use))
}

/// The error for a family that the kernel cannot be made to build here.
fn impossible(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, why.into())
}

fn other(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(error)
}

/// Has a stopped task make a system call. Returns the kernel's answer, which is negative for an error.
fn inject(thread: &Stopped, number: i64, arguments: [u64; 6]) -> io::Result<i64> {
    let at = syscall_instruction(&ProcDir::process(thread.tid())).map_err(other)?;
    Ok(thread.inject(at, number, arguments)?)
}

/// Turns the answer of a call that returns 0 into a result.
fn succeeded(answer: i64) -> Result<(), Errno> {
    match answer {
        0 => Ok(()),
        error => Err(Errno(-error as i32)),
    }
}
