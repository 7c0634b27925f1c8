//! The file locks of this node's processes, by the rules of flock(2) and fcntl(2).

use super::notes::{Note, Notes};
use dunlin_files::shm::wire::ShmLock;
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::sync::Arc;

/// How many locks a file can have. Further ones fail with ENOLCK.
const MAX_LOCKS: usize = 1 << 14;
/// How far the search for a deadlock goes, as in Linux.
const MAX_CHAIN: usize = 10;

/// Whose a lock is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner {
    /// The kernel's number for a descriptor table or a description.
    pub id: u64,
    /// The PID on this machine. `None` for a description.
    pub process: Option<u32>,
}

/// A lock that is held or wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry {
    pub node: u64,
    /// Through which it was asked for.
    pub handle: u64,
    pub owner: Owner,
    pub lock: ShmLock,
}

/// Whether two owners cannot have these locks at once.
pub(super) fn conflict(one: &ShmLock, other: &ShmLock) -> bool {
    one.is_whole == other.is_whole && (one.write || other.write) && one.start <= other.last && other.start <= one.last
}

impl Entry {
    fn note(&self) -> Note {
        Note::Lock(self.node, self.handle, self.owner.id, self.owner.process, self.lock)
    }

    fn is_beside(&self, other: &Entry) -> bool {
        self.owner.id == other.owner.id && self.lock.is_whole == other.lock.is_whole
    }

    /// As fdinfo would show it, but without the device.
    pub fn line(&self) -> String {
        let kind = match (self.lock.is_whole, self.owner.process) {
            (true, _) => "FLOCK",
            (false, Some(_)) => "POSIX",
            (false, None) => "OFDLCK",
        };
        let mode = if self.lock.write { "WRITE" } else { "READ" };
        let last = if self.lock.last < i64::MAX as u64 {
            self.lock.last.to_string()
        } else {
            "EOF".into()
        };
        format!(
            "lock: 1: {kind} ADVISORY {mode} 0 0:0:{} {} {last}\n",
            self.node, self.lock.start
        )
    }
}

pub(super) struct LockTable {
    all: HashMap<u64, Vec<Entry>>,
    notes: Arc<Notes>,
}

impl LockTable {
    /// Has the locks of an earlier service.
    pub fn new(notes: Arc<Notes>) -> LockTable {
        let mut all = HashMap::<_, Vec<_>>::new();
        for note in notes.all() {
            if let Note::Lock(node, handle, id, process, lock) = note {
                let owner = Owner { id, process };
                all.entry(node).or_default().push(Entry {
                    node,
                    handle,
                    owner,
                    lock,
                });
            }
        }
        all.values_mut().for_each(|it| it.sort_by_key(|it| it.lock.start));
        LockTable { all, notes }
    }

    pub fn of(&self, node: u64) -> &[Entry] {
        self.all.get(&node).map_or(&[], Vec::as_slice)
    }

    /// The first lock of another owner that is in the way.
    pub fn blocker(&self, wanted: &Entry) -> Option<Entry> {
        let mut all = self.of(wanted.node).iter().copied();
        all.find(|it| it.owner.id != wanted.owner.id && conflict(&it.lock, &wanted.lock))
    }

    /// Whether the owner has at least this already.
    pub fn covers(&self, wanted: &Entry) -> bool {
        let ShmLock { write, start, last, .. } = wanted.lock;
        let mut own = self.of(wanted.node).iter().filter(|it| it.is_beside(wanted));
        own.any(|it| (it.lock.write || !write) && it.lock.start <= start && last <= it.lock.last)
    }

    /// Whether a process would wait for itself. `awaited` tells what an owner waits for.
    pub fn is_deadlock(&self, wanted: &Entry, awaited: impl Fn(Owner) -> Option<Entry>) -> bool {
        let chain = std::iter::successors(self.blocker(wanted), |it| self.blocker(&awaited(it.owner)?));
        chain
            .take(MAX_CHAIN)
            .take_while(|it| it.owner.process.is_some())
            .any(|it| it.owner.id == wanted.owner.id)
    }

    /// Replaces what the owner has in a range. Equal neighbours become one lock.
    pub fn set(&mut self, mut new: Entry) -> Result<()> {
        if self.of(new.node).len() >= MAX_LOCKS {
            return Err(Errno::NOLCK);
        }
        let mut all = self.without(&new)?;
        all.retain(|it| {
            let touches = it.lock.last + 1 == new.lock.start || new.lock.last + 1 == it.lock.start;
            let joins = touches && it.is_beside(&new) && it.lock.write == new.lock.write;
            if joins {
                new.lock.start = new.lock.start.min(it.lock.start);
                new.lock.last = new.lock.last.max(it.lock.last);
            }
            !joins
        });
        all.insert(all.partition_point(|it| it.lock.start <= new.lock.start), new);
        self.replace(new.node, all);
        Ok(())
    }

    /// Removes what the owner has in a range.
    pub fn clear(&mut self, range: &Entry) -> Result<()> {
        self.without(range).map(|kept| self.replace(range.node, kept))
    }

    fn without(&self, range: &Entry) -> Result<Vec<Entry>> {
        let (ShmLock { start, last, .. }, mut kept) = (range.lock, Vec::new());
        for old in self.of(range.node) {
            let part = |start, last| Entry {
                lock: ShmLock {
                    start,
                    last,
                    ..old.lock
                },
                ..*old
            };
            if !old.is_beside(range) || old.lock.last < start || last < old.lock.start {
                kept.push(*old);
                continue;
            }
            kept.extend((old.lock.start < start).then(|| part(old.lock.start, start - 1)));
            kept.extend((last < old.lock.last).then(|| part(last + 1, old.lock.last)));
        }
        if kept.len() > MAX_LOCKS.max(self.of(range.node).len()) {
            return Err(Errno::NOLCK);
        }
        kept.sort_by_key(|it| it.lock.start);
        Ok(kept)
    }

    pub fn remove(&mut self, node: u64, is_it: impl Fn(&Entry) -> bool) {
        let kept = self.of(node).iter().copied().filter(|it| !is_it(it)).collect();
        self.replace(node, kept);
    }

    /// The new locks are noted first. So no byte is free after a kill, and the repeated call removes the rest.
    fn replace(&mut self, node: u64, all: Vec<Entry>) {
        let (mut old, mut new) = (self.of(node), &all[..]);
        while !old.is_empty() && old.first() == new.first() {
            (old, new) = (&old[1..], &new[1..]);
        }
        while !old.is_empty() && old.last() == new.last() {
            (old, new) = (&old[..old.len() - 1], &new[..new.len() - 1]);
        }
        // Both lists are sorted by the first byte.
        let lacks = |list: &[Entry], one: &Entry| {
            let later = &list[list.partition_point(|it| it.lock.start < one.lock.start)..];
            !later
                .iter()
                .take_while(|it| it.lock.start == one.lock.start)
                .any(|it| it == one)
        };
        for added in new.iter().filter(|it| lacks(old, it)) {
            self.notes.add(&added.note());
        }
        for gone in old.iter().filter(|it| lacks(&all, it)) {
            self.notes.remove(&gone.note());
        }
        match all.is_empty() {
            true => self.all.remove(&node),
            false => self.all.insert(node, all),
        };
    }
}
