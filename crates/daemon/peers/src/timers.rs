//! Threads, periodic work, and waits that poll.
//!
//! A timer is a thread that works for a part of the daemon. It does not keep the part alive, and ends with it.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// Runs `work` on a thread that nobody joins.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    dunlin_sys::threads::spawn(name, work).map(drop)
}

/// Calls `step` after `delay`, and again after each pause that it returns.
pub fn repeat<T: Send + Sync + 'static>(
    name: &str,
    part: &Arc<T>,
    delay: Duration,
    mut step: impl FnMut(&Arc<T>) -> Option<Duration> + Send + 'static,
) -> io::Result<()> {
    let part = Arc::downgrade(part);
    spawn(name, move || {
        thread::sleep(delay);
        while let Some(pause) = part.upgrade().and_then(|part| step(&part)) {
            thread::sleep(pause);
        }
    })
}

/// Calls `step` now, and again after each `pause`.
pub fn every<T: Send + Sync + 'static>(
    name: &str,
    part: &Arc<T>,
    pause: Duration,
    step: impl Fn(&Arc<T>) + Send + 'static,
) -> io::Result<()> {
    repeat(name, part, Duration::ZERO, move |part| {
        step(part);
        Some(pause)
    })
}

/// Pauses that double up to `longest`, without end.
pub fn backoff(first: Duration, longest: Duration) -> impl Iterator<Item = Duration> {
    std::iter::successors(Some(first), move |pause| Some(longest.min(*pause * 2)))
}

/// Blocks until `holds` is true, at most for `within`. Returns whether it is.
pub fn wait_until(within: Duration, pause: Duration, holds: impl FnMut() -> bool) -> bool {
    retry(within, pause, holds, |holds| !holds)
}

/// Repeats `attempt` while its result `is_early`, at most for `within`. Returns the last result.
pub fn retry<T>(within: Duration, pause: Duration, mut attempt: impl FnMut() -> T, is_early: impl Fn(&T) -> bool) -> T {
    let deadline = Instant::now() + within;
    loop {
        let result = attempt();
        if !is_early(&result) || Instant::now() >= deadline {
            return result;
        }
        thread::sleep(pause);
    }
}
