//! Watches words on which threads of other nodes sleep.
//!
//! Only the node that has a page can see when another thread changes a word of it. It looks often at first, and less often
//! while nothing changes.

use super::Now;
use super::sleepers::WAKE_AFTER;
use dunlin_proto::ids::Slot;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two looks at a word.
const MIN_PAUSE: Duration = Duration::from_micros(20);
const MAX_PAUSE: Duration = Duration::from_millis(1);
/// How many words can be watched in a segment.
const MAX_WATCHES: usize = 4096;

/// A word on which threads sleep in futex(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WordWatch {
    /// The offset of the word in the segment.
    pub word: u64,
    /// The value that the threads expect.
    pub value: u32,
    /// The node of the threads.
    pub sleeper: Slot,
    /// How often the message was passed on, because the page was not where it was sought.
    pub hops: u8,
}

#[derive(Debug)]
struct Watched {
    value: u32,
    asked_at: Now,
    at: Now,
}

/// The watched words of a segment, each with the node of the sleepers.
#[derive(Debug, Default)]
pub struct Watches(BTreeMap<(u64, Slot), Watched>);

impl Watches {
    /// Watches a word until its sleepers are woken anyway.
    pub fn add(&mut self, now: Now, watch: &WordWatch) {
        let watched = Watched {
            value: watch.value,
            asked_at: now,
            at: now + MIN_PAUSE,
        };
        if self.0.len() < MAX_WATCHES {
            self.0.insert((watch.word, watch.sleeper), watched);
        }
    }

    /// When to call [`Watches::due`].
    pub fn next_timeout(&self) -> Option<Now> {
        self.0.values().map(|watched| watched.at).min()
    }

    /// The watches whose words have to be looked at now. They are looked at later next time.
    pub fn due(&mut self, now: Now) -> Vec<WordWatch> {
        self.0.retain(|_, watched| now < watched.asked_at + WAKE_AFTER);
        let due = self.0.iter_mut().filter(|(_, watched)| watched.at <= now);
        due.map(|((word, sleeper), watched)| {
            watched.at = now + (now.saturating_sub(watched.asked_at) / 4).clamp(MIN_PAUSE, MAX_PAUSE);
            watch(*word, *sleeper, watched)
        })
        .collect()
    }

    /// Ends a watch, because the word has changed.
    pub fn remove(&mut self, watch: &WordWatch) {
        self.0.remove(&(watch.word, watch.sleeper));
    }

    /// Takes out the watches of a range of words, because its page leaves.
    pub fn take(&mut self, from: u64, to: u64) -> Vec<WordWatch> {
        let keys: Vec<_> = self
            .0
            .range((from, Slot(0))..(to, Slot(0)))
            .map(|(key, _)| *key)
            .collect();
        let take = |key: &(u64, Slot)| Some(watch(key.0, key.1, &self.0.remove(key)?));
        keys.iter().filter_map(take).collect()
    }
}

fn watch(word: u64, sleeper: Slot, watched: &Watched) -> WordWatch {
    WordWatch {
        word,
        value: watched.value,
        sleeper,
        hops: 0,
    }
}
