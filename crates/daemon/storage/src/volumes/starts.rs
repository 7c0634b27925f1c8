//! Keeps the start of a program and the freeze of its volume apart. A program that is starting is no user yet that a move could find.

use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::{lock, lock_after};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

#[derive(Default)]
pub(super) struct Starts {
    gates: Mutex<BTreeMap<VolumeId, Gate>>,
    changed: Condvar,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Gate {
    /// So many programs are starting.
    Passed(usize),
    /// The volume is about to leave.
    Closed,
}

/// The volumes of a program that is starting. They stay on their nodes until this is dropped.
pub struct Starting {
    starts: Arc<Starts>,
    /// The volumes.
    pub ids: BTreeSet<VolumeId>,
}

impl Starts {
    /// Returns whether no program is starting. None does until [`Starts::admit`].
    pub fn close(&self, id: VolumeId) -> bool {
        *lock(&self.gates).entry(id).or_insert(Gate::Closed) == Gate::Closed
    }

    pub fn admit(&self, id: VolumeId) {
        lock(&self.gates).retain(|other, gate| (*other, *gate) != (id, Gate::Closed));
        self.changed.notify_all();
    }

    /// `None` if one of the volumes is still leaving after that time.
    pub fn pass(self: &Arc<Self>, ids: BTreeSet<VolumeId>, within: Duration) -> Option<Starting> {
        let is_closed = |gates: &BTreeMap<VolumeId, Gate>| ids.iter().any(|id| gates.get(id) == Some(&Gate::Closed));
        let mut gates = lock_after(&self.gates, &self.changed, within, is_closed);
        if is_closed(&gates) {
            return None;
        }
        for id in &ids {
            if let Gate::Passed(count) = gates.entry(*id).or_insert(Gate::Passed(0)) {
                *count += 1;
            }
        }
        let starts = self.clone();
        Some(Starting { starts, ids })
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        lock(&self.starts.gates).retain(|id, gate| match gate {
            Gate::Passed(count) if self.ids.contains(id) => {
                *count -= 1;
                *count > 0
            }
            Gate::Passed(_) | Gate::Closed => true,
        });
    }
}
