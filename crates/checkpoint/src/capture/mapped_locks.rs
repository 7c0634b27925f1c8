//! Finds a lock whose descriptor is closed, and which only a mapping keeps. Linux gives no access to such a description.

use dunlin_process::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::fdinfo::{FdInfo, Lock, LockKind, LockedFile, parse_held};
use dunlin_sys::procfs::maps::{Mapping, VmFlags};
use dunlin_sys::procfs::{self, ProcDir};
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::io;

/// A read of /proc/locks takes milliseconds. Most programs map no data but from these places.
const USUAL: [&[u8]; 3] = [b"/usr/", b"/etc/", b"/dev/zero"];

/// `held` keeps the machine's locks of descriptions for the other processes of the move.
pub(super) fn look(
    (pid, host): (Pid, i32),
    listing: &[(Mapping, VmFlags)],
    held: &OnceCell<Vec<Lock>>,
) -> io::Result<Option<Obstacle>> {
    let all = || listing.iter().map(|(mapping, _)| mapping);
    let code = BTreeSet::from_iter(all().filter(|it| it.execute).map(|it| it.inode));
    let is_data =
        |it: &&Mapping| it.inode != 0 && !code.contains(&it.inode) && !USUAL.iter().any(|top| it.name.starts_with(top));
    let mut seen = BTreeSet::new();
    for mapping in all().filter(is_data).filter(|it| seen.insert((it.device, it.inode))) {
        let file = LockedFile::mapped(mapping.device, mapping.inode);
        let mut hidden = Vec::from_iter(held.get_or_init(of_descriptions).iter().filter(|it| it.file == file));
        if hidden.is_empty() {
            continue;
        }
        for process in std::iter::once(host).chain(procfs::pids()?) {
            if !hidden.is_empty() {
                let shown = shown_by(process);
                hidden.retain(|lock| !shown.contains(lock));
            }
        }
        if !hidden.is_empty() {
            let why = "its file has a lock whose descriptor is closed, and a move would release that";
            let hint = "keep the descriptor open for as long as the lock is needed";
            let found = obstacle::mapping(pid, (mapping.start, mapping.end), &mapping.name, why, hint);
            // The lock may have ended during the search.
            return Ok(Some(obstacle::passing(found)));
        }
    }
    Ok(None)
}

fn of_descriptions() -> Vec<Lock> {
    let mut all = parse_held(&std::fs::read_to_string("/proc/locks").unwrap_or_default());
    all.retain(|it| matches!(it.kind, LockKind::Flock | LockKind::OpenFile));
    all
}

fn shown_by(process: i32) -> Vec<Lock> {
    let (thread, numbers) = procfs::descriptor_numbers(process);
    let read = |number| FdInfo::parse(&ProcDir::process(thread).text(&format!("fdinfo/{number}")).ok()?).ok();
    numbers.into_iter().filter_map(read).flat_map(|it| it.locks).collect()
}
