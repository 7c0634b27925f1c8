//! Asks the other nodes for their locks of a segment. See "Locks" in docs/design/shm.md.

use super::Served;
use crate::{SharedMemory, ask_all};
use dunlin_files::shm::wire::{LockRival, ShmAnswer, ShmLock};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::ids::SegmentId;
use rustix::io::{Errno, Result};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// Asks a node what is in the way of a lock there.
#[derive(Debug, Serialize, Deserialize)]
struct TestShmLock {
    segment: SegmentId,
    wanted: ShmLock,
}

request!(TestShmLock, "test shm lock", Option<LockRival>);

/// Asks whether a node has a lock of a segment that does not exclude the processes of the calling node. That is so if either has
/// a native nest.
#[derive(Debug, Serialize, Deserialize)]
struct IsShmLocked {
    segment: SegmentId,
    /// Whether the caller's service tests each lock.
    #[serde(default)]
    tests_locks: bool,
}

request!(IsShmLocked, "is shm locked", bool);

pub(super) fn serve_peers(sharing: &Arc<SharedMemory>, handlers: &mut RequestHandlers) {
    handlers.add(sharing, |sharing, _, TestShmLock { segment, wanted }| {
        // A service that has ended has no locks.
        Ok(rival_here(sharing, segment, wanted).unwrap_or_default())
    });
    handlers.add(sharing, |sharing, _, IsShmLocked { segment, tests_locks }| {
        let in_kernel = || {
            sharing
                .table
                .get(segment)
                .is_some_and(|it| sharing.programs.have_lock(it.memory))
        };
        Ok(sharing.is_open(segment)
            && match keeps_locks(sharing, segment) {
                true => !tests_locks && has_any(sharing, segment).unwrap_or_default(),
                false => in_kernel(),
            })
    });
}

fn rival_here(sharing: &SharedMemory, segment: SegmentId, wanted: ShmLock) -> io::Result<Option<LockRival>> {
    sharing
        .table
        .get(segment)
        .map_or(Ok(None), |it| sharing.shm.rival_of(it.memory, wanted))
}

/// Whether this node's service answers for a lock that nothing can be in the way of.
fn keeps_locks(sharing: &SharedMemory, segment: SegmentId) -> bool {
    let beyond_all = ShmLock {
        is_whole: false,
        write: false,
        start: u64::MAX,
        last: u64::MAX,
    };
    rival_here(sharing, segment, beyond_all).is_ok()
}

fn has_any(sharing: &SharedMemory, segment: SegmentId) -> io::Result<bool> {
    let rival = |is_whole| {
        rival_here(
            sharing,
            segment,
            ShmLock {
                is_whole,
                write: true,
                start: 0,
                last: u64::MAX,
            },
        )
    };
    Ok(rival(true)?.or(rival(false)?).is_some())
}

impl Served<'_> {
    pub(super) fn test_lock(&self, file: &OwnedFd, wanted: ShmLock) -> Result<ShmAnswer> {
        let (segment, mut answer) = (self.segment(file)?, Ok(ShmAnswer::Done));
        for (_, reply) in ask_all(&self.sharing.peers, &TestShmLock { segment, wanted }) {
            match reply {
                Some(Some(LockRival::Holds(found))) => return Ok(ShmAnswer::Locked(found)),
                // A silent node may have the lock until it is called dead.
                Some(Some(LockRival::Asks)) | None => answer = Err(Errno::AGAIN),
                Some(None) => {}
            }
        }
        answer
    }

    /// See [`IsShmLocked`].
    pub(super) fn is_locked_elsewhere(&self, segment: SegmentId) -> bool {
        let tests_locks = keeps_locks(self.sharing, segment);
        ask_all(&self.sharing.peers, &IsShmLocked { segment, tests_locks })
            .iter()
            .any(|(_, reply)| *reply == Some(true))
    }
}
