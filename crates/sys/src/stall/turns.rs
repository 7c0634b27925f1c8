//! A lock whose holder is passed when it stalls.

use super::{SAMPLES, StallError};
use crate::mutex::{IgnorePoison, lock};
use crate::threads::Monitor;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// A holder is stalled if one of its system calls has slept for so long.
const PATIENCE: Duration = Duration::from_secs(3);

/// Lets threads work one at a time, except beside those that are stalled. Two turns never have the same key.
pub struct Turns<K> {
    holders: Mutex<Vec<(K, Arc<Monitor>)>>,
    released: Condvar,
}

/// A turn, which lasts until it is dropped.
pub struct Turn<'a, K: PartialEq>(&'a Turns<K>, K);

impl<K: Copy + PartialEq> Turns<K> {
    /// Nobody has a turn yet.
    pub const fn new() -> Self {
        Turns {
            holders: Mutex::new(Vec::new()),
            released: Condvar::new(),
        }
    }

    /// Waits for a turn. Fails if a stalled thread has this key.
    pub fn take(&self, key: K) -> Result<Turn<'_, K>, StallError> {
        let mut holders = lock(&self.holders);
        while !are_stalled(&holders) {
            holders = self
                .released
                .wait_timeout(holders, PATIENCE / SAMPLES)
                .ignore_poison()
                .0;
        }
        self.enter(&mut holders, key).ok_or(StallError::Refused)
    }

    /// Takes a turn if that needs no wait.
    pub fn try_take(&self, key: K) -> Option<Turn<'_, K>> {
        let mut holders = lock(&self.holders);
        are_stalled(&holders).then(|| self.enter(&mut holders, key))?
    }

    fn enter(&self, holders: &mut Vec<(K, Arc<Monitor>)>, key: K) -> Option<Turn<'_, K>> {
        holders.iter().all(|(held, _)| *held != key).then(|| {
            holders.push((key, Monitor::own()));
            Turn(self, key)
        })
    }
}

fn are_stalled<K>(holders: &[(K, Arc<Monitor>)]) -> bool {
    holders.iter().all(|(_, monitor)| monitor.stalled_for() >= PATIENCE)
}

impl<K: Copy + PartialEq> Default for Turns<K> {
    fn default() -> Self {
        Turns::new()
    }
}

impl<K: PartialEq> Drop for Turn<'_, K> {
    fn drop(&mut self) {
        lock(&self.0.holders).retain(|(held, _)| *held != self.1);
        self.0.released.notify_all();
    }
}
