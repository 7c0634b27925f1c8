//! The changes of the register that nodes ask the voters for. Repeating one does no harm.

use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, Members};
use dunlin_proto::register::{Instance, Register, Service};
use serde::{Deserialize, Serialize};

/// How many services a user other than root may have.
pub const MAX_SERVICES_OF_USER: usize = 32;
/// The size limit of all services together. Each vote stores and sends all of them. Users other than root get half.
pub const MAX_SERVICE_BYTES: usize = 4 << 20;

/// A change that one node asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Amendment {
    /// The node takes no programs in, or does so again.
    Drained(bool),
    /// The node has no programs any more, and shuts down. The others need not wait for its silence.
    Retire,
    /// A new service.
    Add(String, Service),
    /// The service with this number ends for good.
    Remove(u64),
    /// An instance has got the files of another node.
    Files(Instance, Slot),
    /// An instance is over, as was found under the table with this number. It has this successor, or none.
    Replace(Instance, u64, Option<Service>),
}

/// Why an [`Amendment::Add`] is not made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Objection {
    /// Another service has the name.
    NameTaken,
    /// The user has [`MAX_SERVICES_OF_USER`].
    TooMany,
    /// The services would exceed [`MAX_SERVICE_BYTES`].
    TooLarge,
}

impl Amendment {
    /// Changes `register` and `members`, which are copies of those of `table`. `from` has asked.
    pub fn apply(
        &self,
        (from, table): (Slot, &Members),
        members: &mut [ClusterNode],
        register: &mut Register,
    ) -> Result<(), Objection> {
        let services = &mut register.services;
        match self {
            Amendment::Drained(true) => drop(register.drained.insert(from)),
            Amendment::Drained(false) => drop(register.drained.remove(&from)),
            // Otherwise no vote would call it dead either. Or all nodes shut down, and any majority must be able to return.
            Amendment::Retire => {
                let takes_programs = |it: &ClusterNode| it.slot != from && crate::services::is_open(table, it.slot);
                if table.leased_since != 0 && table.nodes.iter().any(takes_programs) {
                    members
                        .iter_mut()
                        .filter(|it| it.slot == from)
                        .for_each(|it| it.is_away = true);
                    register.off.insert(from);
                }
            }
            Amendment::Add(name, new) => match services.get(name) {
                Some(old) if old.instance.service == new.instance.service => {}
                Some(_) => return Err(Objection::NameTaken),
                None => {
                    check_room(register, new)?;
                    register.services.insert(name.clone(), new.clone());
                }
            },
            Amendment::Remove(number) => services.retain(|_, it| it.instance.service != *number),
            Amendment::Files(instance, node) => {
                let same = services.values_mut().filter(|it| it.instance == *instance);
                same.for_each(|it| it.files = *node);
            }
            // Under a later table, a node may have returned, and have started the instance.
            Amendment::Replace(_, seen, _) if *seen != table.number => {}
            Amendment::Replace(old, _, None) => services.retain(|_, it| it.instance != *old),
            Amendment::Replace(old, _, Some(new)) => {
                let same = services.values_mut().filter(|it| it.instance == *old);
                same.for_each(|it| it.clone_from(new));
            }
        }
        Ok(())
    }
}

fn check_room(register: &Register, new: &Service) -> Result<(), Objection> {
    let all = || register.services.values();
    let limit = MAX_SERVICE_BYTES / if new.uid == 0 { 1 } else { 2 };
    if new.uid != 0 && all().filter(|it| it.uid == new.uid).count() >= MAX_SERVICES_OF_USER {
        return Err(Objection::TooMany);
    }
    let bytes: usize = all().chain([new]).map(|it| it.launch.len()).sum();
    (bytes <= limit).then_some(()).ok_or(Objection::TooLarge)
}

/// Forgets what holds no more for these members. A later node may get the slot of one that has left.
pub(crate) fn tidy(register: &mut Register, nodes: &[ClusterNode]) {
    let find = |slot: &Slot| nodes.iter().find(|node| node.slot == *slot);
    register.drained.retain(|slot| find(slot).is_some());
    register.off.retain(|slot| find(slot).is_some_and(|node| node.is_away));
    register
        .services
        .retain(|_, it| it.is_portable || find(&it.files).is_some());
}
