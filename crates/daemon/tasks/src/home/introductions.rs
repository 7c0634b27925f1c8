//! Which nodes know the nest of this one. `moves::failover` introduces it to them.

use dunlin_peers::Peers;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Instant;

/// The nodes that know the nest of this one.
#[derive(Default)]
pub struct Introductions {
    known_by: Mutex<BTreeSet<Slot>>,
    /// Whether the nest is introduced at all. It is not where a test has movers without daemons.
    has_begun: AtomicBool,
    /// When other nodes last introduced a nest in place of an earlier one.
    reboots: Mutex<BTreeMap<Slot, Instant>>,
    /// Hears of each node whose nest is gone.
    on_loss: OnceLock<Box<dyn Fn(Slot) + Send + Sync>>,
}

impl Introductions {
    /// Sets who hears of [`Introductions::note_loss`].
    pub fn watch_losses(&self, watcher: impl Fn(Slot) + Send + Sync + 'static) {
        assert!(self.on_loss.set(Box::new(watcher)).is_ok(), "it is set once");
    }

    /// The nest that a node has introduced is gone.
    pub fn note_loss(&self, node: Slot) {
        if let Some(watcher) = self.on_loss.get() {
            watcher(node);
        }
    }

    /// From now on, only the nodes that are added know the nest.
    pub fn begin(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
    }

    /// Notes that a node has a new nest.
    pub fn note_reboot(&self, node: Slot) {
        lock(&self.reboots).insert(node, Instant::now());
    }

    /// The nodes whose reboot was noted since then.
    pub fn rebooted_since(&self, since: Instant) -> Vec<Slot> {
        let all = lock(&self.reboots);
        all.iter()
            .filter(|(_, at)| **at >= since)
            .map(|(node, _)| *node)
            .collect()
    }

    /// Notes that a node knows this nest.
    pub fn add(&self, node: Slot) {
        lock(&self.known_by).insert(node);
    }

    /// Forgets the nodes that do not know it any more.
    pub fn retain(&self, still_knows: impl Fn(&Slot) -> bool) {
        lock(&self.known_by).retain(still_knows);
    }

    /// The other nodes that do not know this nest.
    pub fn strangers(&self, peers: &Peers) -> Vec<Slot> {
        let known_by = lock(&self.known_by);
        let others = peers.others().into_iter();
        others.filter(|node| !known_by.contains(node)).collect()
    }

    /// Whether another node knows the nest of this one. Until then, it may take a process that comes here for one that the
    /// old nest had.
    pub fn is_known_by(&self, node: Slot) -> bool {
        !self.has_begun.load(Ordering::Relaxed) || lock(&self.known_by).contains(&node)
    }
}
