//! Makes the locks of a file in /dev/shm exclude the processes of all nodes. See "Locks" in docs/design/shm.md.

use crate::programs::Programs;
use crate::union::{Silence, Subject};
use crate::{SharedMemory, ask_all};
use dunlin_nest::Response;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::ids::SegmentId;
use dunlin_sys::description_locks::Query;
use dunlin_sys::description_locks::requests::Request;
use dunlin_sys::procfs::fdinfo::{Lock, LockKind};
use dunlin_sys::restart::{ERESTARTNOINTR, ERESTARTSYS};
use dunlin_tasks::calls::Call;
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, Result};
use serde::{Deserialize, Serialize};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

const ASK_EVERY: Duration = Duration::from_millis(20);

/// Asks whether a process of a node has a lock that is in the way of this one.
#[derive(Debug, Serialize, Deserialize)]
struct TestShmLock {
    segment: SegmentId,
    /// Whether it is of flock(2).
    is_whole: bool,
    write: bool,
    start: u64,
    last: Option<u64>,
}

request!(TestShmLock, "test shm lock", bool);

impl SharedMemory {
    pub(crate) fn serve_locks(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |sharing, _, wanted: TestShmLock| Ok(sharing.is_blocked(&wanted)));
    }

    /// `Ok` means that the call is answered, or that the kernel may carry it out.
    pub(crate) fn take_lock(&self, call: &Call, host: i32) -> Result<()> {
        let request = Request::of(call.nr, call.number(1));
        let wanted = request.and_then(|it| self.wanted_lock(call, host, it));
        let (Some(union), Some(request), Some(wanted)) = (&self.union, request, wanted) else {
            return Ok(());
        };
        // Each attempt stops the caller, so a waiter for a lock of this node pauses too.
        if request.waits && self.is_blocked(&wanted) {
            std::thread::sleep(ASK_EVERY);
        }
        let subject = Subject::Path(format!(".dunlin-locks-{}", wanted.segment).into_bytes());
        loop {
            let claim = union.claim(&subject, Silence::Endured);
            let answers = Vec::from_iter(ask_all(&self.peers, &wanted).into_iter().map(|it| it.1));
            if claim.is_ok() && answers.iter().all(|it| *it == Some(false)) {
                return self.programs.try_lock(call, host, request);
            }
            drop(claim);
            if answers.contains(&Some(true)) {
                // flock(2) gives up the old lock first, so that two upgrades do not wait for each other.
                if wanted.is_whole {
                    flock(call.descriptor(0).map_err(|_| Errno::NOLCK)?, FlockOperation::Unlock)?;
                }
                if !request.waits {
                    return Err(Errno::AGAIN);
                }
            }
            std::thread::sleep(ASK_EVERY);
            if call.is_interrupted().map_err(|_| Errno::SRCH)? {
                let restart = if request.waits { ERESTARTSYS } else { ERESTARTNOINTR };
                call.respond(Response::Errno(-restart as i32));
                return Ok(());
            }
        }
    }

    /// `None` unless the call asks for a valid lock of a segment.
    fn wanted_lock(&self, call: &Call, host: i32, request: Request) -> Option<TestShmLock> {
        let segment = self.table.of_memory(Programs::file_to_lock(call, host)?)?.segment;
        let (write, start, last) = match request.whole {
            Some(write) => (write, 0, None),
            None => {
                let mut query = Query::default();
                call.read(call.number(2), &mut query.0).ok()?;
                let range = query.range(call.descriptor(0).ok()?.as_fd())?;
                (
                    range.write?,
                    range.start,
                    range.length.checked_sub(1).map(|more| range.start + more),
                )
            }
        };
        Some(TestShmLock {
            segment,
            is_whole: request.whole.is_some(),
            write,
            start,
            last,
        })
    }

    fn is_blocked(&self, wanted: &TestShmLock) -> bool {
        let TestShmLock {
            segment,
            is_whole,
            write,
            start,
            last,
        } = *wanted;
        let blocks = |held: &Lock| {
            held.kind != LockKind::Lease
                && (held.kind == LockKind::Flock) == is_whole
                && held.blocks(&Lock {
                    write,
                    start,
                    last,
                    ..*held
                })
        };
        let record = self.table.get(segment).filter(|_| self.is_open(segment));
        record.is_some_and(|it| self.programs.locks_on(it.memory).iter().any(blocks))
    }
}
