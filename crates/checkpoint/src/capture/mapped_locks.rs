//! Finds the locks that mappings keep, and whose descriptors are closed or stay behind. Linux gives no access to the description
//! of a mapping.

use dunlin_process::image::MappedLock;
use dunlin_process::memory::space::link_of;
use dunlin_process::obstacle;
use dunlin_process::space::Space;
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::description_locks::served::{self, LOCKED_HANDLES, LOCKED_NODES};
use dunlin_sys::holders::{self, LockedMapping, TableEntry};
use dunlin_sys::procfs::fdinfo::{Lock, LockKind, LockedFile, parse_held};
use dunlin_sys::procfs::maps::{Mapping, VmFlags};
use dunlin_sys::procfs::{self, ProcDir};
use rustix::fs::{FlockOperation, Mode, OFlags, flock, open};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, fcntl_getlk};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Returns the locks that the copy can take again, and adds an obstacle for the first that it cannot. The plan calls this.
/// The freeze calls it again if the process has such locks, or has closed or mapped a file since.
pub(super) fn look(
    (pid, host): (Pid, i32),
    (space, listing): (&Space, &[(Mapping, VmFlags)]),
    around: &Surroundings<'_>,
    obstacles: &mut Vec<Obstacle>,
) -> io::Result<Vec<MappedLock>> {
    let locked = holders::locked_mappings(host);
    let mut portable = Vec::new();
    for (mapping, description) in unshown(locked.as_deref().unwrap_or_default(), listing, around) {
        let Some(is_exclusive) = portable_mode(host, mapping, space, around) else {
            obstacles.push(refused(pid, mapping));
            return Ok(Vec::new());
        };
        portable.push(MappedLock {
            start: mapping.start,
            description,
            is_exclusive,
        });
    }
    // The BPF program gives up on a file with very many locks. Those files are searched in /proc.
    let is_uncertain = |mapping: &Mapping| {
        let is_of_mapping = |it: &LockedMapping| !it.is_certain && it.start == mapping.start;
        locked.as_ref().is_none_or(|all| all.iter().any(is_of_mapping))
    };
    let found = search(host, files_of(listing, is_uncertain), around)?;
    let found = found.or_else(|| find_in_views(host, listing, around));
    obstacles.extend(found.map(|mapping| refused(pid, mapping)));
    Ok(portable)
}

/// The locked mappings whose descriptions are in no descriptor table of the move, each with the tag of its description.
fn unshown<'a>(
    locked: &[LockedMapping],
    listing: &'a [(Mapping, VmFlags)],
    around: &Surroundings<'_>,
) -> Vec<(&'a Mapping, u32)> {
    let shown = LazyCell::new(|| {
        let entries = tables_of(&around.moving);
        BTreeSet::from_iter(entries.map(|entry| entry.description_tag()))
    });
    let is_unshown = |locked: &&LockedMapping| locked.is_certain && !shown.contains(&locked.description);
    let listed = |locked: &LockedMapping| {
        let place = listing.binary_search_by_key(&locked.start, |(mapping, _)| mapping.start);
        Some((&listing[place.ok()?].0, locked.description))
    };
    locked.iter().filter(is_unshown).filter_map(listed).collect()
}

/// Whether the lock of a mapping is exclusive. `None` if the copy cannot take it again.
///
/// Without a descriptor, the original cannot share its lock. So the copy must get another file, or come after its end.
fn portable_mode(host: i32, mapping: &Mapping, space: &Space, around: &Surroundings<'_>) -> Option<bool> {
    let file = &space.files[space.mapping_at(mapping.start)?.kind.file()? as usize];
    let is_shared = file.served.is_some() || file.handle.is_some() && !around.end_first();
    if is_shared || !file.is_regular() {
        return None;
    }
    let link = link_of(&ProcDir::process(host), mapping);
    // A process that stays and has the file open may have the locked description, or wait for the lock.
    if !around.openers(holders::identify(&link)?).is_empty() {
        return None;
    }
    let probe = open(
        &link,
        OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )
    .ok()?;
    // Nothing tells which record locks are the mapping's. Without any, its lock is one of flock(2).
    let record = fcntl_getlk(&probe, &Flock::from(FlockType::WriteLock)).ok()?;
    if record.is_some() {
        return None;
    }
    match flock(&probe, FlockOperation::NonBlockingLockShared) {
        // A child that this daemon forks meanwhile would keep the lock beyond the close.
        Ok(()) => flock(&probe, FlockOperation::Unlock).ok().map(|()| false),
        Err(Errno::WOULDBLOCK) => Some(true),
        Err(_) => None,
    }
}

/// The descriptors of these processes. The kernel lists them, so no copy is taken.
fn tables_of(hosts: &[i32]) -> impl Iterator<Item = TableEntry> + use<> {
    Vec::from_iter(hosts.iter().copied().filter_map(holders::table))
        .into_iter()
        .flatten()
}

/// The same for views and volumes, whose locks only the file service knows.
fn find_in_views<'a>(host: i32, listing: &'a [(Mapping, VmFlags)], around: &Surroundings<'_>) -> Option<&'a Mapping> {
    let root = around
        .files
        .file_root()
        .filter(|it| it.view().is_some() || it.has_volumes())?;
    let (mut locked_nodes, mapped) = (BTreeMap::new(), LazyCell::new(|| holders::mapped_descriptions(host)));
    files_of(listing, |_| true).find(|mapping| {
        let file = (rustix::fs::makedev(mapping.device.0, mapping.device.1), mapping.inode);
        if !root.is_view(file.0) && root.volume_of(file.0, &mapping.name).is_none() {
            return false;
        }
        let link = link_of(&ProcDir::process(host), mapping);
        let of_view = locked_nodes
            .entry(file.0)
            .or_insert_with(|| served::numbers(&link, LOCKED_NODES));
        if of_view.as_ref().is_some_and(|all| !all.contains(&file.1)) {
            return false;
        }
        let mut hidden = served::numbers(&link, LOCKED_HANDLES).unwrap_or_default();
        if !hidden.is_empty() {
            let is_mapped =
                |entry: &TableEntry| mapped.iter().flatten().any(|(_, tag)| *tag == entry.description_tag());
            let staying = tables_of(&around.openers(file)).filter(|entry| !is_mapped(entry));
            for shown in tables_of(&around.moving).chain(staying).filter_map(|entry| entry.fuse) {
                hidden.retain(|handle| (shown.device, shown.node, shown.handle) != (file.0, file.1, *handle));
            }
        }
        !hidden.is_empty()
    })
}

/// One wanted mapping of each file.
fn files_of(listing: &[(Mapping, VmFlags)], is_wanted: impl Fn(&Mapping) -> bool) -> impl Iterator<Item = &Mapping> {
    let (all, mut seen) = (listing.iter().map(|(mapping, _)| mapping), BTreeSet::new());
    all.filter(move |it| it.inode != 0 && is_wanted(it) && seen.insert((it.device, it.inode)))
}

/// Without the kernel's help: a mapping whose file has a lock that no descriptor of the machine shows.
fn search<'a>(
    host: i32,
    suspects: impl Iterator<Item = &'a Mapping>,
    around: &Surroundings<'_>,
) -> io::Result<Option<&'a Mapping>> {
    for mapping in suspects {
        let file = LockedFile::mapped(mapping.device, mapping.inode);
        let mut hidden = Vec::from_iter(
            around
                .held_locks
                .get_or_init(of_descriptions)
                .iter()
                .filter(|it| it.file == file),
        );
        if hidden.is_empty() {
            continue;
        }
        let descriptors = std::iter::once(host)
            .chain(procfs::pids()?)
            .flat_map(holders::descriptors);
        let are_shown = descriptors.filter_map(|it| it.info()).any(|info| {
            hidden.retain(|lock| !info.locks.contains(lock));
            hidden.is_empty()
        });
        if !are_shown {
            return Ok(Some(mapping));
        }
    }
    Ok(None)
}

fn of_descriptions() -> Vec<Lock> {
    let mut all = parse_held(&std::fs::read_to_string("/proc/locks").unwrap_or_default());
    all.retain(|it| matches!(it.kind, LockKind::Flock | LockKind::OpenFile));
    all
}

/// The obstacle may pass, because the lock may have ended meanwhile.
fn refused(pid: Pid, mapping: &Mapping) -> Obstacle {
    let why = "its file has a lock whose descriptor is closed or stays behind, and the moved mapping would not keep it";
    let hint = "keep the descriptor open in this process for as long as the lock is needed";
    obstacle::passing(obstacle::mapping(
        pid,
        (mapping.start, mapping.end),
        &mapping.name,
        why,
        hint,
    ))
}
