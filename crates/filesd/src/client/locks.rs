//! Passes locks to the server. This node's kernel knows of none.
//!
//! The server never waits for a lock, so a caller that wants to wait asks again and again.

use super::callers::Caller;
use super::{View, replies};
use dunlin_files::wire::{FileAnswer, FileCall, HAS_RANGE_LOCK, HAS_WHOLE_LOCK, Locker, RangeLock};
use dunlin_sys::mutex::{lock, lock_after};
use fuser::{FileHandle, INodeNo, LockOwner, LockType, ReplyEmpty, ReplyLock, Request};
use rustix::io::{Errno, Result};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

const SHORTEST_PAUSE: Duration = Duration::from_micros(200);
const LONGEST_PAUSE: Duration = Duration::from_millis(20);
/// How long a refused lock waits for files that are being closed.
const CLOSES_WITHIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Locks {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The processes that may have record locks, by node and by the kernel's number for the process.
    records: HashMap<(u64, u64), Records>,
    /// The handles that may have locks of their own: the node, the handle, and whether by flock(2).
    locked: BTreeSet<(u64, u64, bool)>,
    /// The requests that wait for a lock, and whether a signal has come for each.
    waiting: HashMap<u64, bool>,
    /// How many openings are being closed. close(2) does not wait for that, and their locks are still held.
    closing: usize,
}

struct Records {
    /// The PID on this machine.
    process: i32,
    /// The handles through which it has last set a shared lock, and an exclusive one. Both are still open.
    handles: [Option<u64>; 2],
}

/// A request about a lock.
pub(super) struct Asked {
    caller: Caller,
    node: u64,
    handle: u64,
    /// The kernel's number for the owner. `None` for flock(2).
    owner: Option<u64>,
    lock: RangeLock,
}

/// A lock with a type of fcntl(2), and its first and last byte.
pub(super) fn range(kind: LockType, start: u64, last: u64) -> RangeLock {
    RangeLock {
        write: (kind != LockType::Unlock).then_some(kind == LockType::Write),
        start,
        length: if last >= i64::MAX as u64 {
            0
        } else {
            last.saturating_sub(start) + 1
        },
    }
}

impl Asked {
    pub fn new(
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        owner: Option<LockOwner>,
        lock: RangeLock,
    ) -> Asked {
        Asked {
            caller: Caller::of(request),
            node: node.0,
            handle: handle.0,
            owner: owner.map(|owner| owner.0),
            lock,
        }
    }

    fn locker(&self) -> Result<Locker> {
        let Some(owner) = self.owner else {
            return Ok(Locker::Whole);
        };
        Ok(match self.caller.locks_description().ok_or(Errno::NOLCK)? {
            true => Locker::Description,
            false => Locker::Process(owner),
        })
    }
}

impl View {
    /// `waits` has the number of a request that is to wait for its lock.
    pub(super) fn set_lock(self: &Arc<Self>, asked: Asked, waits: Option<u64>, reply: ReplyEmpty) {
        let shared = self.clone();
        let work = move |view: &View| {
            // The lock may guard an offset or a mapping.
            shared.settle();
            let mut reply = Some(reply);
            let result = shared.take_lock(&asked, waits, &mut reply);
            waits.map(|request| lock(&view.locks.state).waiting.remove(&request));
            if let Some(reply) = reply {
                replies::empty(reply)(view, result);
            }
        };
        let Some(request) = waits else { return self.run(work) };
        lock(&self.locks.state).waiting.insert(request, false);
        let view = self.clone();
        dunlin_files::spawn("lock", move || work(&view));
    }

    /// Uses `reply` only for a caller that is killed while the server is silent.
    fn take_lock(
        self: &Arc<Self>,
        asked: &Asked,
        waits: Option<u64>,
        reply: &mut Option<ReplyEmpty>,
    ) -> Result<FileAnswer> {
        let (locks, locker, opening) = (&self.locks, asked.locker()?, self.opening(asked.handle));
        self.caches.ledger().spares.withdraw(asked.node, opening);
        let rights = self.state().handles.get(&asked.handle).and_then(|it| it.rights.clone());
        let is_first =
            matches!(locker, Locker::Process(owner) if !lock(&locks.state).records.contains_key(&(asked.node, owner)));
        if is_first && asked.lock.write.is_none() {
            return Ok(FileAnswer::Done);
        }
        let pid = is_first.then(|| asked.caller.nest_pid()).flatten();
        if asked.owner.is_some() && asked.lock.write == Some(true) {
            self.await_lockout(asked.caller, asked.node, asked.handle)?;
        }
        let (began, mut pause, mut is_last) = (Instant::now(), SHORTEST_PAUSE, false);
        loop {
            let was_closing = lock(&locks.state).closing > 0;
            let call = FileCall::Lock {
                opening,
                locker,
                lock: asked.lock,
                pid,
            };
            let result = self.lanes.ask(rights.clone(), call, &mut || {
                if let Some(reply) = reply.take_if(|_| asked.caller.cannot_wait(began, &self.daemon)) {
                    reply.error(fuser::Errno::EINTR);
                }
                reply.is_none()
            });
            if let (Locker::Process(process), None) = (locker, &reply) {
                // The process has ended, and may have got the lock after its last close.
                return self.lanes.ask(
                    None,
                    FileCall::ReleaseRecords {
                        node: asked.node,
                        process,
                    },
                    &mut || false,
                );
            }
            self.note_lock(asked, locker, result.is_ok());
            if !matches!(result, Err(Errno::AGAIN | Errno::ACCESS)) || reply.is_none() {
                return result;
            }
            if let Some(request) = waits {
                let goes_on = |state: &State| state.waiting.get(&request) == Some(&false);
                if !goes_on(&lock_after(&locks.state, &locks.changed, pause, goes_on)) {
                    return Err(Errno::INTR);
                }
                pause = LONGEST_PAUSE.min(pause * 2);
            } else if std::mem::replace(&mut is_last, true) || !(locks.await_closes() || was_closing) {
                return Err(Errno::AGAIN);
            }
        }
    }

    /// The server has a description for the process now, even if it has refused the lock.
    fn note_lock(&self, asked: &Asked, locker: Locker, is_granted: bool) {
        if is_granted && !matches!(locker, Locker::Process(_)) {
            let (key, RangeLock { write, start, length }) =
                ((asked.node, asked.handle, asked.owner.is_none()), asked.lock);
            match write {
                Some(_) => _ = lock(&self.locks.state).locked.insert(key),
                None if (start, length) == (0, 0) => _ = lock(&self.locks.state).locked.remove(&key),
                None => {}
            }
        }
        let (Locker::Process(owner), Some(write)) = (locker, asked.lock.write) else {
            return;
        };
        let mut state = lock(&self.locks.state);
        let records = state.records.entry((asked.node, owner)).or_insert_with(|| Records {
            process: asked.caller.process(),
            handles: [None; 2],
        });
        if is_granted {
            records.handles[usize::from(write)] = Some(asked.handle);
        }
    }

    pub(super) fn test_lock(self: &Arc<Self>, asked: Asked, reply: ReplyLock) {
        let (opening, lock) = (self.opening(asked.handle), asked.lock);
        let done = move |_: &View, result| {
            // The kernel takes the PID of a process on this machine, and translates it for the caller.
            let (found, holder) = match result {
                Ok(FileAnswer::LockOf(found, pid)) => (Some(found), crate::pids::on_machine(pid)),
                Ok(FileAnswer::Locks(found)) => (found.first().copied(), None),
                other => return reply.error(replies::error(other)),
            };
            let found = found.unwrap_or(RangeLock { write: None, ..lock });
            let kind = match found.write {
                Some(true) => LockType::Write,
                Some(false) => LockType::Read,
                None => LockType::Unlock,
            };
            let last = found.length.checked_sub(1).map(|more| found.start.saturating_add(more));
            reply.locked(
                found.start,
                last.unwrap_or(i64::MAX as u64),
                kind,
                holder.unwrap_or(0) as u32,
            );
        };
        self.run(move |view| match asked.locker() {
            Ok(locker) => view.call(
                asked.caller,
                None,
                FileCall::TestLock {
                    opening,
                    locker,
                    lock,
                    wants_pid: true,
                },
                done,
            ),
            Err(error) => done(view, Err(error)),
        });
    }

    /// See [`Order::TestLock`](dunlin_files::control::Order::TestLock).
    pub fn find_holder(
        &self,
        (node, handle): (u64, u64),
        process: i32,
        wanted: RangeLock,
    ) -> Result<Option<(RangeLock, i32)>> {
        let state = lock(&self.locks.state);
        let own = state
            .records
            .iter()
            .find(|(of, it)| (of.0, it.process) == (node, process));
        let locker = own.map_or(Locker::Description, |(of, _)| Locker::Process(of.1));
        drop(state);
        let call = FileCall::TestLock {
            opening: self.opening(handle),
            locker,
            lock: wanted,
            wants_pid: true,
        };
        match self.ask(call)? {
            // A holder on this node may share the caller's descriptor table, and so its locks.
            // The kernel hides each PID from F_OFD_GETLK, which comes without a process.
            FileAnswer::LockOf(found, pid) if process < 0 || crate::pids::on_machine(pid).is_none() => {
                Ok(Some((found, pid)))
            }
            FileAnswer::Locks(found) if found.is_empty() => Ok(None),
            _ => Err(Errno::SRCH),
        }
    }

    /// Ends the wait of a request for its lock. The kernel restarts the call, unless a handler forbids that.
    pub(super) fn interrupt(&self, request: u64) {
        lock(&self.locks.state)
            .waiting
            .entry(request)
            .and_modify(|it| *it = true);
        self.locks.changed.notify_all();
    }

    /// A process has closed a descriptor of a node, which releases its record locks.
    pub(super) fn flush(self: &Arc<Self>, caller: Caller, node: u64, process: u64, reply: ReplyEmpty) {
        if lock(&self.locks.state).records.remove(&(node, process)).is_none() {
            return reply.ok();
        }
        self.send(caller, None, FileCall::ReleaseRecords { node, process }, |_, _| {
            reply.ok()
        });
    }

    /// The last descriptor and the last mapping of a handle are gone.
    pub(super) fn release(self: &Arc<Self>, node: u64, handle: u64, reply: ReplyEmpty) {
        self.caches.close(node, handle);
        self.prune_later();
        self.state().shared_offsets.remove(&handle);
        let closed = self.state().handles.remove(&handle).unwrap_or_default();
        let opening = closed.opening.filter(|it| !self.caches.ledger().keep_spare(node, *it));
        let mut locks = lock(&self.locks.state);
        locks.closing += 1;
        for is_whole in [false, true] {
            locks.locked.remove(&(node, handle, is_whole));
        }
        drop(locks);
        self.run(move |view| {
            closed.is_writer.inspect(|is_writer| view.count_close(node, *is_writer));
            if let Some(opening) = opening {
                view.call(Caller::NOBODY, None, FileCall::Close(opening), |_, _| {});
            }
            lock(&view.locks.state).closing -= 1;
            view.locks.changed.notify_all();
            reply.ok();
        });
    }

    /// Whether any process may have record locks that it has set through this handle.
    pub(super) fn has_records(&self, handle: u64) -> bool {
        lock(&self.locks.state)
            .records
            .values()
            .any(|it| it.handles.contains(&Some(handle)))
    }

    /// See [`Order::Records`](dunlin_files::control::Order::Records).
    pub fn records(&self, handle: u64, process: i32) -> Result<Vec<RangeLock>> {
        let is_it = |it: &Records| it.process == process && it.handles.contains(&Some(handle));
        let state = lock(&self.locks.state);
        let Some((&(node, process), &Records { handles, .. })) = state.records.iter().find(|(_, it)| is_it(it)) else {
            return Ok(Vec::new());
        };
        drop(state);
        let FileAnswer::Locks(mut all) = self.ask(FileCall::Records { node, process })? else {
            return Err(Errno::IO);
        };
        all.retain(|it| handles[usize::from(it.write == Some(true))] == Some(handle));
        Ok(all)
    }
}

impl Locks {
    /// A handle stands for an opening that has come with these kinds of locks.
    pub fn note_adopted(&self, (node, handle): (u64, u64), kinds: u8) {
        let held = [(HAS_WHOLE_LOCK, true), (HAS_RANGE_LOCK, false)]
            .into_iter()
            .filter(|it| kinds & it.0 != 0);
        lock(&self.state)
            .locked
            .extend(held.map(|(_, is_whole)| (node, handle, is_whole)));
    }

    /// See [`LOCKED_HANDLES`](dunlin_sys::description_locks::served::LOCKED_HANDLES).
    pub fn locked_handles(&self, node: u64) -> Vec<u64> {
        let state = lock(&self.state);
        let all = state.locked.range((node, 0, false)..=(node, u64::MAX, true));
        all.map(|it| it.1).collect()
    }

    /// See [`LOCKED_NODES`](dunlin_sys::description_locks::served::LOCKED_NODES).
    pub fn locked_nodes(&self) -> Vec<u64> {
        lock(&self.state).locked.iter().map(|it| it.0).collect()
    }

    pub fn has_waiters(&self) -> bool {
        !lock(&self.state).waiting.is_empty()
    }

    /// Returns whether there was anything to wait for.
    fn await_closes(&self) -> bool {
        let mut has_waited = false;
        drop(lock_after(&self.state, &self.changed, CLOSES_WITHIN, |state| {
            has_waited |= state.closing > 0;
            state.closing > 0
        }));
        has_waited
    }
}
