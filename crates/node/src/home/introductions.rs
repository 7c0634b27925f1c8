//! Which nodes know the nest of this one. [`crate::heirs`] introduces it to them.

use crate::peers::Peers;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// The nodes that know the nest of this one.
#[derive(Debug, Default)]
pub struct Introductions {
    known_by: Mutex<BTreeSet<Slot>>,
    /// Whether the nest is introduced at all. It is not where a test has movers without daemons.
    has_begun: AtomicBool,
    /// When other nodes last introduced a nest in place of an earlier one.
    reboots: Mutex<BTreeMap<Slot, Instant>>,
}

impl Introductions {
    /// From now on, only the nodes that are added know the nest.
    pub(crate) fn begin(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
    }

    pub(crate) fn note_reboot(&self, node: Slot) {
        lock(&self.reboots).insert(node, Instant::now());
    }

    pub(crate) fn rebooted_since(&self, since: Instant) -> Vec<Slot> {
        let all = lock(&self.reboots);
        all.iter()
            .filter(|(_, at)| **at >= since)
            .map(|(node, _)| *node)
            .collect()
    }

    pub(crate) fn add(&self, node: Slot) {
        lock(&self.known_by).insert(node);
    }

    pub(crate) fn retain(&self, still_knows: impl Fn(&Slot) -> bool) {
        lock(&self.known_by).retain(still_knows);
    }

    /// The other nodes that do not know this nest.
    pub(crate) fn strangers(&self, peers: &Peers) -> Vec<Slot> {
        let known_by = lock(&self.known_by);
        let others = peers.others().into_iter();
        others.filter(|node| !known_by.contains(node)).collect()
    }

    /// Whether another node knows the nest of this one. Until then, it may take a process that comes here for one that the
    /// old nest had.
    pub(crate) fn is_known_by(&self, node: Slot) -> bool {
        !self.has_begun.load(Ordering::Relaxed) || lock(&self.known_by).contains(&node)
    }
}
