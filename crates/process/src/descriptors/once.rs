//! Keeps what was read of a description for the other processes that share it.

use crate::descriptors::glimpse::Glimpse;
use crate::descriptors::{DescriptionKind, Look};
use dunlin_proto::ids::Pid;
use dunlin_sys::holders::FuseHandle;
use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};

/// The findings of one round, by the keys of the descriptions.
#[derive(Default)]
pub struct ReadOnce {
    captured: HashMap<u64, DescriptionKind>,
    /// The state of the plan, and that of the freeze.
    recaptured: HashMap<u64, (DescriptionKind, DescriptionKind)>,
    /// Keys are consecutive numbers.
    checked: Vec<Option<Discriminant<DescriptionKind>>>,
    /// A plain description of each file of a view, by device and node.
    served: HashMap<(u64, u64), (Glimpse, DescriptionKind)>,
    /// The numbers of the descriptions that were lent to the file service.
    pub(super) openings: HashMap<u64, u64>,
    /// The process that brings the callers of each unix listener, by its inode.
    pub(super) listeners: HashMap<u64, Pid>,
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

    /// The state of another description of the same file in a view. Only locks, other users of the offset and the opening
    /// can differ, and the freeze reads those for each description.
    pub fn served(&self, handle: FuseHandle, look: &Look<'_>) -> Option<&DescriptionKind> {
        let (file, own) = ((handle.device, handle.node), look.glimpse);
        let (seen, state) = self.served.get(&file)?;
        let is_alike = (&seen.link, &seen.steady, seen.info.flags) == (&own.link, &own.steady, own.info.flags);
        (is_alike && own.info.locks.is_empty() && look.around.opener(file, false).is_none()).then_some(state)
    }

    /// Keeps such a state. A plan must know if another node shares an offset, which only a volume rules out.
    pub fn add_served(&mut self, handle: FuseHandle, look: &Look<'_>, state: &DescriptionKind, is_frozen: bool) {
        if let DescriptionKind::Served(it) = state
            && (it.file.served, it.shared_at) == (Some(handle.node), None)
            && (is_frozen || it.file.volume.is_some())
        {
            self.served
                .insert((handle.device, handle.node), (look.glimpse.clone(), state.clone()));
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
        self.checked.resize(self.checked.len().max(key as usize + 1), None);
        self.checked[key as usize].replace(discriminant(state)) != Some(discriminant(state))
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
