//! Finds mapped files of the file root that cannot be used from another node.
//!
//! Only a view can give its pages to another node. So a mapping outside a view must not leave behind a process that writes to
//! the file, or that is to see what is written through the mapping.

use dunlin_process::descriptors::Files;
use dunlin_process::files::{FileRef, identify};
use dunlin_process::obstacle;
use dunlin_process::space::{MappingKind, Space};
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::description_locks::served::{self, MAPPED_NODES};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{Mapping, VmFlags};
use std::collections::BTreeSet;

/// `listing` has the mappings of which `space` was made. Returns the numbers of the file root's mapped files that a staying
/// process uses too.
pub(super) fn look(
    (pid, dir): (Pid, &ProcDir),
    space: &Space,
    listing: &[(Mapping, VmFlags)],
    around: &Surroundings<'_>,
    obstacles: &mut Vec<Obstacle>,
) -> Vec<u64> {
    // A look costs round trips, and a file may have thousands of mappings.
    let (mut seen, mut used_by_others) = (BTreeSet::new(), Vec::new());
    for mapping in &space.mappings {
        let MappingKind::SharedFile { file, writable, .. } = mapping.kind else {
            continue;
        };
        let (file, range) = (&space.files[file as usize], (mapping.start, mapping.end));
        if file.numbered().is_none_or(|number| !seen.insert((number, writable))) {
            continue;
        }
        // If it is gone, the freeze sees the final state.
        let link = dir.path(&format!("map_files/{:x}-{:x}", range.0, range.1));
        let identity = identify(&link);
        let opener = identity.and_then(|file| around.opener(file, !writable));
        let mapper = || {
            let (listed, _) = listing
                .iter()
                .find(|(listed, _)| writable && listed.start == mapping.start)?;
            around
                .maps_outside(rustix::fs::makedev(listed.device.0, listed.device.1), listed.inode)
                .transpose()
        };
        let other = match opener.map(Ok).or_else(mapper).transpose() {
            Ok(other) => other,
            Err(unread) => {
                obstacles.push(unread.obstacle(pid));
                break;
            }
        };
        let is_in_view = || identity.is_some_and(|(device, _)| is_view(around, file, device));
        let (why, hint) = match other {
            Some(other) if !is_in_view() => (
                format!(
                    "process {other}, which stays here, uses the file too, and this node cannot share the mapped pages of its own files"
                ),
                obstacle::SHARE_BY_VOLUME,
            ),
            Some(other) if !around.may_split() => (
                format!("process {other}, which stays here, uses the file too, and the two nodes would take turns"),
                "use `dunlin move`".into(),
            ),
            Some(_) => {
                used_by_others.extend(file.served.filter(|_| file.volume.is_none()));
                continue;
            }
            None if writable && file.volume.is_none() && !around.may_split() => (
                "it is mapped for writing, and a program that is to map it here later would have to wait".into(),
                "use `dunlin move`".into(),
            ),
            None => continue,
        };
        obstacles.push(around.unless_new_child(obstacle::mapping(pid, range, &file.path, why, hint), None));
    }
    used_by_others
}

/// Returns the numbers of the files that a process in a view has open with O_RDWR, and that a staying process maps.
pub(super) fn mapped_by_others(dir: &ProcDir, files: &Files, around: &Surroundings<'_>) -> Vec<u64> {
    let Some(root) = around.files.file_root().filter(|it| it.view().is_some()) else {
        return Vec::new();
    };
    // The view knows of the few files that are worth a search.
    let mut of_view = None;
    let each = files.mappable(root.node()).filter_map(|(descriptor, file)| {
        let (number, link) = (file.served?, dir.path(&format!("fd/{descriptor}")));
        let mapped = of_view.get_or_insert_with(|| served::numbers(&link, MAPPED_NODES));
        let is_suspect = mapped.as_ref().is_none_or(|all| all.contains(&number));
        let (device, inode) = is_suspect.then(|| identify(&link))??;
        (around.maps_outside(device, inode) != Ok(None)).then_some(number)
    });
    each.collect()
}

fn is_view(around: &Surroundings<'_>, file: &FileRef, device: u64) -> bool {
    around.files.file_root().is_some_and(|root| match file.volume {
        Some(volume) => root.plain_top(volume, device).is_none(),
        None => root.is_view(device),
    })
}
