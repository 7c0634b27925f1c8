//! Gives a drained node's unused shared memory to another node.
//!
//! The memory becomes a segment, and that node joins. [Upkeep](super::upkeep) then moves the pages, and ends the segment there.

use super::SharedMemory;
use super::names::lookup::{FindMemory, FoundMemory, MemoryKey};
use super::nest_shm::Name;
use super::table::FOR_CALL;
use super::upkeep::SegmentUsers;
use dunlin_files::shm::store::StoreEntry;
use dunlin_nest::shm;
use dunlin_peers::failure::failure;
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::memory::shared::Memory;
use dunlin_proto::control::FailureKind;
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::procfs::memory_available;
use dunlin_sys::rights::Rights;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How many memories travel at the same time.
const BATCH: usize = 64;
/// How long to wait while no page leaves. A move keeps its segments for 10 s.
const STALLED_AFTER: Duration = Duration::from_secs(15);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Asks a node to join a segment that the caller manages.
#[derive(Debug, Serialize, Deserialize)]
struct InheritSegment {
    segment: SegmentId,
    /// The size of this segment and of those that are still on their way.
    bytes: u64,
}

request!(InheritSegment, "inherit segment", ());

pub(super) fn serve(sharing: &Arc<SharedMemory>, handlers: &mut RequestHandlers) {
    handlers.add(sharing, |sharing, from, InheritSegment { segment, bytes }| {
        let joined = check_room(sharing, bytes).and_then(|()| sharing.join(segment, from, FOR_CALL, None));
        joined.map_err(|error| failure(FailureKind::Other, error.to_string(), None))
    });
}

fn check_room(sharing: &SharedMemory, bytes: u64) -> io::Result<()> {
    let files = rustix::fs::statvfs(sharing.shm.path(b"."))?;
    // The programs of this node keep at least half of the free memory.
    let room = (files.f_bavail * files.f_frsize).min(memory_available().unwrap_or(0) / 2);
    match bytes <= room {
        true => Ok(()),
        false => Err(io::Error::other(format!("that node has room for {} MiB", room >> 20))),
    }
}

/// Returns whether any memory has gone. Memory that cannot be a segment stays, and is no error.
pub fn give_all(sharing: &Arc<SharedMemory>, to: Slot, deadline: Option<Instant>) -> io::Result<bool> {
    let is_unused = |segment| sharing.users_elsewhere(segment) == Some(SegmentUsers::Nobody);
    let mut all = sharing.shm.all()?;
    all.retain(|(memory, name)| {
        let segment = sharing.segment_of(*memory);
        name.lasts() && segment.is_none_or(|(segment, manager, _)| manager == sharing.here && is_unused(segment))
    });
    let mut result = Ok(sharing
        .union
        .as_ref()
        .map_or(Ok(false), |union| union.give_copies(to, deadline))?);
    for batch in all.chunks(BATCH) {
        let (mut leaving, mut promised) = (Vec::new(), 0);
        for (memory, name) in batch {
            let is_shared = matches!(sharing.offer(&lookup_of(name)), FoundMemory::Segment(..));
            let Some((segment, _, bytes)) = sharing.segment_of(*memory).filter(|_| is_shared) else {
                continue;
            };
            let bytes = promised + bytes;
            match sharing.peers.ask(to, &InheritSegment { segment, bytes }) {
                Ok(()) => {
                    leaving.push(segment);
                    (promised, result) = (bytes, result.and(Ok(true)));
                }
                Err(error) => result = Err(io::Error::other(format!("{name}: {error}"))),
            }
        }
        await_ends(sharing, leaving, deadline)?;
    }
    result
}

/// The entries of /dev/shm that this node has, except what other nodes have copied. A directory that
/// cannot be read counts too, without a memory.
pub fn belongings(sharing: &SharedMemory) -> Vec<(Vec<u8>, Option<Memory>)> {
    let is_own = |entry: &StoreEntry| match &sharing.union {
        Some(union) => !union.is_copied(entry),
        None => shm::is_name(&entry.name),
    };
    let each = |found| match found {
        Ok(entry) => is_own(&entry).then(|| (entry.name, Some(sharing.shm.memory(entry.inode)))),
        Err(unread) => Some((unread, None)),
    };
    sharing.shm.store.walk().filter_map(each).collect()
}

/// The lookup that a program of root would cause.
fn lookup_of(name: &Name) -> FindMemory {
    FindMemory {
        key: match name {
            Name::File { name, .. } => MemoryKey::File(name.clone()),
            Name::SystemV(segment) => MemoryKey::SystemV(segment.id),
        },
        is_checked: false,
        rights: Some(Rights {
            user: 0,
            group: 0,
            groups: Vec::new(),
            capabilities: u64::MAX,
        }),
    }
}

fn await_ends(sharing: &SharedMemory, mut segments: Vec<SegmentId>, deadline: Option<Instant>) -> io::Result<()> {
    let (mut before, mut changed_at) = (Vec::new(), Instant::now());
    while !segments.is_empty() {
        let held = Vec::from_iter(segments.iter().map(|segment| sharing.engine.held(*segment)));
        if held != before {
            (before, changed_at) = (held, Instant::now());
        }
        if changed_at.elapsed() > STALLED_AFTER || deadline.is_some_and(|at| at < Instant::now()) {
            return Err(io::Error::other(format!("{} have not left in time", segments.len())));
        }
        std::thread::sleep(LOOK_EVERY);
        segments.retain(|segment| sharing.table.get(*segment).is_some());
    }
    Ok(())
}
