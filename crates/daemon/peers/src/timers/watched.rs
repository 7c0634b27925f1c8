//! A mutex whose changes arm timers and end waits.

use super::queue::Handle;
use dunlin_sys::mutex::{IgnorePoison, lock};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// A value behind a lock. The guard announces each mutable access, so no writer can forget to.
///
/// A test of the value runs under the lock. It must be quick, take no lock, and not depend on interior mutability.
#[derive(Default)]
pub struct Watched<T>(Arc<Shared<T>>);

#[derive(Default)]
struct Shared<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
}

#[derive(Default)]
struct State<T> {
    value: T,
    /// The timers whose conditions do not hold, by their keys.
    timers: BTreeMap<u64, (Handle, Duration, Test<T>)>,
    /// How many threads wait. Each notification is a system call.
    waiters: usize,
}

type Test<T> = Arc<dyn Fn(&T) -> bool + Send + Sync>;

/// A statement about a [`Watched`] value. A timer may have one for each value.
pub struct Condition(Box<dyn Fn(Handle, Duration) + Send>);

impl Condition {
    /// Arms a timer now if this holds, and otherwise when it does.
    pub(super) fn arm(&self, timer: Handle, pause: Duration) {
        self.0(timer, pause);
    }
}

impl<T> Watched<T> {
    /// A value that nobody watches yet.
    pub fn new(value: T) -> Watched<T> {
        let (timers, waiters, changed) = (BTreeMap::new(), 0, Condvar::new());
        let state = Mutex::new(State { value, timers, waiters });
        Watched(Arc::new(Shared { state, changed }))
    }

    /// Waits for the lock and takes it.
    pub fn lock(&self) -> Guard<'_, T> {
        Guard {
            state: lock(&self.0.state),
            changed: &self.0.changed,
            is_changed: false,
        }
    }

    /// Blocks until `holds` is true, at most for `within`. Returns whether it is.
    pub fn wait_until(&self, within: Duration, holds: impl Fn(&T) -> bool) -> bool {
        let mut state = lock(&self.0.state);
        state.waiters += 1;
        let waited = self.0.changed.wait_timeout_while(state, within, |it| !holds(&it.value));
        let (mut state, end) = waited.ignore_poison();
        state.waiters -= 1;
        !end.timed_out()
    }

    /// The condition that `holds` is true.
    pub fn when(&self, holds: impl Fn(&T) -> bool + Send + Sync + 'static) -> Condition
    where
        T: Send + 'static,
    {
        let (shared, holds): (_, Test<T>) = (Arc::downgrade(&self.0), Arc::new(holds));
        Condition(Box::new(move |timer, pause| {
            let Some(shared) = shared.upgrade() else { return };
            let mut state = lock(&shared.state);
            match holds(&state.value) {
                true => timer.run_within(pause),
                false => drop(state.timers.insert(timer.key, (timer, pause, holds.clone()))),
            }
        }))
    }
}

impl<K: Send + 'static, V: Send + 'static> Watched<BTreeMap<K, V>> {
    /// The condition that the map is not empty.
    pub fn when_any(&self) -> Condition {
        self.when(|map| !map.is_empty())
    }
}

impl<T> fmt::Debug for Watched<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watched").finish_non_exhaustive()
    }
}

/// The lock of a [`Watched`] value.
pub struct Guard<'a, T> {
    state: MutexGuard<'a, State<T>>,
    changed: &'a Condvar,
    is_changed: bool,
}

impl<T> Deref for Guard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.state.value
    }
}

impl<T> DerefMut for Guard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.is_changed = true;
        &mut self.state.value
    }
}

impl<T> Drop for Guard<'_, T> {
    fn drop(&mut self) {
        if !self.is_changed {
            return;
        }
        let State { value, timers, waiters } = &mut *self.state;
        timers.retain(|_, (timer, pause, holds)| {
            let is_due = holds(value);
            if is_due {
                timer.run_within(*pause);
            }
            !is_due
        });
        if *waiters > 0 {
            self.changed.notify_all();
        }
    }
}
