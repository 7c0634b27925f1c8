//! Events that wake timers.

use super::queue::Handle;
use dunlin_sys::mutex::lock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// An event. After each firing, each of its timers begins a step. One step may stand for many firings.
#[derive(Debug, Default)]
pub struct Trigger(Mutex<Vec<Weak<Waker>>>);

pub(super) struct Waker {
    handle: Handle,
    /// Keeps frequent events from the lock of the queue.
    is_woken: AtomicBool,
}

impl Trigger {
    /// Wakes the timers. The caller may hold any lock.
    pub fn fire(&self) {
        lock(&self.0).retain(|waker| waker.upgrade().inspect(|waker| waker.wake()).is_some());
    }
}

impl Waker {
    pub(super) fn new(handle: Handle, triggers: &[&Trigger]) -> Arc<Waker> {
        let is_woken = AtomicBool::new(false);
        let waker = Arc::new(Waker { handle, is_woken });
        triggers.iter().for_each(|it| lock(&it.0).push(Arc::downgrade(&waker)));
        waker
    }

    fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::AcqRel) {
            self.handle.run_after(Duration::ZERO);
        }
    }

    /// Call it before a step, which then sees what happened before the firings so far.
    pub(super) fn reset(&self) {
        self.is_woken.swap(false, Ordering::AcqRel);
    }
}
