//! Decides when to wake the threads of one node that sleep in futex(2) on a word of a segment.
//!
//! A kernel wakes only its own threads. But every futex call needs the page of its word, so a call on another node takes
//! a turn of that page. Hence the rule: **after a turn of its page, a sleeper is woken**. That happens at once if the word
//! has changed, and otherwise after [`WAKE_AFTER`]. futex(2) allows wakes without a cause; the thread then sleeps again.
//!
//! While the page is elsewhere, that node [watches](super::Watches) the word. Watches only save time, so they may be lost.

use super::Now;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

/// How long after a turn of their page threads are woken although the word has not changed.
pub(super) const WAKE_AFTER: Duration = Duration::from_millis(250);
/// How long a word is remembered after its last sleeper.
const FORGET_AFTER: Duration = Duration::from_secs(10);

/// For the caller to carry out. Words are named by their offset in the segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SleeperAction {
    /// Have the node with the page report when the word differs from this value.
    Watch(u64, u32),
    /// Get the page of the word for writing. Then call [`Sleepers::page_came`], also if the page was here already.
    Fetch(u64),
}

/// What this node has of a word.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WordState {
    /// The last turn of its page in which this node took part.
    pub turn: u64,
    /// Its value. `None` if the page is elsewhere.
    pub value: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wake {
    /// No other node had the page since the last wake.
    Needless,
    /// The threads are woken when the word differs from `value`, and at the time `by` in any case.
    Owed { value: u32, by: Now },
    /// They are woken when the page is here.
    Due,
}

#[derive(Debug)]
struct Word {
    wake: Wake,
    seen_at: Now,
    /// The turn of the page at the last wake.
    woken_in: u64,
    /// The turn of the page at the last watch.
    watched_in: Option<u64>,
}

/// The words of one segment on which threads of this node sleep, or have slept lately.
#[derive(Debug, Default)]
pub struct Sleepers {
    words: BTreeMap<u64, Word>,
    /// No wake is owed before this time.
    timeout: Option<Now>,
    actions: VecDeque<SleeperAction>,
}

impl Sleepers {
    /// The next action to carry out.
    pub fn poll_action(&mut self) -> Option<SleeperAction> {
        self.actions.pop_front()
    }

    /// When to call [`Sleepers::tick`].
    pub fn next_timeout(&self) -> Option<Now> {
        self.timeout
    }

    /// The known words in a range of offsets.
    pub fn words(&self, offsets: Range<u64>) -> Vec<u64> {
        self.words.range(offsets).map(|(word, _)| *word).collect()
    }

    /// A thread sleeps on a word and expects `value`. The caller must report each sleeping thread again and again.
    pub fn sleeps(&mut self, now: Now, word: u64, value: u32, state: WordState) {
        let known = self.words.entry(word).or_insert(Word {
            wake: Wake::Needless,
            seen_at: now,
            woken_in: 0,
            watched_in: None,
        });
        known.seen_at = now;
        let by = match known.wake {
            Wake::Needless if state.value.is_some() && state.turn == known.woken_in => {
                self.timeout.get_or_insert(now + FORGET_AFTER);
                return;
            }
            Wake::Needless => now + WAKE_AFTER,
            Wake::Owed { by, .. } => by,
            Wake::Due => return,
        };
        known.wake = Wake::Owed { value, by };
        self.timeout = Some(self.timeout.map_or(by, |at| at.min(by)));
        match state.value {
            Some(found) if found != value => self.changed(word),
            None if known.watched_in.replace(state.turn) != Some(state.turn) => {
                self.actions.push_back(SleeperAction::Watch(word, value));
            }
            Some(_) | None => {}
        }
    }

    /// A watched word has changed.
    pub fn changed(&mut self, word: u64) {
        if let Some(known) = self.words.get_mut(&word)
            && let Wake::Owed { .. } = known.wake
        {
            known.wake = Wake::Due;
            self.actions.push_back(SleeperAction::Fetch(word));
        }
    }

    /// The page of a word is here, or lost. Returns whether the caller must wake all threads that sleep on the word.
    pub fn page_came(&mut self, word: u64, state: WordState) -> bool {
        let Some(known) = self.words.get_mut(&word) else {
            return false;
        };
        let wakes = match known.wake {
            Wake::Needless => false,
            Wake::Owed { value, .. } => state.value != Some(value),
            Wake::Due => true,
        };
        if wakes {
            (known.wake, known.woken_in) = (Wake::Needless, state.turn);
        }
        wakes
    }

    /// Begins the wakes whose time has come, and forgets unused words.
    pub fn tick(&mut self, now: Now) {
        if self.timeout.is_none_or(|at| now < at) {
            return;
        }
        self.words
            .retain(|_, known| known.wake != Wake::Needless || now < known.seen_at + FORGET_AFTER);
        let owed = self.words.iter().filter_map(|(word, known)| match known.wake {
            Wake::Owed { by, .. } => Some((*word, by)),
            Wake::Needless | Wake::Due => None,
        });
        let (due, later): (Vec<_>, Vec<_>) = owed.partition(|(_, by)| *by <= now);
        self.timeout = later.into_iter().map(|(_, by)| by).min();
        due.into_iter().for_each(|(word, _)| self.changed(word));
    }
}
