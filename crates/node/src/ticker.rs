//! Periodic work, and waits that poll.
//!
//! A ticker is a thread that works for a part of the daemon. It does not keep the part alive, and ends with it.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// Calls `step` after `delay`, and again after each pause that it returns.
pub fn repeat<T: Send + Sync + 'static>(
    name: &str,
    part: &Arc<T>,
    delay: Duration,
    mut step: impl FnMut(&Arc<T>) -> Option<Duration> + Send + 'static,
) -> io::Result<()> {
    let part = Arc::downgrade(part);
    let tick = move || {
        thread::sleep(delay);
        while let Some(pause) = part.upgrade().and_then(|part| step(&part)) {
            thread::sleep(pause);
        }
    };
    thread::Builder::new().name(name.into()).spawn(tick).map(drop)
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
pub fn wait_until(within: Duration, pause: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + within;
    while !holds() {
        if Instant::now() >= deadline {
            return false;
        }
        thread::sleep(pause);
    }
    true
}
