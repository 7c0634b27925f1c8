//! Reads the descriptor table of a process, and finds out which descriptors share an open file description.
//!
//! The details of each kind of description are in [`dunlin_process::descriptors`]. No description is kept open longer than
//! necessary. A descriptor of an unknown kind is an obstacle.

mod frozen;
mod mapped;
mod refresh;
mod slow_steps;

pub(crate) use mapped::{add_mapped, find_mapped};

use dunlin_process::descriptors::epoll::{self, Watch, Watches};
use dunlin_process::descriptors::glimpse::{Glimpse, glimpse};
use dunlin_process::descriptors::kind::Found;
use dunlin_process::descriptors::met::Met;
use dunlin_process::descriptors::{
    self, Description, DescriptionKind, Descriptor, FileLock, Files, Look, Refusal, inotify, owner,
};
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::{FdInfo, Lock, LockKind};
use rustix::fs::{Mode, OFlags, open};
use slow_steps::Unread;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::io;

const O_CLOEXEC: u32 = 0o2_000_000;
const O_ASYNC: u32 = 0o20_000;

/// The process whose table is read.
pub struct Owner<'a> {
    /// The PID in the nest.
    pub pid: Pid,
    /// The PID on this machine.
    pub host: i32,
    /// The processes around it, which may share descriptions.
    pub around: &'a Surroundings<'a>,
}

/// Reads the descriptors. `before` has an earlier result; unchanged descriptions are taken from there.
pub fn read(
    owner: &Owner<'_>,
    glimpses: &[Glimpse],
    before: Option<(&[Glimpse], &Files)>,
    met: &mut Met,
    obstacles: &mut Vec<Obstacle>,
) -> io::Result<Files> {
    let mut files = Files::default();
    let dir = ProcDir::process(owner.host);
    let mut sets = Vec::new();
    let mut known = BTreeMap::new();
    let mut unread = Vec::new();
    if before.is_none() {
        slow_steps::anticipate(owner, glimpses);
    }
    for glimpse in glimpses {
        owner.around.halts.give_turn();
        let key = met.key(owner.host, glimpse)?;
        let look = owner.look(&dir, glimpse);
        let index = match known.get(&key) {
            Some(index) => *index,
            None => {
                let planned = before.and_then(|(glimpses, files)| unchanged(glimpse, glimpses, files));
                let handle = met.entry(owner.host, glimpse.number).and_then(|it| it.fuse);
                let of_others = || met.once.captured(key).or_else(|| met.once.served(handle?, &look));
                let kind = match planned.or_else(of_others) {
                    Some(kind) => Ok(kind.clone()),
                    None => {
                        let captured = match before {
                            Some(_) => Some(capture(&look)?),
                            None => capture_unless_closed(&look)?,
                        };
                        // The freeze will see what has become of the descriptor.
                        let Some(captured) = captured else { continue };
                        captured.inspect(|kind| {
                            met.once.add_captured(key, &look, kind);
                            if let Some(handle) = handle {
                                met.once.add_served(handle, &look, kind, before.is_some());
                            }
                        })
                    }
                };
                // In the freeze, `refresh` reads the nameless files.
                if let (Ok(DescriptionKind::Nameless(file)), None) = (&kind, before) {
                    unread.push(Unread {
                        glimpse,
                        file: *file,
                        path: open(look.link()?, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?,
                    });
                }
                match kind {
                    Ok(kind) => files.descriptions.push(Description {
                        key,
                        parted: match kind {
                            DescriptionKind::Nameless(_) | DescriptionKind::Segment(_) => {
                                descriptors::segment_file::parted(&look)?
                            }
                            _ => None,
                        },
                        kind,
                        flags: glimpse.info.flags & !O_CLOEXEC,
                        position: glimpse.info.position,
                        owner: match glimpse.info.flags & O_ASYNC {
                            0 => None,
                            _ => owner::look(look.handle()?)?,
                        },
                        locks: locks(&glimpse.info),
                    }),
                    Err(obstacle) => {
                        let counts = before.is_some() || owner.around.suspects.counts(owner.host, &glimpse.link);
                        obstacles.extend(counts.then_some(*obstacle));
                        continue;
                    }
                }
                let index = files.descriptions.len() - 1;
                known.insert(key, index);
                if matches!(files.descriptions[index].kind, DescriptionKind::Epoll(_)) {
                    sets.push((index, glimpse));
                }
                index
            }
        };
        files.table.push(Descriptor {
            number: glimpse.number,
            description: index as u32,
            close_on_exec: glimpse.info.flags & O_CLOEXEC != 0,
        });
    }
    owner.around.halts.end();
    slow_steps::read_contents(owner, unread, &mut files.nameless, met, obstacles)?;
    // Epoll sets come last, because what they watch may be anywhere in the table.
    for (index, glimpse) in sets {
        let look = owner.look(&dir, glimpse);
        let watches = watched(&look, glimpses, &files, met, obstacles)?;
        files.descriptions[index].kind = DescriptionKind::Epoll(Watches(watches));
    }
    Ok(files)
}

impl Owner<'_> {
    /// How to look at one of the descriptors in `dir`.
    pub(crate) fn look<'a>(&'a self, dir: &'a ProcDir, glimpse: &'a Glimpse) -> Look<'a> {
        Look {
            pid: self.pid,
            host: self.host,
            dir,
            glimpse,
            around: self.around,
            handle: OnceCell::new(),
        }
    }
}

/// Checks again that no process that stays shares a description. A child that was forked after the plan may have
/// inherited one that has not changed since.
pub fn shared_since(
    owner: &Owner<'_>,
    glimpses: &[Glimpse],
    files: &Files,
    met: &mut Met,
    obstacles: &mut Vec<Obstacle>,
) -> io::Result<()> {
    if owner.around.is_alone() {
        return Ok(());
    }
    let dir = ProcDir::process(owner.host);
    for descriptor in &files.table {
        let Description { key, kind, .. } = &files.descriptions[descriptor.description as usize];
        if !met.once.is_first_check(*key, kind) {
            continue;
        }
        let Ok(at) = glimpses.binary_search_by_key(&descriptor.number, |g| g.number) else {
            continue;
        };
        let look = owner.look(&dir, &glimpses[at]);
        let refusal = kind.refuse_sharing(&look)?;
        obstacles.extend(refusal.map(|obstacle| *obstacle));
    }
    Ok(())
}

/// The description of a descriptor that has not changed.
fn unchanged<'a>(glimpse: &Glimpse, glimpses: &[Glimpse], files: &'a Files) -> Option<&'a DescriptionKind> {
    let at = glimpses.binary_search_by_key(&glimpse.number, |g| g.number).ok()?;
    let before = &glimpses[at];
    let same = before.link == glimpse.link
        && before.steady == glimpse.steady
        && (before.info.flags ^ glimpse.info.flags) & !O_CLOEXEC == 0;
    let at = files.table.binary_search_by_key(&glimpse.number, |d| d.number).ok()?;
    same.then(|| &files.descriptions[files.table[at].description as usize].kind)
}

pub(super) fn locks(info: &FdInfo) -> Vec<FileLock> {
    let portable = |lock: &Lock| {
        let kind = match lock.kind {
            LockKind::Posix => descriptors::LockKind::Process,
            LockKind::OpenFile => descriptors::LockKind::Description,
            LockKind::Flock => descriptors::LockKind::Whole,
            // A lease stays with its description.
            LockKind::Lease => return None,
        };
        Some(FileLock {
            kind,
            write: lock.write,
            start: lock.start,
            length: lock.last.map_or(0, |last| last.saturating_sub(lock.start) + 1),
        })
    };
    info.locks.iter().filter_map(portable).collect()
}

/// Like [`capture`], for a program that runs. `None` if it has closed the descriptor since its glimpse.
fn capture_unless_closed(look: &Look<'_>) -> io::Result<Option<Result<DescriptionKind, Refusal>>> {
    if look.target() != inotify::LINK {
        return look.is_there()?.then(|| capture(look)).transpose();
    }
    // The search for the watched files can take long, and needs no copy of the descriptor.
    look.around.halts.end();
    let captured = capture(look);
    look.is_there()?.then_some(captured).transpose()
}

/// Captures the description behind a descriptor.
fn capture(look: &Look<'_>) -> Found<DescriptionKind> {
    match DescriptionKind::capture(look)? {
        Ok(kind) if kind.lease() != descriptors::offset::lease_of(look) => look.refuse(
            "it holds a lease (F_SETLEASE), and cannot stay with the kernel that has given it",
            "use `dunlin move` without --leave-files, or turn leases off in the program (kernel oplocks, in Samba)",
        ),
        found => Ok(found),
    }
}

/// Finds the targets of an epoll set. Usually, a target still has the number under which it was added. Otherwise, all
/// descriptors of the moving processes are compared.
fn watched(
    look: &Look<'_>,
    glimpses: &[Glimpse],
    files: &Files,
    met: &mut Met,
    obstacles: &mut Vec<Obstacle>,
) -> io::Result<Vec<Watch>> {
    let (mut watches, mut has_changed) = (Vec::new(), None);
    for found in epoll::look(look)? {
        let number = found.watch.number;
        let by_number = glimpses.binary_search_by_key(&number, |g| g.number);
        let first = by_number.ok().map(|at| &glimpses[at]);
        let others = glimpses.iter().filter(|glimpse| glimpse.number != number);
        let mut target = None;
        for glimpse in first.into_iter().chain(others) {
            if epoll::is_target(look, &found, look.host, glimpse)? {
                target = Some(glimpse.number);
                break;
            }
        }
        let key = match target {
            Some(number) => match files.table.binary_search_by_key(&number, |d| d.number) {
                Ok(at) => files.descriptions[files.table[at].description as usize].key,
                // The target itself cannot move and was already reported.
                Err(_) => continue,
            },
            None => match watched_elsewhere(look, &found, met)? {
                Some(key) => key,
                None => {
                    // A running program may have opened or closed the target while its table was read.
                    let is_passing = match has_changed {
                        Some(known) => known,
                        None => *has_changed.insert(glimpse(look.dir)? != glimpses),
                    };
                    obstacles.push(Obstacle {
                        is_passing,
                        ..*epoll::unknown(look, &found)
                    });
                    continue;
                }
            },
        };
        watches.push(Watch {
            target: key,
            ..found.watch
        });
    }
    watches.sort_unstable();
    Ok(watches)
}

fn watched_elsewhere(look: &Look<'_>, found: &epoll::SeenWatch, met: &mut Met) -> io::Result<Option<u64>> {
    for host in look.around.moving.iter().filter(|host| **host != look.host) {
        for glimpse in glimpse(&ProcDir::process(*host))? {
            if epoll::is_target(look, found, *host, &glimpse)? {
                return met.key(*host, &glimpse).map(Some);
            }
        }
    }
    Ok(None)
}
