//! The changes of the register that nodes ask the voters for. Repeating one does no harm.

use crate::mirrors::{MirrorVote, end_term, seize};
use dunlin_proto::ids::{RunId, Slot};
use dunlin_proto::members::{ClusterNode, Members};
use dunlin_proto::networks::{Links, PublishedPort};
use dunlin_proto::projects::Project;
use dunlin_proto::reboots::Reboots;
use dunlin_proto::register::{Bearer, Instance, Pull, Register, Service, SleepingRun};
use dunlin_proto::volumes::{Volume, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::Path;

/// How many services a user other than root may have.
pub const MAX_SERVICES_OF_USER: usize = 32;
/// The size limit of all services together. Each vote stores and sends all of them. Users other than root get half.
pub const MAX_SERVICE_BYTES: usize = 4 << 20;
/// How many volumes a user other than root may have.
pub const MAX_VOLUMES_OF_USER: usize = 16;
/// How many there may be in all. Each node has a mount and threads for each. Users other than root get half.
pub const MAX_VOLUMES: usize = 1024;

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
    /// The same for one that runs on that node. So it starts there again, even if a power cut leaves no record of its end.
    Settle(Instance, Slot),
    /// The service with this instance starts this way from now on.
    Relaunch(Instance, String),
    /// A new volume at this path.
    AddVolume(String, Volume),
    /// The owner or the next one ends this epoch of a volume. The owner stays if the next one is no member any more.
    PassVolume(VolumeId, u64, Slot),
    /// The asker becomes the owner of a plain volume, if its owner in this epoch is dead. It has the files in a checkpoint.
    SeizeVolume(VolumeId, u64),
    /// A volume ends, unless this epoch is over.
    ReleaseVolume(VolumeId, u64),
    /// This epoch of a maker's IPC objects ends. That node is their next custodian, if the asker may decide that.
    PassObjects(Slot, u64, Slot),
    /// A run gets this name.
    Name(String, Bearer),
    /// These runs are over, and their names are free.
    Unname(BTreeSet<RunId>),
    /// Instances are over, as was found under the table with this number. Each has this successor, or none.
    ReplaceAll(u64, Vec<(Instance, Option<Service>)>),
    /// The private network with this name is that of this container, and has these ports in place of any other network.
    Connect(String, String, Vec<PublishedPort>, Links),
    /// The compose project with this name is this one, or is forgotten.
    Project(String, Option<Project>),
    /// The image with this full name was pulled, unless the register knows of a later pull.
    Pulled(String, Pull),
    /// A vote on a mirror in this term.
    Mirror(VolumeId, u64, MirrorVote),
    /// The record of the reboots with this stamp gets this successor.
    Reboots(crate::reboots::Stamp, Option<Box<Reboots>>),
    /// These are all runs that sleep on the node's disk.
    Sleeping(Vec<SleepingRun>),
}

/// Why a name, a service or a volume is not added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Objection {
    /// Another run or service has the name.
    NameTaken,
    /// The user has [`MAX_SERVICES_OF_USER`].
    TooMany,
    /// The services would exceed [`MAX_SERVICE_BYTES`].
    TooLarge,
    /// Another volume is at the path, above it or below it.
    Overlap,
    /// There would be more than [`MAX_VOLUMES_OF_USER`] or [`MAX_VOLUMES`].
    TooManyVolumes,
    /// No private address is free, or too many ports are published.
    TooManyNetworks,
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
                None if register.names.contains_key(name) => return Err(Objection::NameTaken),
                None => {
                    check_room(register, new)?;
                    register.services.insert(name.clone(), new.clone());
                }
            },
            Amendment::Name(name, new) => {
                if services.contains_key(name) || register.names.get(name).is_some_and(|old| old != new) {
                    return Err(Objection::NameTaken);
                }
                if crate::names::has_room(register, new.uid) {
                    register.names.insert(name.clone(), *new);
                }
            }
            Amendment::Unname(runs) => register.names.retain(|_, it| !runs.contains(&it.run())),
            Amendment::Remove(number) => services.retain(|_, it| it.instance.service != *number),
            Amendment::Files(instance, node) => {
                let same = services.values_mut().filter(|it| it.instance == *instance);
                same.for_each(|it| it.files = *node);
            }
            Amendment::Settle(instance, node) => {
                let same = services.values_mut().filter(|it| it.instance == *instance);
                same.for_each(|it| (it.node, it.files) = (*node, *node));
            }
            // Under a later table, a node may have returned, and have started the instance.
            Amendment::ReplaceAll(seen, _) if *seen != table.number => {}
            Amendment::ReplaceAll(_, all) => {
                for (old, new) in all {
                    crate::services::replace(register, *old, new.as_ref());
                }
            }
            Amendment::Relaunch(instance, launch) => {
                let mut all = register.services.values_mut();
                if let Some(service) = all.find(|service| service.instance.service == instance.service) {
                    service.launch.clone_from(launch);
                }
            }
            Amendment::AddVolume(path, new) => add_volume(register, path, new)?,
            Amendment::PassVolume(id, epoch, to) => {
                let is_it = |it: &&mut Volume| (it.id, it.epoch) == (*id, *epoch) && [it.owner, *to].contains(&from);
                if let Some(volume) = register.volumes.values_mut().find(is_it) {
                    volume.epoch += 1;
                    volume.mirror.iter_mut().for_each(end_term);
                    volume.owner = if table.all().any(|member| member.slot == *to) {
                        *to
                    } else {
                        volume.owner
                    };
                }
            }
            Amendment::SeizeVolume(id, epoch) => crate::volumes::seize(register, (*id, *epoch), (from, table)),
            Amendment::Mirror(id, term, vote) => {
                let same = register.volumes.values_mut().filter(|volume| volume.id == *id);
                same.for_each(|volume| vote.apply((from, table), *term, volume));
            }
            Amendment::Reboots(seen, next) => crate::reboots::replace(&mut register.reboots, *seen, next.as_deref()),
            Amendment::ReleaseVolume(id, epoch) => register.volumes.retain(|_, it| (it.id, it.epoch) != (*id, *epoch)),
            Amendment::PassObjects(maker, epoch, to) => {
                if register.custodian(*maker).epoch == *epoch {
                    let next = crate::custody::successor(table, *maker, from, *to);
                    register.custodians.retain(|(of, _)| of != maker);
                    register.custodians.push((*maker, next));
                }
            }
            Amendment::Sleeping(runs) => crate::sleep::enter(register, from, runs),
            Amendment::Pulled(name, pull) => crate::images::note_pull(register, name, pull),
            Amendment::Connect(name, container, ports, links) => {
                let connected = crate::networks::connect(register, name, container, ports, links);
                connected.ok_or(Objection::TooManyNetworks)?;
            }
            Amendment::Project(name, None) => drop(register.projects.remove(name)),
            Amendment::Project(name, Some(project)) => set_project(register, name, project)?,
        }
        crate::networks::tidy(register);
        Ok(())
    }
}

/// The first of these paths that is at, above or below `path`.
pub fn overlapping<'a>(mut others: impl Iterator<Item = &'a String>, path: &str) -> Option<&'a String> {
    others.find(|other| Path::new(other).starts_with(path) || Path::new(path).starts_with(other))
}

/// Each service gets its address now, because a server may look up the names of the others when it starts.
fn set_project(register: &mut Register, name: &str, project: &Project) -> Result<(), Objection> {
    let others = register.projects.iter().filter(|(other, _)| *other != name);
    let taken = BTreeSet::from_iter(others.flat_map(|(_, other)| other.services.values().map(|one| &one.program)));
    if project
        .services
        .values()
        .any(|service| taken.contains(&service.program))
    {
        return Err(Objection::NameTaken);
    }
    // A refusal must leave the register as it is, because other amendments share the vote.
    let mut networks = register.networks.clone();
    for service in project.services.values().filter(|service| !service.links.is_empty()) {
        crate::networks::reserve(&mut networks, &service.program, &service.links).ok_or(Objection::TooManyNetworks)?;
    }
    register.networks = networks;
    register.projects.insert(name.into(), project.clone());
    Ok(())
}

fn add_volume(register: &mut Register, path: &str, new: &Volume) -> Result<(), Objection> {
    let all = &mut register.volumes;
    if all.values().any(|it| it.id == new.id) {
        return Ok(());
    }
    if overlapping(all.keys(), path).is_some() {
        return Err(Objection::Overlap);
    }
    let of_user = all.values().filter(|it| it.uid == new.uid).count();
    if all.len() >= MAX_VOLUMES || new.uid != 0 && (all.len() >= MAX_VOLUMES / 2 || of_user >= MAX_VOLUMES_OF_USER) {
        return Err(Objection::TooManyVolumes);
    }
    all.insert(path.into(), new.clone());
    Ok(())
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
    if let Some(reboots) = &mut register.reboots {
        crate::reboots::tidy(reboots, |slot| find(slot).is_some());
    }
    for volume in register
        .volumes
        .values_mut()
        .filter(|volume| find(&volume.owner).is_none())
    {
        if let Some(heir) = volume.mirror.and_then(|mirror| mirror.standby) {
            seize(volume, heir);
        }
    }
    register.volumes.retain(|_, it| find(&it.owner).is_some());
    register.off.retain(|slot| find(slot).is_some_and(|node| node.is_away));
    register
        .services
        .retain(|_, it| it.is_portable || find(&it.files).is_some());
    crate::sleep::tidy(register, |slot| find(&slot).is_some());
    crate::networks::tidy(register);
}
