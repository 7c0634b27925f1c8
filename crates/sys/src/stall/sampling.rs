//! Tells whether a thread is stalled.

use crate::mutex::lock;
use crate::nr;
use crate::procfs::{ProcDir, parse_schedstat};
use crate::threads::Monitor;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

/// In these calls a thread waits on purpose: for another thread, a peer, a child or a timer.
const INTENDED_WAITS: [i64; 12] = [
    nr::FUTEX,
    nr::POLL,
    nr::PPOLL,
    nr::EPOLL_PWAIT,
    nr::CLOCK_NANOSLEEP,
    nr::RESTART_SYSCALL,
    nr::WAIT4,
    nr::WAITID,
    nr::RECVFROM,
    nr::RECVMSG,
    nr::SENDTO,
    nr::SENDMSG,
];

impl Monitor {
    /// The part of the thread's `age` in which it has not waited for a CPU.
    pub fn own_share_of(&self, age: Duration) -> Duration {
        let tid = self.tid.load(SeqCst);
        // It has not run yet.
        if tid == 0 {
            return Duration::ZERO;
        }
        let thread = ProcDir::thread(std::process::id() as i32, tid);
        let is_runnable = thread.status().is_ok_and(|status| status.state == 'R');
        match thread.bytes("schedstat").ok().and_then(|text| parse_schedstat(&text)) {
            // The kernel adds a wait only when it is over.
            Some((ran_ns, _)) if is_runnable && ran_ns > 0 => Duration::from_nanos(ran_ns),
            Some((_, waited_ns)) => age.saturating_sub(Duration::from_nanos(waited_ns)),
            None => age,
        }
    }

    /// For how long the calls of this method have found the thread in one sleep, other than an intended wait.
    pub fn stalled_for(&self) -> Duration {
        let thread = ProcDir::thread(std::process::id() as i32, self.tid.load(SeqCst));
        let call = thread.call().filter(|(number, _)| !INTENDED_WAITS.contains(number));
        let now = call.and_then(|_| thread.text("schedstat").ok());
        let mut sleep = lock(&self.sleep);
        if sleep.as_ref().map(|(before, _)| before) != now.as_ref() {
            *sleep = now.map(|now| (now, Instant::now()));
        }
        sleep.as_ref().map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }
}
