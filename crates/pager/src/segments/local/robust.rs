//! Releases robust mutexes whose owners have died.
//!
//! The kernel does that when a thread ends, but it does not wait for a page that is on another node. So this node remembers
//! the mutexes that were held when their page came, and those that threads wait for.

use super::Local;
use dunlin_cluster::segment::{Access, Now, PageRun};
use dunlin_sys::PAGE;
use dunlin_sys::pthread::{self, HEAD_BYTES, MutexHead, OWNER_DIED};
use std::io;
use std::os::unix::fs::FileExt;

/// How many mutexes of a segment are remembered.
const MAX_MUTEXES: usize = 4096;

/// Whether a held mutex is in a list, as each robust one is. Its two pointers tell it from data that only looks alike.
fn is_listed(mutex: &[u8]) -> bool {
    let is_pointer = |at: usize| {
        let pointer = mutex
            .get(at..)
            .and_then(<[u8]>::first_chunk)
            .map(|bytes| u64::from_ne_bytes(*bytes));
        pointer.is_some_and(|pointer| (1 << 16..1 << 47).contains(&pointer) && pointer & 6 == 0)
    };
    is_pointer(24) && is_pointer(32)
}

impl Local {
    /// Remembers the held robust mutexes in the pages that have come, from `page` on.
    pub(super) fn note_mutexes(&mut self, page: u64, content: &[u8]) {
        for (at, head) in pthread::candidates(content) {
            if head.robust_holder().is_some() && is_listed(&content[at..]) {
                self.note_mutex(page * PAGE + at as u64);
            }
        }
    }

    /// Remembers an offset until it turns out not to be a held robust mutex.
    pub(super) fn note_mutex(&mut self, mutex: u64) {
        if self.mutexes.len() < MAX_MUTEXES && self.has_word(mutex + HEAD_BYTES as u64) {
            self.mutexes.insert(mutex);
        }
    }

    /// The remembered mutexes that are still held, each with the TID of its owner.
    pub(in crate::segments) fn robust_owners(&mut self, now: Now) -> io::Result<Vec<(u64, u32)>> {
        let mut owners = Vec::new();
        if self.stall.is_none() {
            for mutex in self.mutexes.clone() {
                owners.extend(self.owner_of(now, mutex)?.map(|owner| (mutex, owner)));
            }
            self.mutexes = owners.iter().map(|(mutex, _)| *mutex).collect();
        }
        self.act(now, None).map(|()| owners)
    }

    /// Releases a mutex if `owner` still holds it. If this node cannot write the page, this only fetches it.
    pub(in crate::segments) fn owner_died(&mut self, now: Now, mutex: u64, owner: u32) -> io::Result<()> {
        let page = mutex / PAGE;
        if self.stall.is_none() && self.owner_of(now, mutex)? == Some(owner) {
            if self.member.access(page) == Some(Access::Write) {
                // Other threads only add FUTEX_WAITERS to the word of a held mutex, so a plain write is enough.
                self.memory.file().write_all_at(&OWNER_DIED.to_ne_bytes(), mutex)?;
                return self.memory.wake(mutex);
            }
            self.member.fetch(now, PageRun::one(page), Access::Write);
        }
        self.act(now, None)
    }

    fn owner_of(&mut self, now: Now, mutex: u64) -> io::Result<Option<u32>> {
        let [first, last] = [mutex, mutex + HEAD_BYTES as u64 - 1].map(|at| at / PAGE);
        if self.member.access(first).is_none() {
            return Ok(None);
        }
        if self.member.access(last).is_none() {
            self.member.fetch(now, PageRun::one(last), Access::Read);
            return Ok(None);
        }
        let mut head = [0; HEAD_BYTES];
        self.memory.file().read_at(&mut head, mutex)?;
        Ok(MutexHead::parse(&head).robust_holder())
    }
}
