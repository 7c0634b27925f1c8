//! Threads that sleep and wake each other by futex(2). Each page has one word, whose offset is the number of the page.
//!
//! As in Linux, a call needs its page for writing and wakes only threads of its own node.

use super::{Event, Node, PAGES, TROUBLE, World};
use dunlin_cluster::segment::{Access, Now, SleeperAction, Sleepers, Watches, WordState, WordWatch};
use dunlin_proto::ids::Slot;
use std::collections::BTreeMap;
use std::time::Duration;

/// The futexes of one node.
#[derive(Default)]
pub(super) struct Futexes {
    /// The kernel's queues: for each word with sleepers, the value that they expect, and when another node tried to wake them.
    asleep: BTreeMap<u64, (u32, Option<Now>)>,
    sleepers: Sleepers,
    watches: Watches,
}

impl Futexes {
    pub(super) fn lose_daemon(&mut self) {
        (self.sleepers, self.watches) = Default::default();
    }
}

impl Node {
    /// The word of page 0 never changes. The others come back to their old values.
    fn word(&self, page: u64) -> Option<u32> {
        self.memory
            .get(&page)
            .map(|found| (found.value / 8 % (page + 1)) as u32)
    }

    fn word_state(&self, page: u64) -> Option<WordState> {
        Some(WordState {
            turn: self.member.as_ref()?.turn(page),
            value: self.word(page),
        })
    }

    /// A page has come, or is lost.
    pub(super) fn wake_sleepers(&mut self, page: u64) {
        if self
            .word_state(page)
            .is_some_and(|state| self.futexes.sleepers.page_came(page, state))
        {
            self.futexes.asleep.remove(&page);
        }
    }
}

impl World {
    /// A thread of a node may call futex(2), and the daemon looks after the sleepers.
    pub(super) fn use_futexes(&mut self, slot: Slot) {
        let (now, page) = (self.now, self.rng.below(PAGES));
        let Some(node) = self.nodes.get_mut(&slot) else { return };
        if now < TROUBLE && node.memory.get(&page).is_some_and(|found| found.is_writable) && self.rng.chance(200) {
            if self.rng.chance(700) {
                let value = node.word(page).unwrap();
                node.futexes.asleep.entry(page).or_insert((value, None));
            } else {
                node.futexes.asleep.remove(&page);
                for (_, woken_at) in self
                    .nodes
                    .values_mut()
                    .filter_map(|other| other.futexes.asleep.get_mut(&page))
                {
                    woken_at.get_or_insert(now);
                    self.remote_wakes += 1;
                }
            }
        }
        self.tend_sleepers(slot, page);
        self.push(Duration::from_millis(1), Event::Futexes(slot));
    }

    fn tend_sleepers(&mut self, slot: Slot, page: u64) {
        let (now, node) = (self.now, self.nodes.get_mut(&slot).unwrap());
        let Some(state) = node.word_state(page) else { return };
        // A scan is rare, so a page may have left and come back since the last one.
        if let Some((value, _)) = node.futexes.asleep.get(&page).filter(|_| self.rng.chance(500)) {
            node.futexes.sleepers.sleeps(now, page, *value, state);
        }
        node.futexes.sleepers.tick(now);
        let (mut asked, mut changed) = (Vec::new(), node.futexes.watches.due(now));
        changed.retain(|watch| node.word(watch.word).is_some_and(|value| value != watch.value));
        changed.iter().for_each(|watch| node.futexes.watches.remove(watch));
        while let Some(action) = node.futexes.sleepers.poll_action() {
            match action {
                SleeperAction::Watch(word, value) => asked.push(WordWatch {
                    word,
                    value,
                    sleeper: slot,
                    hops: 0,
                }),
                SleeperAction::Fetch(word) => node.member.as_mut().unwrap().fault(now, word, Access::Write),
            }
        }
        if self.rng.chance(self.faults.loss) {
            return;
        }
        for (at, node) in &mut self.nodes {
            for watch in asked.iter().filter(|watch| node.memory.contains_key(&watch.word)) {
                node.futexes.watches.add(now, watch);
            }
            for watch in changed.iter().filter(|watch| watch.sleeper == *at) {
                node.futexes.sleepers.changed(watch.word);
            }
        }
    }

    /// In the end, no thread sleeps that another one has tried to wake.
    pub(super) fn check_wakes(&self) -> Result<(), String> {
        for (slot, node) in &self.nodes {
            if let Some((page, (_, at))) = node.futexes.asleep.iter().find(|(_, (_, at))| at.is_some()) {
                return Err(format!("{slot} has lost the wake of page {page} at {at:?}"));
            }
        }
        Ok(())
    }
}
