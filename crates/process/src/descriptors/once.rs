//! Keeps what was read of a description for the other processes that share it.

use crate::descriptors::{DescriptionKind, Look};
use std::collections::{BTreeMap, HashMap};
use std::mem::{Discriminant, discriminant};

/// The findings of one round, by the keys of the descriptions.
#[derive(Default)]
pub struct ReadOnce {
    captured: HashMap<u64, DescriptionKind>,
    /// The state of the plan, and that of the freeze.
    recaptured: HashMap<u64, (DescriptionKind, DescriptionKind)>,
    checked: BTreeMap<u64, Discriminant<DescriptionKind>>,
    /// The numbers of the descriptions that were lent to the file service.
    pub(super) openings: HashMap<u64, u64>,
}

impl ReadOnce {
    /// The state of a socket that another process has shown.
    pub fn captured(&self, key: u64) -> Option<&DescriptionKind> {
        self.captured.get(&key)
    }

    /// Keeps the state of a socket. The key of any other description is not certain while its processes run.
    pub fn add_captured(&mut self, key: u64, look: &Look<'_>, state: &DescriptionKind) {
        if look.glimpse.names_one() && is_same_for_all(look, state) {
            self.captured.insert(key, state.clone());
        }
    }

    pub(super) fn recaptured(&self, key: u64, look: &Look<'_>, before: &DescriptionKind) -> Option<&DescriptionKind> {
        let (then, now) = self.recaptured.get(&key)?;
        (then == before && is_same_for_all(look, now)).then_some(now)
    }

    pub(super) fn add_recaptured(
        &mut self,
        key: u64,
        look: &Look<'_>,
        before: &DescriptionKind,
        now: &DescriptionKind,
    ) {
        if is_same_for_all(look, now) {
            self.recaptured.insert(key, (before.clone(), now.clone()));
        }
    }

    /// Whether nobody has asked yet if a process that stays shares this description.
    pub fn is_first_check(&mut self, key: u64, state: &DescriptionKind) -> bool {
        self.checked.insert(key, discriminant(state)) != Some(discriminant(state))
    }
}

/// Whether there are other processes, and each that has the description would find this state.
fn is_same_for_all(look: &Look<'_>, state: &DescriptionKind) -> bool {
    // A socket is compared with the network namespace of each process.
    let has_one_network = || look.around.own_networks().is_empty();
    look.around.moving.len() > 1
        && !look.is_in_flight()
        && match state {
            DescriptionKind::Pipe(_) => true,
            DescriptionKind::Socket(_) => has_one_network(),
            // A name may be relative to the working directory. Each process lists the descriptions in flight to it.
            DescriptionKind::Unix(it) => {
                it.name.is_none() && it.queue.iter().all(|it| it.descriptors.is_empty()) && has_one_network()
            }
            // Record locks belong to a process. A description of a view has its opening at once, and fdinfo lacks its locks.
            DescriptionKind::Served(it) => it.opening.is_none() && look.glimpse.info.locks.is_empty(),
            _ => false,
        }
}
