//! Finds the threads whose notified calls a signal is likely to interrupt, and asks the daemon for an escort of each.
//!
//! A signal that comes before init has received a call ends that call. A handler without SA_RESTART then makes it fail
//! with EINTR, which fork(2) or mmap(2) never do outside a nest. An escort has the kernel start the call again
//! (docs/design/nest.md).
//!
//! The kernel does not show SA_RESTART. So a thread counts as *exposed* if it makes a call while it would handle a
//! signal of the kind that comes often and at any time.

use super::outbox::Outbox;
use crate::wire::{ESCORT_LASTS, Event};
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::seccomp::{self, Notification};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const SIGCHLD: u64 = 1 << 16;
/// SIGCHLD; the timers' SIGALRM, SIGVTALRM and SIGPROF; SIGIO; and the real-time signals but the two of libc.
const FREQUENT: u64 = SIGCHLD | 1 << 13 | 1 << 25 | 1 << 26 | 1 << 28 | u64::MAX << 33;
/// How long after a request the daemon may still have the escort.
const ESCORTED_AT_MOST: Duration = Duration::from_secs(5);
/// The most entries of each table.
const MAX_ENTRIES: usize = 4096;

/// What init knows of exposed threads.
#[derive(Debug)]
pub struct Exposure {
    outbox: Arc<Outbox>,
    /// When a thread was last looked at, by its TID and the address of its call. Its signal mask depends on that place.
    looked: Mutex<HashMap<(u32, u64), Instant>>,
    requested: Mutex<Requested>,
}

/// The threads that may have an escort. A full table refuses nobody, or one user's threads would keep escorts from all others.
#[derive(Debug, Default)]
struct Requested {
    /// When an escort was last requested for a thread.
    at: HashMap<i32, Instant>,
    /// When the table last forgot requests that were still in force. Any thread may have an escort for a while after that.
    overflowed_at: Option<Instant>,
}

impl Requested {
    fn note(&mut self, tid: i32, now: Instant) {
        if self.at.len() >= MAX_ENTRIES {
            self.at.retain(|_, at| now - *at < ESCORTED_AT_MOST);
        }
        if self.at.len() >= MAX_ENTRIES {
            self.at.clear();
            self.overflowed_at = Some(now);
        }
        self.at.insert(tid, now);
    }

    fn may_have_escort(&self, tid: i32, now: Instant) -> bool {
        let at = self.at.get(&tid).copied().or(self.overflowed_at);
        at.is_some_and(|at| now - at < ESCORTED_AT_MOST)
    }
}

impl Exposure {
    /// Knows no thread yet.
    pub fn new(outbox: Arc<Outbox>) -> Exposure {
        Exposure {
            outbox,
            looked: Mutex::default(),
            requested: Mutex::default(),
        }
    }

    /// Requests an escort for the caller if it is exposed. Call this before the call is answered.
    ///
    /// Returns whether it has done so for a caller that would handle SIGCHLD.
    pub fn look(&self, call: &Notification) -> bool {
        let (now, tid) = (Instant::now(), call.tid as i32);
        {
            let mut looked = lock(&self.looked);
            let place = (call.tid, call.ip);
            if looked.get(&place).is_some_and(|at| now - *at < ESCORT_LASTS / 2) {
                return false;
            }
            if looked.len() >= MAX_ENTRIES {
                looked.clear();
            }
            looked.insert(place, now);
        }
        let Some(status) = ProcDir::process(tid).status().ok().filter(is_exposed) else {
            return false;
        };
        let mut requested = lock(&self.requested);
        if !self.outbox.offer(Event::Exposed(Pid(tid))) {
            return false;
        }
        requested.note(tid, now);
        status.caught & !status.blocked & SIGCHLD != 0
    }

    /// Whether a ptrace(2) call wants to attach to a thread that may have an escort.
    ///
    /// This holds for every caller in an inner PID namespace. Only the daemon finds a thread by its inner PID.
    pub fn is_in_the_way_of(&self, call: &Notification) -> bool {
        self.may_have_escort(seccomp::tracee_of(call.args).unwrap_or(call.tid as i32))
            || ProcDir::process(call.tid as i32)
                .status()
                .is_ok_and(|it| it.ns_pids.len() > 1)
    }

    /// Asks the daemon to end the escort of a thread. Its next call gets a new one. Returns `false` if it has none.
    pub fn ask_for_way(&self, tid: i32) -> bool {
        let is_asked = self.may_have_escort(tid) && self.outbox.offer(Event::GiveWay(Pid(tid)));
        if is_asked {
            lock(&self.looked).retain(|(other, _), _| *other != tid as u32);
        }
        is_asked
    }

    fn may_have_escort(&self, tid: i32) -> bool {
        lock(&self.requested).may_have_escort(tid, Instant::now())
    }
}

fn is_exposed(status: &Status) -> bool {
    status.caught & !status.blocked & FREQUENT != 0 && status.tracer == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_overlooks_no_escort() {
        let (mut requested, now) = (Requested::default(), Instant::now());
        let last = MAX_ENTRIES as i32;
        (0..last).for_each(|tid| requested.note(tid, now));
        assert!(!requested.may_have_escort(last, now));
        requested.note(last, now);
        assert!(requested.at.len() <= MAX_ENTRIES);
        assert!((0..=last).all(|tid| requested.may_have_escort(tid, now)));
        assert!((0..=last).all(|tid| !requested.may_have_escort(tid, now + ESCORTED_AT_MOST)));
    }

    #[test]
    fn only_a_thread_that_would_handle_a_frequent_signal_is_exposed() {
        let exposed = |caught: &[i32], blocked: &[i32]| {
            let mask = |signals: &[i32]| signals.iter().map(|signal| 1u64 << (signal - 1)).sum();
            is_exposed(&Status {
                caught: mask(caught),
                blocked: mask(blocked),
                ..Status::default()
            })
        };
        for signal in [14, 17, 26, 27, 29, 34, 64] {
            assert!(exposed(&[signal], &[]), "{signal}");
            assert!(!exposed(&[signal], &[signal]), "{signal}");
        }
        assert!(!exposed(&[1, 2, 7, 11, 15, 28, 32, 33], &[]));
    }
}
