//! Measures how long a program is held up by its waits for pages.
//!
//! A *stall* is a series of waits between which the program hardly runs, so its clients see one pause.

use std::ops::Range;
use std::time::{Duration, Instant};

/// A program that has run for so long without a wait has made progress.
const PROGRESS: Duration = Duration::from_millis(2);

/// The stalls of one address space.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    latest: Option<Range<Instant>>,
    longest: Duration,
}

impl Stalls {
    /// Adds the wait of one thread. Waits come in the order of their ends.
    pub(super) fn add(&mut self, wait: Range<Instant>) {
        let continued = self.latest.take().filter(|stall| wait.start < stall.end + PROGRESS);
        let start = continued.map_or(wait.start, |stall| stall.start.min(wait.start));
        self.longest = self.longest.max(wait.end - start);
        self.latest = Some(start..wait.end);
    }

    pub(super) fn longest(&self) -> Duration {
        self.longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_without_progress_between_them_are_one_stall() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let mut stalls = Stalls::default();
        // Two threads wait side by side, and the next wait follows at once.
        for (start, end) in [(1, 4), (0, 5), (6, 9), (20, 27)] {
            stalls.add(at(start)..at(end));
        }
        assert_eq!(stalls.longest(), Duration::from_millis(9));
    }
}
