//! The thread that receives every system call that the nest's filter notifies.
//!
//! Calls that make a task are let through in the order of their arrival, unless one [waits for an escort](super::first_forks).
//! Each waits until the one before has its PID ([`super::steer`]). Other calls go to the daemon, if their [`Route`]
//! says so. This thread has no filter, so no call of its own can wait for it.
//!
//! Until a call is received here, any signal interrupts its caller, and only an escort can hide that
//! ([`super::exposure`]). So this thread has real-time priority and receives a call as soon as the caller waits.
//!
//! Usually the call before has its PID by then, and the new one is let through at once. Otherwise calls are queued
//! here, and the thread checks again after short sleeps that become longer. Without real-time priority, it first yields
//! the processor several times. A new call ends a sleep. New calls are received even while others wait, because a
//! caller that makes a new call has provably left its last one.

use super::exposure::Exposure;
use super::first_forks::FirstForks;
use super::gate::Gate;
use super::outbox::Outbox;
use super::steer::{Served, Steering};
use super::users::Users;
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect;
use dunlin_sys::seccomp::{Answer, Listener, Notification, Route};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::sync::mpsc::Receiver;
use std::time::Instant;

/// SCHED_FIFO with the lowest priority. SCHED_FLAG_RESET_ON_FORK keeps children from inheriting it.
const FIFO_SCHEDULE: [i64; 4] = [1, 1, 0, 1];
/// How often the thread yields the processor before it sleeps.
const YIELDS: u32 = 30;
/// The first sleep. Each following one is twice as long.
const FIRST_NAP_NS: i64 = 20_000;
/// The longest sleep.
const LAST_NAP_NS: i64 = 1_000_000;

/// Receives calls until the listener fails. `escorted` has the daemon's answers to the requests of `exposure`.
pub fn run(
    listener: &Listener,
    steering: &Steering,
    users: &Users,
    gate: &Gate,
    (exposure, escorted): (&Exposure, &Receiver<Pid>),
    outbox: &Outbox,
) {
    // By default, the kernel may extend a sleep by 50 µs (`PR_SET_TIMERSLACK`).
    let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1));
    // A thread with real-time priority does not yield to normal ones, so yielding is useless for it.
    let yields = match inspect::set_schedule(0, FIFO_SCHEDULE) {
        Ok(()) => 0,
        Err(_) => YIELDS,
    };
    let mut waiting: VecDeque<Notification> = VecDeque::with_capacity(1024);
    let mut first_forks: FirstForks<Notification> = FirstForks::new();
    let mut looks = 0;
    let inherit = |call: &Notification| {
        if let Some(child) = steering.pending() {
            users.inherit(call.tid as i32, child);
            gate.founders.inherit(call.tid as i32, child);
            if gate.forks.note(Pid(call.tid as i32), child) {
                outbox.offer(crate::wire::Event::Forked);
            }
        }
    };
    loop {
        let patience = match (waiting.is_empty(), first_forks.deadline()) {
            (true, None) => None,
            (true, Some(deadline)) => Some(deadline.saturating_duration_since(Instant::now()).as_nanos() as i64),
            (false, _) => Some(if looks > yields { nap(looks - yields) } else { 0 }),
        };
        let received = match patience.is_none_or(|nanoseconds| has_call(listener, steering, nanoseconds)) {
            true => listener.receive(),
            false => Ok(None),
        };
        // An answer that has come before this call must not let it go on.
        waiting.extend(escorted.try_iter().filter_map(|tid| first_forks.answered(tid)));
        while let Some(call) = first_forks.overdue(Instant::now(), |call| listener.is_waiting(call.id)) {
            waiting.push_back(call);
        }
        let needs_escort =
            matches!(&received, Ok(Some(call)) if call.route() != Route::IfEscorted && exposure.look(call));
        match received {
            Ok(Some(call)) if call.route() == Route::IfEscorted && !exposure.is_in_the_way_of(&call) => {
                // If the caller was killed meanwhile, the answer fails and is not needed.
                let _ = listener.answer(call.id, Answer::Continue);
            }
            Ok(Some(call)) if gate.take(&call, listener) => {}
            Ok(Some(call)) if call.route() != Route::Steer => outbox.push_call(&call),
            Ok(Some(call)) if !gate.tags.admit_fork(call.tid as i32) => {
                steering.has_called_again(call.tid as i32);
                let _ = listener.answer(call.id, Answer::Errno(Errno::AGAIN.raw_os_error()));
            }
            Ok(Some(call)) if needs_escort => {
                steering.has_called_again(call.tid as i32);
                waiting.extend(first_forks.hold(Pid(call.tid as i32), call, Instant::now()));
            }
            Ok(Some(call)) => {
                if waiting.is_empty() && steering.serve(&call, listener) == Served::Yes {
                    inherit(&call);
                    continue;
                }
                steering.has_called_again(call.tid as i32);
                waiting.push_back(call);
            }
            Ok(None) => {}
            Err(e) => {
                super::complain(format_args!("the seccomp listener is gone: {e}"));
                return;
            }
        }
        while let Some(call) = waiting.front() {
            if steering.serve(call, listener) == Served::NotYet {
                break;
            }
            inherit(call);
            waiting.pop_front();
            looks = 0;
        }
        if !waiting.is_empty() {
            looks += 1;
            if looks <= yields {
                rustix::thread::sched_yield();
            }
        }
    }
}

fn nap(looks: u32) -> i64 {
    (FIRST_NAP_NS << (looks - 1).min(10)).min(LAST_NAP_NS)
}

/// Whether a call can be received. Waits until the timeout ends or steering is released.
fn has_call(listener: &Listener, steering: &Steering, nanoseconds: i64) -> bool {
    let mut fds = [
        PollFd::new(listener, PollFlags::IN),
        PollFd::from_borrowed_fd(steering.released(), PollFlags::IN),
    ];
    let timeout = Timespec {
        tv_sec: 0,
        tv_nsec: nanoseconds,
    };
    let _ = rustix::event::poll(&mut fds, Some(&timeout));
    if fds[1].revents().contains(PollFlags::IN) {
        steering.seen();
    }
    fds[0].revents().contains(PollFlags::IN)
}
