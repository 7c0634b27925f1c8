//! Answers system calls by which a program in the nest names a process that may be on another node: kill(2), tgkill(2),
//! rt_sigqueueinfo(2), pidfd_open(2) and their relatives.
//!
//! If the nest has a task with that PID, even a surrogate, the kernel carries the call out. If the surrogate was just
//! killed on this node, the answer is ESRCH. Otherwise the signal goes to the process's node, and the program gets the
//! result that kill(2) would have there. That may take time, so it happens in a thread of its own.
//!
//! SIGKILL goes to the process and not to its surrogate. Otherwise wait(2) would return while the process still runs.

use super::{Sent, Signals, death_signals, send};
use dunlin_nest::Response;
use dunlin_peers::timers;
use dunlin_process::labels;
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::seccomp::Answerer;
use dunlin_sys::siginfo::{self, SIGINFO_BYTES};
use dunlin_tasks::calls::{Call, Handler, fail};
use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for the report that a surrogate was killed. The nest's init looks for killed surrogates every 20
/// ms, less often if there are many.
const LOOKED_AT_WITHIN: Duration = Duration::from_millis(200);
const SIGKILL: i32 = 9;
pub(super) const SI_USER: i32 = 0;
pub(super) const SI_TKILL: i32 = -6;

/// What a call asks for.
#[derive(Debug, PartialEq, Eq)]
enum Wanted {
    /// A signal to a process, or to its first thread, which has the same number.
    Signal { pid: Pid, signal: i32, payload: Payload },
    /// Anything else. It works only with a process on this node.
    Presence,
}

#[derive(Debug, PartialEq, Eq)]
enum Payload {
    /// The sender's PID and user ID, with this `si_code`.
    Sender(i32),
    /// The `siginfo_t` at this address in the caller's memory.
    At(u64),
}

/// The handler of the calls that name a process.
pub fn handler(signals: Arc<Signals>) -> Handler {
    Handler::of(Answerer::Signals, &signals, take)
}

fn take(signals: &Arc<Signals>, call: Call) {
    if [nr::SETPGID, nr::SETSID].contains(&call.nr) {
        let signals = signals.clone();
        return call.answer_by(Response::Continue, move |call| {
            super::own_group::answer(&signals, call).unwrap_or_else(|| super::setpgid::answer(&signals, call))
        });
    }
    if call.nr == nr::PRCTL {
        let signals = signals.clone();
        return call.answer_by(Response::Continue, move |call| match call.number(0) as u32 {
            death_signals::PR_SET_PDEATHSIG => death_signals::answer(&signals, call).unwrap_or(Response::Continue),
            _ => super::orphans::answer(&signals, call),
        });
    }
    if call.nr == nr::LANDLOCK_RESTRICT_SELF {
        let signals = signals.clone();
        return call.answer_by(Response::Continue, move |call| {
            if let Err(error) = probe_scope(&signals, call) {
                tracing::debug!(tid = %call.tid(), %error, "its rules of Landlock count as confining signals");
            }
            Response::Continue
        });
    }
    // If the caller cannot be read, it was killed, and nobody needs the answer.
    let Ok(Some(target)) = call.process(0) else {
        return call.answer(Response::Continue);
    };
    if call.nr == nr::KILL && target.0 <= 0 {
        let signals = signals.clone();
        let answer = move |call: &Call| match is_confined(call) {
            true => Response::Continue,
            false => super::groups::answer(&signals, call, target).unwrap_or(Response::Continue),
        };
        return call.answer_by(Response::Continue, answer);
    }
    let wanted = wanted(call.nr, target, |index| call.number(index));
    if signals.tasks.nest.host_pid(target).is_ok_and(|found| found.is_some()) {
        let is_to_surrogate =
            signals.tasks.hidden.kind(call.tid()).is_none() && signals.tasks.hidden.is_surrogate(target);
        if is_to_surrogate && matches!(wanted, Wanted::Signal { signal: SIGKILL, .. }) {
            let signals = signals.clone();
            let kill = move |call: &Call| {
                carry_out(&signals, call, wanted).map_or(Response::Continue, |()| Response::Value(0))
            };
            return call.answer_by(Response::Continue, kill);
        }
        // A signal by a pidfd is not notified, so its opener counts as a sender.
        if is_to_surrogate
            && !matches!(wanted, Wanted::Signal { signal: 0, .. })
            && let Ok(sender) = call.sender()
        {
            signals.senders.add(sender.process, target);
        }
        return call.answer(Response::Continue);
    }
    let signals = signals.clone();
    call.answer_by(fail(Errno::AGAIN), move |call| {
        if was_killed_here(&signals, target) {
            return fail(Errno::SRCH);
        }
        carry_out(&signals, call, wanted).map_or_else(fail, |()| Response::Value(0))
    });
}

/// Init takes unknown rules of Landlock to confine signals, until it is told otherwise.
fn probe_scope(signals: &Signals, call: &Call) -> io::Result<()> {
    let nest = &signals.tasks.nest;
    match dunlin_sys::inspect::confines_signals(&call.descriptor(0)?, nest.init_pid())? {
        true => Ok(()),
        false => nest.clear_scope(call.tid()),
    }
}

/// Whether the surrogate of this process was killed here a moment ago. A program that killed it, and waited for its
/// end, must not find the process alive elsewhere. If a surrogate is registered but has no task, it was just killed or
/// is about to be made; this waits until it is known which.
fn was_killed_here(signals: &Signals, pid: Pid) -> bool {
    let is_open = || signals.tasks.hidden.is_surrogate(pid) && matches!(signals.tasks.nest.host_pid(pid), Ok(None));
    timers::wait_until(LOOKED_AT_WITHIN, Duration::from_millis(1), || !is_open());
    signals.tasks.hidden.was_killed(pid)
}

fn wanted(nr: i64, pid: Pid, number: impl Fn(usize) -> u64) -> Wanted {
    let (second, third) = (number(1) as i32, number(2) as i32);
    let signal = |signal, payload| Wanted::Signal { pid, signal, payload };
    match nr {
        nr::KILL => signal(second, Payload::Sender(SI_USER)),
        nr::TKILL => signal(second, Payload::Sender(SI_TKILL)),
        nr::RT_SIGQUEUEINFO => signal(second, Payload::At(number(2))),
        // Only the first thread of a process elsewhere can be addressed, because it has the number of the process.
        nr::TGKILL if second == pid.0 => signal(third, Payload::Sender(SI_TKILL)),
        nr::RT_TGSIGQUEUEINFO if second == pid.0 => signal(third, Payload::At(number(3))),
        _ => Wanted::Presence,
    }
}

fn carry_out(signals: &Signals, call: &Call, wanted: Wanted) -> Result<(), Errno> {
    let Wanted::Signal { pid, signal, payload } = wanted else {
        return Err(Errno::SRCH);
    };
    if !(0..=super::LAST_SIGNAL).contains(&signal) {
        return Err(Errno::INVAL);
    }
    // The caller waits in the kernel. If it does not exist any more, it was killed, and nobody reads the answer.
    let sender = call.sender().map_err(|_| Errno::SRCH)?;
    let info = match payload {
        Payload::Sender(code) => siginfo::new(signal, code, sender.process.0, sender.who.uid, 0),
        Payload::At(address) => of_caller(call, address, signal)?,
    };
    // A confined caller still learns whether the process exists.
    let is_refused = is_confined(call);
    let sent = Sent {
        signal: if is_refused { 0 } else { signal },
        info: if is_refused { None } else { Some(&info) },
        by: sender.who,
        sequence: None,
        listed: None,
    };
    send(signals, pid, sent).map_err(|failure| match failure.kind {
        FailureKind::NoProcess => Errno::SRCH,
        FailureKind::Forbidden => Errno::PERM,
        FailureKind::Invalid => Errno::INVAL,
        _ => {
            tracing::warn!(
                "a program's signal {signal} to process {pid} is lost: {}",
                failure.message
            );
            Errno::SRCH
        }
    })?;
    if is_refused { Err(Errno::PERM) } else { Ok(()) }
}

/// Whether a security module may confine the caller's signals. It would not see one that the daemon sends.
fn is_confined(call: &Call) -> bool {
    call.host()
        .map_or(true, |host| labels::is_confined(&ProcDir::process(host)))
}

fn of_caller(call: &Call, address: u64, signal: i32) -> Result<[u8; SIGINFO_BYTES], Errno> {
    let mut info = [0u8; SIGINFO_BYTES];
    call.memory(address, &mut info).map_err(|_| Errno::FAULT)?;
    info[0..4].copy_from_slice(&signal.to_ne_bytes());
    let code = siginfo::code(&info);
    // As in rt_sigqueueinfo(2): a program must not send what looks like a signal from kill(2), tgkill(2) or the kernel.
    if code >= 0 || code == SI_TKILL {
        Err(Errno::PERM)
    } else {
        Ok(info)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_of_calls_are_parsed() {
        let signal = |payload| Wanted::Signal {
            pid: Pid(130),
            signal: 10,
            payload,
        };
        let wanted = |nr, arguments: [u64; 4]| wanted(nr, Pid(arguments[0] as i32), |index| arguments[index]);
        assert_eq!(wanted(nr::KILL, [130, 10, 0, 0]), signal(Payload::Sender(SI_USER)));
        assert_eq!(wanted(nr::TKILL, [130, 10, 0, 0]), signal(Payload::Sender(SI_TKILL)));
        assert_eq!(wanted(nr::TGKILL, [130, 130, 10, 0]), signal(Payload::Sender(SI_TKILL)));
        assert_eq!(wanted(nr::TGKILL, [130, 131, 10, 0]), Wanted::Presence);
        assert_eq!(wanted(nr::RT_SIGQUEUEINFO, [130, 10, 77, 0]), signal(Payload::At(77)));
        assert_eq!(wanted(nr::PIDFD_OPEN, [130, 0, 0, 0]), Wanted::Presence);
    }
}
