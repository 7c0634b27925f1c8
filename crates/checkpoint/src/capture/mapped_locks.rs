//! Finds a lock that a mapping keeps, and whose descriptor is closed or stays behind. Linux gives no access to the description
//! of a mapping.

use dunlin_process::obstacle;
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::description_locks::served::{self, LOCKED_HANDLES, LOCKED_NODES};
use dunlin_sys::holders::{self, LockedMapping, TableEntry};
use dunlin_sys::procfs::fdinfo::{Lock, LockKind, LockedFile, parse_held};
use dunlin_sys::procfs::maps::{Mapping, VmFlags};
use dunlin_sys::procfs::{self, ProcDir};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// For the plan, and for the freeze of a process that has closed a file or mapped another since.
pub(super) fn look(
    (pid, host): (Pid, i32),
    listing: &[(Mapping, VmFlags)],
    around: &Surroundings<'_>,
) -> io::Result<Option<Obstacle>> {
    let found = match holders::locked_mappings(host) {
        Some(locked) => find_native(host, &locked, listing, around)?,
        None => search(host, files_of(listing, |_| true), around)?,
    };
    let found = found.or_else(|| find_in_views(host, listing, around));
    Ok(found.map(|mapping| refused(pid, mapping)))
}

/// Searches only for the files that have too many locks for the kernel's help.
fn find_native<'a>(
    host: i32,
    locked: &[LockedMapping],
    listing: &'a [(Mapping, VmFlags)],
    around: &Surroundings<'_>,
) -> io::Result<Option<&'a Mapping>> {
    if let found @ Some(_) = find_unshown(locked, listing, around) {
        return Ok(found);
    }
    let uncertain = BTreeSet::from_iter(locked.iter().filter(|it| !it.is_certain).map(|it| it.start));
    search(host, files_of(listing, |it| uncertain.contains(&it.start)), around)
}

/// A locked mapping whose description is in no descriptor table of the move.
fn find_unshown<'a>(
    locked: &[LockedMapping],
    listing: &'a [(Mapping, VmFlags)],
    around: &Surroundings<'_>,
) -> Option<&'a Mapping> {
    let shown = LazyCell::new(|| {
        let entries = tables_of(&around.moving);
        BTreeSet::from_iter(entries.map(|entry| entry.description_tag()))
    });
    let mut unshown = locked
        .iter()
        .filter(|locked| locked.is_certain && !shown.contains(&locked.description));
    let found = unshown.find_map(|locked| listing.iter().find(|(mapping, _)| mapping.start == locked.start));
    found.map(|(mapping, _)| mapping)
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
        let link = ProcDir::process(host).path(&format!("map_files/{:x}-{:x}", mapping.start, mapping.end));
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
