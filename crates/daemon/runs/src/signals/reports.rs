//! Passes on what happens to surrogates and to the children of surrogates.
//!
//! - A surrogate is signalled, stopped or killed: its process, on another node, gets the same.
//! - A child here ends, stops or continues, and its parent here is a surrogate: the parent's node is told. There the
//!   child's own surrogate does the same, so that the kernel reports it to the parent.
//!
//! When this daemon stops or continues a surrogate to show what its process does, that is not passed back. Any other
//! stop or continuation becomes a job signal with a sequence number (see [`dunlin_tasks::surrogates::job_control`]).

use crate::locator::Place;
use crate::signals::{ChildChanged, Sent, Signals, groups, job_control, newcomers, number};
use dunlin_nest::NestEvent;
use dunlin_nest::tasks::task;
use dunlin_peers::Reached;
use dunlin_proto::control::{ExitStatus, FailureKind};
use dunlin_proto::ids::{LAST_OWN_PID, Pid, Slot};
use dunlin_proto::peer::{Caller, Change};
use dunlin_sys::mutex::lock;
use dunlin_sys::siginfo::{self, SigInfo};
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::sync::Arc;

/// The `si_code` of signals that the kernel itself sends.
const SI_KERNEL: i32 = 0x80;

/// The result of acting on a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acted {
    /// The report is dealt with.
    Done,
    /// A process in the report is being moved. Act on the report again later.
    NotYet,
}

/// Acts on one report. This may wait for other nodes.
pub fn act(signals: &Arc<Signals>, event: &NestEvent) -> Acted {
    match *event {
        NestEvent::SurrogateSignal { pid, ref siginfo } => signal(signals, pid, siginfo),
        NestEvent::SurrogateStopped { pid } => stopped(signals, pid),
        // The SIGCONT that continued it is also reported, as a signal.
        NestEvent::SurrogateContinued { .. } => {}
        NestEvent::SurrogateGone { pid } => gone(signals, pid),
        NestEvent::SurrogateChild { parent, ref siginfo } => {
            if child(signals, parent, siginfo) == Acted::NotYet {
                return Acted::NotYet;
            }
            if let Some((child, _)) = ended_child(siginfo) {
                signals.tasks.child_ends.forget(child);
            }
        }
        NestEvent::Reaped { .. }
        | NestEvent::Notification { .. }
        | NestEvent::Told(_)
        | NestEvent::Exposed(_)
        | NestEvent::GiveWay(_)
        | NestEvent::Forked
        | NestEvent::Lease { .. }
        | NestEvent::InitGone => {}
    }
    Acted::Done
}

/// The child whose end a report tells, if it tells one.
pub fn ended_child(info: &SigInfo) -> Option<(Pid, ExitStatus)> {
    match change(siginfo::code(info), siginfo::status(info))? {
        Change::Ended(status) => Some((Pid(siginfo::pid(info)), status)),
        Change::Stopped | Change::Continued => None,
    }
}

/// Gives up a report about a child. The parent's node asks for its relatives by itself, so an end is remembered for it.
pub fn give_up(signals: &Signals, info: &SigInfo, why: impl std::fmt::Display) {
    tracing::warn!(
        "the parent of process {} is not told of it now: {why}",
        siginfo::pid(info)
    );
    if let Some((child, status)) = ended_child(info).filter(|(child, _)| signals.tasks.child_ends.has(*child)) {
        signals.tasks.exits.record(child, status, siginfo::uid(info));
        signals.tasks.child_ends.forget(child);
    }
}

fn signal(signals: &Arc<Signals>, pid: Pid, info: &SigInfo) {
    let (signal, code, sender) = (siginfo::signal(info), siginfo::code(info), siginfo::pid(info));
    // What the kernel tells a parent about its children has a report of its own.
    if signal == number::CHLD && code > 0 {
        return;
    }
    // The sender 0 is outside the nest: this daemon makes the surrogate look for a keeper that has ended.
    if signal == number::CHLD && sender == 0 {
        return;
    }
    // The session's real terminal is on the node of its leader. If that is another node, the signal comes from the
    // terminal that replaces it here. Changes and hang-ups of that one mean nothing to the process.
    let of_terminal = code == SI_KERNEL && [number::HUP, number::CONT, number::WINCH].contains(&signal);
    if of_terminal && is_led_elsewhere(signals, pid) {
        return;
    }
    if of_terminal && !groups::follows_terminal(signals, pid) {
        return;
    }
    // SIGTTIN and SIGTTOU concern only the node of the process that has caused them.
    let is_sentry = pid.0 <= LAST_OWN_PID && of_terminal;
    if signal != number::CONT || is_sentry {
        // Only the leader of a session gets a SIGHUP of the kernel without its group.
        let is_to_group =
            code == SI_KERNEL && (is_sentry || signal == number::HUP || number::OF_KEYS.contains(&signal));
        let Some(Some((receivers, listed))) = is_to_group.then(|| groups::receivers_of_terminal(signals, pid, signal))
        else {
            return pass_on(signals, pid, signal, Some(info), None);
        };
        for pid in receivers {
            let sent = Sent {
                info: Some(info),
                listed: Some(&listed),
                ..Sent::bare(signal, Caller::SYSTEM)
            };
            send_or_log(signals, pid, sent);
        }
        return;
    }
    if info[..32] == job_control::own_sigcont(signals.tasks.peers.boot())[..32] {
        return;
    }
    let sequence = match signals.tasks.hidden.job(pid) {
        Some(job) => {
            let mut job = lock(&job);
            job.stopped = false;
            job.last_sequence = job_control::next_sequence();
            job.last_sequence
        }
        // The task stands for no process any more: the process itself has arrived, or nobody here needs the surrogate.
        None => job_control::next_sequence(),
    };
    pass_on(signals, pid, signal, Some(info), Some(sequence));
}

/// Whether the terminal of its session is not the one that it has here: the leader is on another node, or the process
/// is the first one of a run with a terminal.
fn is_led_elsewhere(signals: &Signals, pid: Pid) -> bool {
    let host = signals.tasks.nest.host_pid(pid).ok().flatten();
    let session = host.and_then(task).map(|task| task.session);
    let is_run = || signals.runs.of(pid).is_some_and(|run| run.has_terminal());
    session.is_some_and(|leader| signals.tasks.hidden.kind(leader).is_some()) || is_run()
}

/// Passes on that a surrogate was seen stopped. If it was continued since, there will be a report of that.
fn stopped(signals: &Arc<Signals>, pid: Pid) {
    let (Some(job), Ok(Some(host))) = (signals.tasks.hidden.job(pid), signals.tasks.nest.host_pid(pid)) else {
        return;
    };
    let sequence = {
        let mut job = lock(&job);
        if job.stopped || job_control::is_stopped(host) != Some(true) {
            return;
        }
        job.stopped = true;
        job.last_sequence = job_control::next_sequence();
        job.last_sequence
    };
    pass_on(signals, pid, number::STOP, None, Some(sequence));
}

fn pass_on(signals: &Arc<Signals>, pid: Pid, signal: i32, info: Option<&SigInfo>, sequence: Option<u64>) {
    let sent = Sent {
        signal,
        info,
        by: Caller::SYSTEM,
        sequence,
        listed: None,
    };
    send_or_log(signals, pid, sent);
}

fn send_or_log(signals: &Signals, pid: Pid, sent: Sent<'_>) {
    // A sentry has no process.
    if pid.0 <= LAST_OWN_PID {
        return;
    }
    let Sent { signal, sequence, .. } = sent;
    tracing::debug!(%pid, signal, ?sequence, "passing on what a surrogate was sent");
    match newcomers::send_to_member(signals, pid, sent) {
        Ok(()) => {}
        Err(failure) if failure.kind == FailureKind::NoProcess => {}
        Err(failure) => tracing::warn!("signal {signal} to process {pid} is lost: {}", failure.message),
    }
}

/// Kills the process of a surrogate that was killed by SIGKILL. A surrogate cannot catch that signal and report it.
fn gone(signals: &Arc<Signals>, pid: Pid) {
    // If a later task has this PID by now and lives, the entry describes that one.
    if signals.tasks.hidden.is_surrogate(pid) && !lives(signals, pid) {
        // Programs here must find it dead from now on, although its process is still dying elsewhere (see `notified`).
        signals.tasks.hidden.set_killed(pid);
        pass_on(signals, pid, number::KILL, None, None);
    }
}

fn child(signals: &Arc<Signals>, parent: Pid, info: &SigInfo) -> Acted {
    let (code, child, status) = (siginfo::code(info), Pid(siginfo::pid(info)), siginfo::status(info));
    let Some(change) = change(code, status) else {
        tracing::warn!("process {child}: its parent is told {code}, which is not known here");
        return Acted::Done;
    };
    if let Some(kind) = signals.tasks.hidden.kind(child) {
        // The child is a surrogate that follows its process: the process's node tells the parent. Or the task is left
        // over from a move, or prepared for one. If a task with this PID lives, the entry may describe that later task.
        match (change, kind) {
            (Change::Ended(_), HiddenKind::Leaving | HiddenKind::Keeper) => {
                signals.tasks.hidden.remove_ended(child);
                return Acted::Done;
            }
            // The parent has arrived before this report, and got a new surrogate of the child.
            (Change::Ended(_), HiddenKind::Relative) if lives(signals, child) => match signals.locator.find(child) {
                // What has ended was only left over from the child's move.
                Ok(Place::At(slot)) if slot != signals.tasks.peers.own() => return Acted::Done,
                // The child itself has ended here.
                Ok(_) => {}
                Err(_) => return Acted::NotYet,
            },
            (Change::Ended(_) | Change::Stopped | Change::Continued, _) => return Acted::Done,
        }
    } else if matches!(change, Change::Ended(_)) && has_outlived(signals, child) {
        return Acted::Done;
    }
    // The home of the child learns of its end from whoever watches the child.
    let slot = match signals.locator.locate(parent) {
        Ok(Place::At(slot)) => slot,
        Ok(Place::Here(_)) => {
            if let Change::Ended(status) = change {
                end_late(signals, child, status);
            }
            return Acted::Done;
        }
        Ok(Place::Ended { .. } | Place::Nowhere) => return Acted::Done,
        Err(failure) => {
            give_up(signals, info, failure.message);
            return Acted::Done;
        }
    };
    let last_applied = match current_state(signals, child, change, slot) {
        State::Unchanged { last_applied } => last_applied,
        State::Changed => return Acted::Done,
        State::Unknown => return Acted::NotYet,
    };
    let request = ChildChanged {
        parent,
        child,
        change,
        last_applied,
    };
    tracing::debug!(?request, ?slot, "telling of a child");
    match signals.tasks.peers.ask(slot, &request) {
        // If the parent is being moved, it is told after its arrival.
        Ok(Reached::NotYet | Reached::NotHere) => return Acted::NotYet,
        Ok(Reached::Done) => {}
        Err(e) => give_up(signals, info, e),
    }
    Acted::Done
}

/// Whether a process lives, although a task with its PID has ended here. That task was left over from its move, or was a
/// blank that has died with an earlier daemon.
fn has_outlived(signals: &Signals, pid: Pid) -> bool {
    match signals.locator.find(pid) {
        Ok(Place::At(slot)) => slot != signals.tasks.peers.own(),
        Ok(Place::Here(_)) => signals.locator.has_arrived(pid) && lives(signals, pid),
        Ok(Place::Ended { .. } | Place::Nowhere) | Err(_) => false,
    }
}

/// Whether a task with this PID exists and has not ended.
fn lives(signals: &Signals, pid: Pid) -> bool {
    let host = signals.tasks.nest.host_pid(pid).ok().flatten();
    host.is_some_and(job_control::lives)
}

/// Ends the surrogate of a child that had already ended here when the surrogate was made. The kernel then tells the
/// parent.
fn end_late(signals: &Arc<Signals>, child: Pid, status: ExitStatus) {
    let is_surrogate = matches!(signals.tasks.hidden.kind(child), Some(HiddenKind::Relative));
    if is_surrogate
        && signals.tasks.nest.host_pid(child).is_ok_and(|host| host.is_some())
        && let Err(e) = crate::signals::end(signals, child, status)
    {
        tracing::warn!("what stands for process {child} does not end: {e}");
    }
}

/// The state of a child at the time when its parent is to be told of a change.
enum State {
    /// The child is still as the change made it. `last_applied` is the last job signal from the parent's node that it
    /// has applied.
    Unchanged { last_applied: u64 },
    /// The child has changed again, and a report of that will follow.
    Changed,
    /// The child is traced, which hides whether it is stopped. Either the trace ends, or the child moves and its new
    /// node tells the parent.
    Unknown,
}

/// Reads the state of a child while nobody can signal it.
fn current_state(signals: &Arc<Signals>, child: Pid, change: Change, slot: Slot) -> State {
    let host = signals.tasks.nest.host_pid(child).ok().flatten();
    signals.tasks.job_control.inspect(child, |last_applied| {
        let last_applied = last_applied.get(&slot).copied().unwrap_or(0);
        let stops = match change {
            Change::Ended(_) => return State::Unchanged { last_applied },
            Change::Stopped => true,
            Change::Continued => false,
        };
        match host.and_then(job_control::is_stopped) {
            Some(stopped) if stopped == stops => State::Unchanged { last_applied },
            Some(_) => State::Changed,
            None if lives(signals, child) => State::Unknown,
            None => State::Changed,
        }
    })
}

/// Decodes the `si_code` and `si_status` of a SIGCHLD (see sigaction(2)).
fn change(code: i32, status: i32) -> Option<Change> {
    const EXITED: i32 = 1;
    const KILLED: i32 = 2;
    const DUMPED: i32 = 3;
    const TRAPPED: i32 = 4;
    const STOPPED: i32 = 5;
    const CONTINUED: i32 = 6;
    let killed = |core| Some(Change::Ended(ExitStatus::Signal { signal: status, core }));
    match code {
        EXITED => Some(Change::Ended(ExitStatus::Code(status))),
        KILLED => killed(false),
        DUMPED => killed(true),
        STOPPED | TRAPPED => Some(Change::Stopped),
        CONTINUED => Some(Change::Continued),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sigchld_is_decoded() {
        assert_eq!(change(1, 7), Some(Change::Ended(ExitStatus::Code(7))));
        assert_eq!(
            change(3, 11),
            Some(Change::Ended(ExitStatus::Signal { signal: 11, core: true }))
        );
        assert_eq!(change(5, 19), Some(Change::Stopped));
        assert_eq!(change(6, 18), Some(Change::Continued));
        assert_eq!(change(9, 0), None);
    }
}
