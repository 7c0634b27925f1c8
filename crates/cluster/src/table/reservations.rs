//! The ids of this slot that processes on other nodes have, and that must not be given out meanwhile.

use super::Table;
use dunlin_proto::ids::Pid;
use std::collections::BTreeSet;

/// The ids that the allotment must reserve or release after a change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use = "ids that are not reserved are given out a second time"]
pub struct Reservations {
    /// Reserve these before the ids become free in the nest.
    pub reserve: Vec<Pid>,
    /// The processes that had these ids have ended, or are back.
    pub release: Vec<Pid>,
}

impl Reservations {
    /// Appends changes that come after these.
    pub(crate) fn add(&mut self, more: Reservations) {
        for id in more.reserve {
            match self.release.iter().position(|r| *r == id) {
                Some(at) => drop(self.release.swap_remove(at)),
                None => self.reserve.push(id),
            }
        }
        for id in more.release {
            match self.reserve.iter().position(|r| *r == id) {
                Some(at) => drop(self.reserve.swap_remove(at)),
                None => self.release.push(id),
            }
        }
    }
}

impl Table {
    pub(super) fn reserved_by(&self, pid: Pid) -> BTreeSet<Pid> {
        match self.entries.get(&pid) {
            // An heir gives out no ids of a dead slot, so it need not reserve them.
            Some(entry) if entry.reserved => {
                let held = entry.held.iter().copied();
                held.filter(|id| !self.is_foreign(*id)).collect()
            }
            Some(_) | None => BTreeSet::new(),
        }
    }

    /// Updates `references` after the entry of `pid` changed. `before` are the ids that it reserved until then.
    pub(super) fn account(&mut self, before: BTreeSet<Pid>, pid: Pid) -> Reservations {
        let after = self.reserved_by(pid);
        let mut changes = Reservations::default();
        for id in after.difference(&before) {
            let references = self.references.entry(*id).or_insert(0);
            *references += 1;
            if *references == 1 {
                changes.reserve.push(*id);
            }
        }
        for id in before.difference(&after) {
            let references = self.references.entry(*id).or_insert(1);
            *references -= 1;
            if *references == 0 {
                self.references.remove(id);
                changes.release.push(*id);
            }
        }
        changes
    }
}
