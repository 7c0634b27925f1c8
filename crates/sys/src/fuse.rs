//! A fuse for tests: this process kills itself, as by `kill -9`, before a chosen step.
//!
//! A test then looks at what is left behind. A step is anything that may change the world outside this process: a
//! ptrace request, a message to init or to a peer. Before the fuse is [lit](light), a step costs one load. After it has
//! burnt down, no thread gets past a step.

use rustix::process::{Signal, getpid, kill_process};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

const NEVER: u64 = u64::MAX;
static LEFT: AtomicU64 = AtomicU64::new(NEVER);

/// Lights the fuse: the process makes `steps` more steps and is killed before the next one.
pub fn light(steps: u64) {
    LEFT.store(steps.min(NEVER - 1), Ordering::Relaxed);
}

thread_local! {
    static IS_EXEMPT: Cell<bool> = const { Cell::new(false) };
}

/// Stops counting the steps of the calling thread. That is for a thread whose steps come at random times.
pub(crate) fn exempt_this_thread() {
    IS_EXEMPT.set(true);
}

/// To be called before each step.
pub fn step() {
    if LEFT.load(Ordering::Relaxed) != NEVER && !IS_EXEMPT.get() {
        burn();
    }
}

#[cold]
fn burn() {
    let before = LEFT.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
        Some(left.saturating_sub(1))
    });
    while before == Ok(0) {
        // If the kernel refuses to kill, try again: the step must not be made.
        let _ = kill_process(getpid(), Signal::KILL);
    }
}
