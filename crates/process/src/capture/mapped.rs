//! Finds mapped files of the file root that cannot be used from another node.
//!
//! Each node has its own copy of a mapped page. So a mapping must not leave behind a process that writes to the file, or
//! that is to see what is written through the mapping. A mapped file with a record lock may be that of SQLite, which tells files
//! apart by their device number. A move changes that.

use crate::files::identify;
use crate::obstacle;
use crate::space::{MappingKind, Space};
use crate::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::description_locks::{self, Range};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{Mapping, VmFlags};
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::path::Path;

/// `listing` has the mappings of which `space` was made.
pub(super) fn look(
    (pid, dir): (Pid, &ProcDir),
    space: &Space,
    listing: &[(Mapping, VmFlags)],
    around: &Surroundings<'_>,
    obstacles: &mut Vec<Obstacle>,
) {
    // A look costs round trips, and a file may have thousands of mappings.
    let mut seen = BTreeSet::new();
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
        let opener = identify(&link).and_then(|file| around.opener(file, !writable));
        let mapper = || {
            let (listed, _) = listing
                .iter()
                .find(|(listed, _)| writable && listed.start == mapping.start)?;
            around.maps_outside(rustix::fs::makedev(listed.device.0, listed.device.1), listed.inode)
        };
        let (why, hint) = match opener.or_else(mapper) {
            Some(other) => (
                format!(
                    "process {other}, which stays here, uses the file too, and mapped pages are not kept equal between nodes"
                ),
                "move the whole tree (--tree), or end that process",
            ),
            None if writable && has_record_lock(&link) => (
                "it is mapped for writing and locked, as by SQLite in WAL mode, which would take it for another file after a move"
                    .into(),
                "keep the program on this node, or use a mode without a mapped file (SQLite: journal_mode=DELETE)",
            ),
            None if writable && !around.may_split() => (
                "it is mapped for writing, and a program that is to map it here later would have to wait".into(),
                "use `dunlin move`",
            ),
            None => continue,
        };
        obstacles.push(around.unless_new_child(obstacle::mapping(pid, range, &file.path, why, hint), None));
    }
}

fn has_record_lock(link: &Path) -> bool {
    let whole = Range {
        write: Some(true),
        start: 0,
        length: 0,
    };
    let opened = rustix::fs::open(link, OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK, Mode::empty());
    opened.is_ok_and(|file| description_locks::test(file.as_fd(), whole).is_ok_and(|found| found.write.is_some()))
}
