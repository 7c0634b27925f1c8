//! Turns the kernel's requests about locks into calls of the server.

use super::{Kernel, failed};
use crate::shm::lock_table::{Entry, Owner};
use crate::shm::server::Call;
use dunlin_files::shm::wire::ShmLock;
use fuser::{FileHandle, INodeNo, LockOwner, LockType, ReplyEmpty, ReplyLock, Request};
use rustix::io::Result;

/// A request. Its owner is not complete yet.
pub(super) struct Asked {
    entry: Entry,
    unlocks: bool,
}

impl Asked {
    /// `range` is `None` for flock(2).
    pub fn new(
        node: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        kind: LockType,
        range: Option<(u64, u64)>,
    ) -> Asked {
        let (start, last) = range.unwrap_or((0, i64::MAX as u64));
        let entry = Entry {
            node: node.0,
            handle: handle.0,
            owner: Owner {
                id: owner.0,
                process: None,
            },
            lock: ShmLock {
                is_whole: range.is_none(),
                write: kind == LockType::Write,
                start,
                last,
            },
        };
        Asked {
            entry,
            unlocks: kind == LockType::Unlock,
        }
    }
}

fn answer(result: Result<()>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(failed(error)),
    }
}

impl Kernel {
    pub(super) fn set_lock(&self, request: &Request, asked: Asked, pid: u32, waits: bool, reply: ReplyEmpty) {
        let (server, call) = (self.0.clone(), Call::of(request));
        self.0.run(call, move |it| match it.owned(asked.entry, pid) {
            Err(error) => reply.error(failed(error)),
            Ok(range) if asked.unlocks => answer(server.unlock(&range), reply),
            Ok(wanted) if !waits => answer(it.try_lock(&wanted), reply),
            Ok(wanted) => match it.attempt_lock(&wanted) {
                Ok(Some(_)) => server.run_apart(call, move |it| answer(it.await_lock(&wanted), reply)),
                result => answer(result.map(drop), reply),
            },
        });
    }

    pub(super) fn test_lock(&self, request: &Request, asked: Asked, reply: ReplyLock) {
        self.0.run(Call::of(request), move |it| {
            match it.owned(asked.entry, 0).and_then(|wanted| it.test_lock(&wanted)) {
                Ok(Some((found, pid))) => {
                    let kind = if found.write { LockType::Write } else { LockType::Read };
                    reply.locked(found.start, found.last, kind, pid.unwrap_or(0));
                }
                Ok(None) => reply.locked(0, 0, LockType::Unlock, 0),
                Err(error) => reply.error(failed(error)),
            }
        });
    }
}
