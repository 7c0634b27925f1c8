//! Takes and tests file locks. See "Locks" in docs/design/shm.md.

use super::{CallContext, LONGEST_PAUSE, Server};
use crate::shm::line::Heard;
use crate::shm::lock_table::{Entry, LockTable, Owner, conflict};
use dunlin_files::errno;
use dunlin_files::shm::service::RIVAL_OF;
use dunlin_files::shm::store::{extent_of, handle_of};
use dunlin_files::shm::wire::{LockRival, ShmAnswer, ShmCall, ShmLock};
use dunlin_proto::form;
use dunlin_sys::description_locks::served::{IS_LOCKED, LINES_OF};
use dunlin_sys::mutex::{lock, lock_after};
use rustix::io::{Errno, Result};
use std::collections::{HashMap, VecDeque};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// close(2) does not wait for the release of its description. So a refusal waits so long after a close by the holder.
const RELEASED_WITHIN: Duration = Duration::from_millis(100);
/// How many interrupts are remembered. One can overtake its request, or follow the reply.
const MAX_INTERRUPTS: usize = 4096;
/// How often a waiter for a lock of this node looks whether it is being killed.
const LOOK_EVERY: Duration = Duration::from_secs(5);

pub(super) struct Locks {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    held: LockTable,
    /// By thread: what the other nodes are being asked for. Of two nodes that ask at once, at least one sees the other.
    asked: HashMap<u32, Entry>,
    /// By thread: what it waits for.
    awaited: HashMap<u32, Entry>,
    /// The last close(2) of each handle that has kept a lock.
    closed_at: HashMap<u64, Instant>,
    interrupts: VecDeque<u64>,
}

impl Locks {
    pub(super) fn new(held: LockTable) -> Locks {
        let state = State {
            held,
            asked: HashMap::new(),
            awaited: HashMap::new(),
            closed_at: HashMap::new(),
            interrupts: VecDeque::new(),
        };
        Locks {
            state: Mutex::new(state),
            changed: Condvar::new(),
        }
    }

    fn change<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let result = work(&mut lock(&self.state));
        self.changed.notify_all();
        result
    }

    /// The state when the lock that `find` names is not just being released.
    fn settled(&self, find: impl Fn(&LockTable) -> Option<Entry>) -> MutexGuard<'_, State> {
        lock_after(&self.state, &self.changed, RELEASED_WITHIN, |state| {
            let of_description = find(&state.held).filter(|it| it.owner.process.is_none());
            let closed_at = of_description.and_then(|it| state.closed_at.get(&it.handle));
            closed_at.is_some_and(|at| at.elapsed() < RELEASED_WITHIN)
        })
    }

    fn rival_of(&self, node: u64, wanted: ShmLock) -> Option<LockRival> {
        let is_rival = |it: &Entry| it.node == node && conflict(&it.lock, &wanted);
        let find = |held: &LockTable| held.of(node).iter().copied().find(is_rival);
        let state = self.settled(find);
        let asks = state.asked.values().any(is_rival).then_some(LockRival::Asks);
        find(&state.held).map(|it| LockRival::Holds(it.lock)).or(asks)
    }

    /// The attributes by which the daemon asks for locks. Fails with ENODATA for any other name.
    pub(super) fn attribute(&self, node: u64, name: &str) -> Result<Vec<u8>> {
        if let Some([node, is_whole, write, start, last]) = numbers_after(name, RIVAL_OF) {
            let wanted = ShmLock {
                is_whole: is_whole != 0,
                write: write != 0,
                start,
                last,
            };
            return form::encode(&self.rival_of(node, wanted)).map_err(errno);
        }
        let state = lock(&self.state);
        let all = state.held.of(node);
        if let Some([handle, process]) = numbers_after(name, LINES_OF) {
            let is_shown =
                |it: &&Entry| it.handle == handle && it.owner.process.is_none_or(|it| u64::from(it) == process);
            return Ok(String::from_iter(all.iter().filter(is_shown).map(Entry::line)).into());
        }
        (name == IS_LOCKED && !all.is_empty())
            .then(Vec::new)
            .ok_or(Errno::NODATA)
    }
}

fn numbers_after<const N: usize>(name: &str, prefix: &str) -> Option<[u64; N]> {
    let all: Option<Vec<u64>> = name
        .strip_prefix(prefix)?
        .split('.')
        .map(|it| it.parse().ok())
        .collect();
    all?.try_into().ok()
}

impl Server {
    pub fn unlock(&self, range: &Entry) -> Result<()> {
        self.locks.change(|state| state.held.clear(range))
    }

    /// A process has closed a descriptor, which releases its record locks.
    pub fn flush(&self, node: u64, handle: u64, owner: u64) {
        if lock(&self.locks.state).held.of(node).is_empty() {
            return;
        }
        self.locks.change(|state| {
            state
                .held
                .remove(node, |it| it.owner.id == owner && it.owner.process.is_some());
            if state.held.of(node).iter().any(|it| it.handle == handle) {
                state.closed_at.insert(handle, Instant::now());
            }
        });
    }

    /// A description has ended.
    pub fn release_locks(&self, node: u64, handle: u64) {
        let mut state = lock(&self.locks.state);
        state.closed_at.remove(&handle);
        if !state.held.of(node).is_empty() {
            state.held.remove(node, |it| it.handle == handle);
            self.locks.changed.notify_all();
        }
    }

    /// Ends the wait of a request for its lock. The kernel restarts the call, unless a handler forbids that.
    pub fn interrupt(&self, request: u64) {
        self.locks.change(|state| {
            state.interrupts.truncate(MAX_INTERRUPTS - 1);
            state.interrupts.push_front(request);
        });
    }
}

impl CallContext<'_> {
    /// Completes the owner of a lock. `pid` is that of the caller's process.
    pub fn owned(&self, mut wanted: Entry, pid: u32) -> Result<Entry> {
        if wanted.lock.is_whole || self.caller.locks_description().ok_or(Errno::NOLCK)? {
            // The kernel's number is an address, which the next description can get before the release of this one comes.
            wanted.owner.id = wanted.handle;
        } else {
            wanted.owner.process = Some(pid);
        }
        Ok(wanted)
    }

    /// The lock that is in the way, with the PID of its process if that is on this node.
    pub fn test_lock(&self, wanted: &Entry) -> Result<Option<(ShmLock, Option<u32>)>> {
        loop {
            if let Some(found) = self.server.locks.settled(|it| it.blocker(wanted)).held.blocker(wanted) {
                return Ok(Some((found.lock, found.owner.process)));
            }
            match self.rival_elsewhere(wanted)? {
                Some(LockRival::Asks) => self.back_off()?,
                Some(LockRival::Holds(found)) => return Ok(Some((found, None))),
                None => return Ok(None),
            }
        }
    }

    /// Fails with EAGAIN if another owner has a lock that is in the way.
    pub fn try_lock(&self, wanted: &Entry) -> Result<()> {
        drop(self.server.locks.settled(|it| it.blocker(wanted)));
        loop {
            match self.attempt_lock(wanted)? {
                Some(LockRival::Asks) => self.back_off()?,
                Some(LockRival::Holds(_)) => return Err(Errno::AGAIN),
                None => return Ok(()),
            }
        }
    }

    /// Fails with EINTR if the request is interrupted.
    pub fn await_lock(&self, wanted: &Entry) -> Result<()> {
        let result = self.keep_asking(wanted, self.request);
        lock(&self.server.locks.state).awaited.remove(&self.caller.thread);
        result
    }

    fn keep_asking(&self, wanted: &Entry, request: u64) -> Result<()> {
        let locks = &self.server.locks;
        loop {
            let mut state = lock(&locks.state);
            let awaited = |owner: Owner| state.awaited.values().copied().find(|it| it.owner.id == owner.id);
            if state.held.is_deadlock(wanted, awaited) {
                return Err(Errno::DEADLK);
            }
            state.awaited.insert(self.caller.thread, *wanted);
            let blocker = state.held.blocker(wanted);
            drop(state);
            let is_interrupted = |state: &State| state.interrupts.contains(&request);
            let waits = |state: &State| state.held.blocker(wanted) == blocker && !is_interrupted(state);
            // No other node tells of an unlock.
            let pause = if blocker.is_some() { LOOK_EVERY } else { random_pause() };
            if is_interrupted(&lock_after(&locks.state, &locks.changed, pause, waits)) || self.caller.is_killed() {
                return Err(Errno::INTR);
            }
            if self.attempt_lock(wanted)?.is_none() {
                return Ok(());
            }
        }
    }

    /// Takes the lock, or tells what is in the way.
    pub fn attempt_lock(&self, wanted: &Entry) -> Result<Option<LockRival>> {
        let (locks, thread) = (&self.server.locks, self.caller.thread);
        let mut state = lock(&locks.state);
        let mut elsewhere = None;
        if state.held.blocker(wanted).is_none() && !state.held.covers(wanted) {
            // This comes before the look at the label, so a node that joins afterwards sees it.
            state.asked.insert(thread, *wanted);
            drop(state);
            let answer = self.rival_elsewhere(wanted);
            state = lock(&locks.state);
            state.asked.remove(&thread);
            elsewhere = answer?;
        }
        let rival = state
            .held
            .blocker(wanted)
            .map(|it| LockRival::Holds(it.lock))
            .or(elsewhere);
        match rival {
            None => state.held.set(*wanted)?,
            // flock(2) gives its old lock up, so that two upgrades do not wait for each other.
            Some(LockRival::Holds(_)) if wanted.lock.is_whole => state.held.clear(wanted)?,
            Some(_) => {}
        }
        locks.changed.notify_all();
        Ok(rival)
    }

    /// A daemon that does not answer counts as a rival that asks.
    fn rival_elsewhere(&self, wanted: &Entry) -> Result<Option<LockRival>> {
        let file = self.server.content(wanted.node)?;
        if extent_of(&file).is_none() || self.is_daemon() {
            return Ok(None);
        }
        match self
            .server
            .line
            .ask(self.caller, ShmCall::TestLock(handle_of(&file)?, wanted.lock))?
        {
            Heard::Answer(ShmAnswer::Done, _) => Ok(None),
            Heard::Answer(ShmAnswer::Locked(found), _) => Ok(Some(LockRival::Holds(found))),
            Heard::Answer(ShmAnswer::Again, _) | Heard::Lost | Heard::Nobody(_) => Ok(Some(LockRival::Asks)),
            Heard::Answer(..) => Err(Errno::NOLCK),
        }
    }

    fn back_off(&self) -> Result<()> {
        std::thread::sleep(random_pause());
        if self.caller.is_killed() {
            Err(Errno::INTR)
        } else {
            Ok(())
        }
    }
}

/// Two nodes that have seen each other ask must not keep step.
fn random_pause() -> Duration {
    LONGEST_PAUSE * (1 + dunlin_sys::random() as u32 % 64) / 64
}
