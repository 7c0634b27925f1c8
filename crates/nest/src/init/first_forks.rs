//! Holds a fork back until its thread has an [escort](super::exposure).
//!
//! The SIGCHLD of the new child could otherwise end the thread's next fork. No handled signal ends a call that is held.

use dunlin_proto::ids::Pid;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// How long a fork waits for the daemon.
const PATIENCE: Duration = Duration::from_millis(200);

/// The calls that wait, oldest first.
#[derive(Debug)]
pub struct FirstForks<Call> {
    held: VecDeque<(Pid, Instant, Call)>,
    /// Whether the daemon has let a fork wait in vain. Then none waits until it answers again.
    is_silent: bool,
}

impl<Call> FirstForks<Call> {
    /// Holds nothing yet.
    pub fn new() -> Self {
        FirstForks {
            held: VecDeque::new(),
            is_silent: false,
        }
    }

    /// Returns the call if it is to go on at once.
    pub fn hold(&mut self, tid: Pid, call: Call, now: Instant) -> Option<Call> {
        if self.is_silent {
            return Some(call);
        }
        self.held.push_back((tid, now + PATIENCE, call));
        None
    }

    /// The daemon has answered the request for a thread. Returns its call.
    pub fn answered(&mut self, tid: Pid) -> Option<Call> {
        self.is_silent = false;
        let at = self.held.iter().position(|(other, ..)| *other == tid)?;
        self.held.remove(at).map(|(.., call)| call)
    }

    /// When the next call has waited long enough.
    pub fn deadline(&self) -> Option<Instant> {
        self.held.front().map(|(_, deadline, _)| *deadline)
    }

    /// Returns a call that has waited long enough. The daemon owes no answer for a thread that has ended.
    pub fn overdue(&mut self, now: Instant, is_waiting: impl Fn(&Call) -> bool) -> Option<Call> {
        self.deadline().filter(|deadline| *deadline <= now)?;
        let (.., call) = self.held.pop_front()?;
        self.is_silent |= is_waiting(&call);
        Some(call)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fork_waits_for_the_answer_about_its_own_thread() {
        let (mut forks, now) = (FirstForks::new(), Instant::now());
        assert_eq!(forks.hold(Pid(5), 'a', now).or(forks.hold(Pid(6), 'b', now)), None);
        assert_eq!([7, 6, 6].map(|tid| forks.answered(Pid(tid))), [None, Some('b'), None]);
        assert_eq!(forks.overdue(now + PATIENCE / 2, |_| true), None);
        assert_eq!(forks.answered(Pid(5)), Some('a'));
        assert_eq!(forks.deadline(), None);
    }

    #[test]
    fn a_silent_daemon_delays_one_fork_until_it_answers_again() {
        let (mut forks, now) = (FirstForks::new(), Instant::now());
        for (call, is_waiting) in [('a', false), ('b', true)] {
            assert_eq!(forks.hold(Pid(5), call, now), None);
            assert_eq!(forks.overdue(now + PATIENCE, |_| is_waiting), Some(call));
        }
        assert_eq!(forks.hold(Pid(6), 'c', now), Some('c'));
        assert_eq!(forks.answered(Pid(6)), None);
        assert_eq!(forks.hold(Pid(7), 'd', now), None);
    }
}
