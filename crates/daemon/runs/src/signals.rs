//! Sends signals to processes on any node, as kill(2) does on one.
//!
//! If the process is here, it gets the signal from this daemon. Otherwise the daemon of its node delivers it; the
//! process's home knows which node that is. That node also checks permission, by the kernel's rule.
//!
//! A signal is delivered at most once. If it may not have arrived, the sender gets an error. A surrogate never gets a
//! signal in place of its process. [`job_control`] keeps the stops and continuations of a process and
//! of its surrogates consistent.

pub(crate) mod adoptions;
pub mod death_signals;
pub(crate) mod groups;
mod newcomers;
pub mod notified;
pub mod orphans;
mod own_group;
pub mod reports;
pub mod senders;
mod setpgid;

use crate::Runs;
use crate::locator::{Locator, Place};
use dunlin_peers::failure::{failure, invalid, nest_failure, no_process, unreachable};
use dunlin_peers::{PeerError, Reached, Request, RequestHandlers};
use dunlin_proto::control::{ExitStatus, Failure, FailureKind};
use dunlin_proto::ids::{Modulus, Pid, Slot};
use dunlin_proto::peer::{Caller, Change};
use dunlin_sys::mutex::lock;
use dunlin_sys::siginfo::SigInfo;
use dunlin_sys::{pidfd, ptrace};
use dunlin_tasks::Tasks;
use dunlin_tasks::surrogates::job_control;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// The highest signal number of Linux (`SIGRTMAX`, see signal(7)).
pub const LAST_SIGNAL: i32 = 64;
/// How often a process is looked for while it is on no node, and the pause between two attempts.
const ATTEMPTS: u32 = 100;
const ATTEMPT_AFTER: Duration = Duration::from_millis(20);
/// How long a signal waits while its process is being captured, before the sender is told to ask again. This is shorter
/// than the time that a peer waits for an answer.
const WAITS_AT_MOST: Duration = Duration::from_secs(3);
/// How long a signal to a process that is being captured is repeated. A move that compares all memory takes that long.
const CAPTURED_AT_MOST: Duration = Duration::from_secs(300);

/// What is needed to send a signal to any process of the cluster.
pub struct Signals {
    pub(crate) tasks: Arc<Tasks>,
    modulus: Modulus,
    locator: Arc<Locator>,
    runs: Arc<Runs>,
    /// The processes here that have signalled surrogates.
    pub senders: senders::Senders,
    key_reports: groups::KeyReports,
}

/// Asks the node of a process to send it a signal.
#[derive(Debug, Serialize, Deserialize)]
struct SendSignal {
    pid: Pid,
    /// The signal's number. 0 only checks whether the signal could be sent, as in kill(2).
    signal: i32,
    /// The 128 bytes of the signal's `siginfo_t`, if it has a payload.
    siginfo: Option<Vec<u8>>,
    by: Caller,
    /// The sequence number of a job signal that a surrogate on the calling node passes on. The process applies each
    /// number once, and never after a higher one.
    sequence: Option<u64>,
    /// Set if the signal goes to a whole group.
    #[serde(default)]
    listed: Option<newcomers::Listed>,
}

impl Request for SendSignal {
    const NAME: &'static str = "signal";
    const IS_OF_PROGRAMS: bool = true;
    type Reply = Reached;
}

/// Tells a node that a child has changed in a way that the kernel reports to its parent (see wait(2)).
#[derive(Debug, Serialize, Deserialize)]
struct ChildChanged {
    parent: Pid,
    child: Pid,
    change: Change,
    /// The last job signal from the called node that the child had applied before the change; 0 if there was none.
    last_applied: u64,
}

impl Request for ChildChanged {
    const NAME: &'static str = "child changed";
    const IS_OF_PROGRAMS: bool = true;
    type Reply = Reached;
}

/// A signal and what is sent with it.
#[derive(Debug, Clone, Copy)]
pub struct Sent<'a> {
    /// The signal's number. 0 only checks whether the signal could be sent.
    pub signal: i32,
    /// The signal's `siginfo_t`, if it has a payload.
    pub info: Option<&'a SigInfo>,
    /// The sender, whose permission is checked.
    pub by: Caller,
    /// The sequence number of a job signal that a surrogate passes on (see [`job_control`]).
    pub sequence: Option<u64>,
    /// Set if the signal goes to a whole group.
    listed: Option<&'a newcomers::Listed>,
}

impl Sent<'_> {
    /// A signal without payload.
    pub fn bare(signal: i32, by: Caller) -> Sent<'static> {
        Sent {
            signal,
            info: None,
            by,
            sequence: None,
            listed: None,
        }
    }
}

impl Signals {
    /// Knows no sender yet.
    pub fn new(tasks: &Arc<Tasks>, locator: Arc<Locator>, runs: Arc<Runs>) -> Arc<Signals> {
        Arc::new(Signals {
            tasks: tasks.clone(),
            modulus: Modulus(tasks.config.modulus),
            locator,
            runs,
            senders: Default::default(),
            key_reports: Default::default(),
        })
    }

    /// Registers the requests of other nodes that this module answers.
    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        groups::serve(self, handlers);
        newcomers::serve(self, handlers);
        orphans::serve(self, handlers);
        own_group::serve(self, handlers);
        setpgid::serve(self, handlers);
        handlers.add(self, |signals, from, request: SendSignal| {
            signals.deliver(from, &request)
        });
        handlers.add(self, |signals, _, news: ChildChanged| {
            child_changed(signals, &news).map_err(nest_failure)
        });
    }

    /// Delivers a signal from the node `from` to a process that should be here.
    fn deliver(&self, from: Slot, request: &SendSignal) -> Result<Reached, Failure> {
        let info = request.siginfo.as_deref().map(<&SigInfo>::try_from).transpose();
        let info = info.map_err(|_| failure(FailureKind::Invalid, "a siginfo is not 128 bytes long", None))?;
        let sent = Sent {
            info,
            sequence: request.sequence,
            listed: request.listed.as_ref(),
            ..Sent::bare(request.signal, request.by)
        };
        match self.locator.here(request.pid).map_err(nest_failure)? {
            Some(process) => deliver_to(self, from, request.pid, process, sent),
            None => Ok(Reached::NotHere),
        }
    }
}

/// Sends a signal to a process on any node. After [`FailureKind::Unreachable`], the signal may have been delivered.
pub fn send(signals: &Signals, pid: Pid, sent: Sent<'_>) -> Result<(), Failure> {
    let request = SendSignal {
        pid,
        signal: sent.signal,
        siginfo: sent.info.map(|info| info.to_vec()),
        by: sent.by,
        sequence: sent.sequence,
        listed: sent.listed.cloned(),
    };
    let mut attempts = 0;
    let deadline = Instant::now() + CAPTURED_AT_MOST;
    while attempts < ATTEMPTS && Instant::now() < deadline {
        let reply = match signals.locator.locate(pid)? {
            Place::Here(process) => deliver_to(signals, signals.tasks.peers.own(), pid, process, sent)?,
            Place::At(slot) => match signals.tasks.peers.ask(slot, &request) {
                // Only a job signal may be repeated, because the process applies it once.
                Err(PeerError::Lost { .. }) if sent.sequence.is_some() => {
                    attempts += 1;
                    continue;
                }
                reply => reply.map_err(|error| unreachable(&error))?,
            },
            Place::Ended { .. } | Place::Nowhere => return Err(no_process(pid)),
        };
        match reply {
            Reached::Done => return Ok(()),
            Reached::NotYet => {}
            // The home has decided where the process runs, and the process is not there yet.
            Reached::NotHere => {
                attempts += 1;
                thread::sleep(ATTEMPT_AFTER);
            }
        }
    }
    let message = format!("process {pid} is being moved, and could not be reached");
    Err(failure(FailureKind::Unreachable, message, Some("try again")))
}

fn deliver_to(signals: &Signals, from: Slot, pid: Pid, process: OwnedFd, sent: Sent<'_>) -> Result<Reached, Failure> {
    let signal = sent.signal;
    if !(0..=LAST_SIGNAL).contains(&signal) {
        return invalid(format!("there is no signal {signal}"), "signals go up to 64");
    }
    let users = signals.tasks.proc.users(pid).map_err(nest_failure)?;
    if !may_signal(sent.by, users.ok_or_else(|| no_process(pid))?) {
        let message = format!("process {pid} is another user's");
        return Err(failure(FailureKind::Forbidden, message, Some("ask root")));
    }
    let mut newcomers = Vec::new();
    let delivered = signals
        .tasks
        .job_control
        .while_not_captured(pid, WAITS_AT_MOST, |last_applied| {
            let Some(number) = sent.sequence else {
                newcomers.extend(sent.listed.into_iter().flat_map(|it| it.newcomers(signals, pid)));
                return put(signals, pid, &process, sent);
            };
            if last_applied.get(&from).is_some_and(|last| *last >= number) {
                return Ok(true);
            }
            let done = put(signals, pid, &process, sent)?;
            if signal == number::STOP
                && let Some(host) = signals.tasks.nest.host_pid(pid)?
            {
                job_control::wait_until_stopped(host);
            }
            last_applied.insert(from, number);
            Ok(done)
        });
    // The sender looks for those of a member that has ended.
    newcomers.retain(|_| matches!(delivered, Some(Ok(true))));
    for newcomer in newcomers {
        // It may have ended, or be another user's.
        let _ = send(signals, newcomer, Sent { listed: None, ..sent });
    }
    match delivered {
        Some(Ok(true)) => Ok(Reached::Done),
        Some(Ok(false)) => Err(no_process(pid)),
        Some(Err(e)) => Err(failure(
            FailureKind::Other,
            format!("signal {signal} to process {pid}: {e}"),
            None,
        )),
        None => Ok(Reached::NotYet),
    }
}

/// Sends the signal now. Returns `false` if there is no such process.
fn put(signals: &Signals, pid: Pid, process: &OwnedFd, sent: Sent<'_>) -> io::Result<bool> {
    match sent.info {
        // PID 1 of the nest sends it, because the kernel sets the sender of a signal from outside the PID namespace to
        // 0. PID 1 uses the number of the process, as kill(2) does, and no pidfd.
        Some(info) if sent.signal != 0 => signals.tasks.nest.signal(pid, sent.signal, info),
        Some(_) | None => match pidfd::send(process, sent.signal, None) {
            Err(e) if e.raw_os_error() == Some(Errno::SRCH.raw_os_error()) => Ok(false),
            sent => sent.map(|()| true),
        },
    }
}

/// The rule of kill(2): the sender's real or effective user ID equals the target's real or saved set-user-ID.
fn may_signal(by: Caller, (uid, saved_uid): (u32, u32)) -> bool {
    by.privileged || [by.uid, by.euid].iter().any(|u| *u == uid || *u == saved_uid)
}

/// Shows a parent on this node how its child elsewhere has changed: the child's surrogate stops, continues or ends too,
/// and the kernel tells the parent.
///
/// Returns `NotYet` if the parent or the child is just being moved, and `NotHere` if the parent is not on this node.
fn child_changed(signals: &Signals, news: &ChildChanged) -> io::Result<Reached> {
    let (parent, child) = (news.parent, news.child);
    let is_here = || signals.locator.here(parent).map(|parent| parent.is_some());
    let stops = match news.change {
        // Showing an end does not hold up a capture of the parent. So refuse while one is going on.
        Change::Ended(_) if signals.tasks.job_control.is_held(parent) => return Ok(Reached::NotYet),
        Change::Ended(_) if signals.tasks.surrogates.would_bequeath_keeper(child) => return Ok(Reached::NotYet),
        Change::Ended(status) => {
            let is_here = is_here()?;
            if signals.tasks.nest.host_pid(child)?.is_some() {
                end(signals, child, status)?;
            }
            return Ok(if is_here { Reached::Done } else { Reached::NotHere });
        }
        Change::Stopped => true,
        Change::Continued => false,
    };
    let shown = signals
        .tasks
        .job_control
        .while_not_captured(parent, Duration::ZERO, |_| match is_here()? {
            true => show_stop(signals, child, stops, news.last_applied),
            // No parent here would see the stop, and a stopped surrogate would not pass on the signals that it is sent.
            false => Ok(Reached::NotHere),
        });
    shown.unwrap_or(Ok(Reached::NotYet))
}

fn show_stop(signals: &Signals, child: Pid, stops: bool, last_applied: u64) -> io::Result<Reached> {
    let (Some(job), Some(surrogate), Some(host)) = (
        signals.tasks.hidden.job(child),
        signals.tasks.nest.pidfd(child)?,
        signals.tasks.nest.host_pid(child)?,
    ) else {
        return Ok(Reached::Done);
    };
    let mut job = lock(&job);
    tracing::debug!(%child, stops, last_applied, ?job, "told of a child");
    let Some(is_stopped) = job_control::is_stopped(host) else {
        return Ok(Reached::NotYet);
    };
    // Ignore a report from before the last job signal from here, which has changed the state since. Also ignore the
    // report if somebody here has just stopped or continued the surrogate: that will be the next job signal.
    let is_old = job.last_sequence != 0 && last_applied != job.last_sequence;
    if is_old || job.stopped == stops || is_stopped != job.stopped {
        return Ok(Reached::Done);
    }
    job.stopped = stops;
    if stops {
        pidfd::send(surrogate, number::STOP, None)?;
        job_control::wait_until_stopped(host);
    } else {
        let info = job_control::own_sigcont(signals.tasks.peers.boot());
        pidfd::send(surrogate, number::CONT, Some(&info))?;
    }
    Ok(Reached::Done)
}

/// Ends a surrogate, in a thread of its own: only the thread that attached to a process may make ptrace(2) calls for
/// it.
fn end(signals: &Signals, child: Pid, status: ExitStatus) -> io::Result<()> {
    ptrace::as_tracer("end-surrogate", || signals.tasks.surrogates.end(child, status))?
}

/// The signals that are treated specially.
mod number {
    use rustix::process::Signal;
    pub const STOP: i32 = Signal::STOP.as_raw();
    pub const CONT: i32 = Signal::CONT.as_raw();
    pub const KILL: i32 = Signal::KILL.as_raw();
    pub const CHLD: i32 = Signal::CHILD.as_raw();
    pub const HUP: i32 = Signal::HUP.as_raw();
    /// Those of Ctrl-C, Ctrl-\ and Ctrl-Z.
    pub const OF_KEYS: [i32; 3] = [Signal::INT.as_raw(), Signal::QUIT.as_raw(), Signal::TSTP.as_raw()];
    pub const WINCH: i32 = Signal::WINCH.as_raw();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_follows_the_rule_of_kill() {
        let by = |uid, euid| Caller {
            uid,
            euid,
            privileged: false,
        };
        assert!(may_signal(by(5, 5), (5, 6)));
        assert!(may_signal(by(5, 5), (6, 5)));
        assert!(may_signal(by(7, 5), (5, 6)));
        assert!(!may_signal(by(7, 7), (5, 6)));
        assert!(may_signal(
            Caller {
                privileged: true,
                ..by(7, 7)
            },
            (5, 6)
        ));
    }
}
