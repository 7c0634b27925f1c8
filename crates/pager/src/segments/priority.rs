//! Gives the thread that serves segments real-time priority while it has little to do.
//!
//! An ordinary thread may wait for milliseconds behind a program that computes, and another node waits with it. A real-time
//! thread that is always busy would starve the node, and any user can cause page faults. So the priority has a budget.

use dunlin_cluster::segment::Now;
use dunlin_sys::inspect::{self, thread_time};
use std::time::Duration;

/// The thread's processor time is read this often.
const PERIOD: Duration = Duration::from_millis(20);
/// A thread with the priority may use one of this many parts of a processor.
const PARTS: u32 = 4;
/// SCHED_FIFO with the lowest priority, and SCHED_OTHER. Both have SCHED_FLAG_RESET_ON_FORK.
const REAL_TIME: [i64; 4] = [1, 1, 0, 1];
const ORDINARY: [i64; 4] = [0, 1, 0, 0];

/// The priority of the calling thread.
pub(super) struct Priority {
    since: Now,
    used_before: Duration,
    is_raised: bool,
}

impl Priority {
    pub(super) fn new(now: Now) -> Priority {
        inspect::be_prompt();
        Priority {
            since: now,
            used_before: thread_time(),
            is_raised: false,
        }
    }

    /// Call this after each piece of work.
    pub(super) fn update(&mut self, now: Now) {
        if now >= self.since + PERIOD {
            let used = thread_time();
            self.set((used - self.used_before) * PARTS < now - self.since);
            (self.since, self.used_before) = (now, used);
        }
    }

    fn set(&mut self, is_raised: bool) {
        // The kernel may refuse real-time priority, for instance in a control group without such time.
        if std::mem::replace(&mut self.is_raised, is_raised) != is_raised
            && inspect::set_schedule(0, if is_raised { REAL_TIME } else { ORDINARY }).is_ok()
            && !is_raised
        {
            inspect::be_prompt();
        }
    }
}

impl Drop for Priority {
    fn drop(&mut self) {
        self.set(false);
    }
}
