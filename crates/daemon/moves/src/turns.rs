//! A lock for each key, such as a user or a job, with a limit on the time that a caller waits for it.

use dunlin_peers::timers;
use dunlin_sys::mutex::lock;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The keys for which work is going on.
pub(crate) struct Turns<K>(Mutex<BTreeSet<K>>);

/// While it lives, nobody else gets a turn for its key.
pub(crate) struct KeyTurn<'a, K: Ord> {
    all: &'a Turns<K>,
    key: K,
}

impl<K: Ord + Copy> Turns<K> {
    pub(crate) fn new() -> Turns<K> {
        Turns(Mutex::default())
    }

    /// `None` if the turn before lasts for longer than `patience`.
    pub(crate) fn take(&self, key: K, patience: Duration) -> Option<KeyTurn<'_, K>> {
        let is_taken = timers::wait_until(patience, LOOK_EVERY, || lock(&self.0).insert(key));
        is_taken.then(|| KeyTurn { all: self, key })
    }
}

impl<K: Ord> Drop for KeyTurn<'_, K> {
    fn drop(&mut self) {
        lock(&self.all.0).remove(&self.key);
    }
}
