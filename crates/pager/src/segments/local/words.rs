//! The words on which threads sleep while their pages are on another node.

use super::Local;
use crate::segments::message::{SegmentBody, SegmentMsg};
use dunlin_cluster::segment::{Access, Body, Now, PageMsg, PageRun, SleeperAction, WordState, WordWatch};
use dunlin_proto::ids::Slot;
use dunlin_sys::PAGE;
use dunlin_sys::pthread::OWNER_AT;
use std::io;
use std::ops::Range;

impl Local {
    /// Whether there is a word at this offset. A mapping can be longer than the memory.
    pub(in crate::segments) fn has_word(&self, offset: u64) -> bool {
        offset / (PAGE) < self.memory.pages() && offset.is_multiple_of(4)
    }

    /// Watches a word, or has the node do so that has the page.
    pub(in crate::segments) fn watch(&mut self, now: Now, watch: WordWatch) -> io::Result<()> {
        /// The sleepers of a watch that is dropped are woken later.
        const MAX_HOPS: u8 = 8;
        let page = watch.word / PAGE;
        if self.member.access(page).is_some() {
            self.watches.add(now, &watch);
            return self.look_at(now, &watch);
        }
        let owner = match &self.manager {
            Some(manager) => manager.owner(page),
            None => Some(self.managed_by),
        };
        if let Some(to) = owner.filter(|to| *to != self.here && watch.hops < MAX_HOPS) {
            let hops = watch.hops + 1;
            self.post(to, SegmentBody::Watch(WordWatch { hops, ..watch }));
        }
        Ok(())
    }

    /// A thread of this node sleeps on a word and expects `value`.
    pub(in crate::segments) fn sleeps(&mut self, now: Now, word: u64, value: u32) -> io::Result<()> {
        if self.has_word(word) && self.stall.is_none() {
            let state = self.word_state(word)?;
            self.sleepers.sleeps(now, word, value, state);
            self.note_mutex(word);
            // A shim sleeps on another field of its mutex.
            self.note_mutex(word.saturating_sub(OWNER_AT as u64));
        }
        self.act(now, None)
    }

    pub(super) fn act_for_sleepers(&mut self, now: Now, action: SleeperAction) -> io::Result<()> {
        match action {
            SleeperAction::Watch(word, value) => self.watch(
                now,
                WordWatch {
                    word,
                    value,
                    sleeper: self.here,
                    hops: 0,
                },
            ),
            SleeperAction::Fetch(word) => {
                self.member.fault(now, word / PAGE, Access::Write);
                Ok(())
            }
        }
    }

    /// Wakes the threads that have waited for pages, which are here now.
    pub(super) fn wake_sleepers(&mut self, now: Now, run: PageRun) -> io::Result<()> {
        for word in self.sleepers.words(offsets(run)) {
            let state = self.word_state(word)?;
            if self.sleepers.page_came(word, state) {
                self.member.hand_over(now, word / PAGE);
                self.memory.wake(word)?;
            }
        }
        Ok(())
    }

    /// Wakes the threads that sleep on a lost page, so that they get their SIGBUS.
    pub(super) fn page_is_lost(&mut self, page: u64) -> io::Result<()> {
        for word in self.sleepers.words(offsets(PageRun::one(page))) {
            let state = self.word_state(word)?;
            // The wake fills the hole with zeros for a moment, and no process may see those.
            if self.sleepers.page_came(word, state) && self.spaces.iter_mut().all(|space| space.poison(page)) {
                self.memory.wake(word)?;
                self.memory.punch(page..page + 1)?;
            }
        }
        Ok(())
    }

    fn word_state(&self, word: u64) -> io::Result<WordState> {
        let page = word / PAGE;
        let value = self.member.access(page).map(|_| self.memory.word(word)).transpose()?;
        Ok(WordState {
            turn: self.member.turn(page),
            value,
        })
    }

    /// Tells the sleepers' node if a watched word has changed.
    pub(super) fn look_at(&mut self, now: Now, watch: &WordWatch) -> io::Result<()> {
        if self.memory.word(watch.word)? != watch.value {
            self.watches.remove(watch);
            self.member.hand_over(now, watch.word / PAGE);
            match watch.sleeper == self.here {
                true => self.sleepers.changed(watch.word),
                false => self.post(watch.sleeper, SegmentBody::Changed(watch.word)),
            }
            // The sleepers' node would ask for the page next.
            if let Some(manager) = self.manager.as_mut().filter(|_| !self.dead.contains(&watch.sleeper)) {
                let (page, body) = (watch.word / PAGE, Body::Want(Access::Write));
                manager.receive(now, watch.sleeper, PageMsg::new(PageRun::one(page), 0, body));
            }
        }
        Ok(())
    }

    /// Has the next node watch the words of pages that are about to leave.
    pub(super) fn pages_leave(&mut self, now: Now, run: PageRun, to: Slot) -> io::Result<()> {
        for word in self.sleepers.words(offsets(run)) {
            let page = word / PAGE;
            if self.memory.has(page) && self.memory.has_sleepers(word) {
                let away = WordState {
                    turn: self.member.turn(page),
                    value: None,
                };
                self.sleepers.sleeps(now, word, self.memory.word(word)?, away);
            }
        }
        for watch in self.watches.take(run.start * PAGE, run.end * PAGE) {
            if watch.sleeper != to {
                self.passed_watches.push(watch);
            }
        }
        Ok(())
    }

    fn post(&mut self, to: Slot, body: SegmentBody) {
        if to != self.here {
            self.outbox.push((to, SegmentMsg::new(self.id, body)));
        }
    }
}

pub(super) fn offsets(run: PageRun) -> Range<u64> {
    run.start * PAGE..run.end * PAGE
}
