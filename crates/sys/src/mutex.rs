//! Ignores the poisoning of locks.
//!
//! A poisoned mutex is one that a thread held while it panicked (see [`std::sync::PoisonError`]). The daemon goes on
//! after the panic of one thread, so the others have to use the data as that thread left it.
//!
//! The locks are those of `std`, each a bare futex. Those of `parking_lot` allocate and share a global table when they
//! wait, which suits neither init's real-time threads nor a process that forks.

use std::sync::{Condvar, LockResult, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Waits for the lock and takes it.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}

/// Takes the lock when `is_early` is false, or after `within`. `changed` is notified when that may have changed.
pub fn lock_after<'a, T>(
    mutex: &'a Mutex<T>,
    changed: &Condvar,
    within: Duration,
    mut is_early: impl FnMut(&T) -> bool,
) -> MutexGuard<'a, T> {
    let waited = changed.wait_timeout_while(lock(mutex), within, |value| is_early(value));
    waited.ignore_poison().0
}

/// For the results of condition variables and read-write locks.
pub trait IgnorePoison<T> {
    /// The guard, whether or not the lock is poisoned.
    fn ignore_poison(self) -> T;
}

impl<T> IgnorePoison<T> for LockResult<T> {
    fn ignore_poison(self) -> T {
        self.unwrap_or_else(PoisonError::into_inner)
    }
}
