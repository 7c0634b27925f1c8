//! Tells whether a thread is stalled.

use crate::mutex::lock;
use crate::nr;
use crate::procfs::ProcDir;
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
