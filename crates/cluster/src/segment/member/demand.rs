//! Guesses from page faults what the threads of a node will need next.
//!
//! - *Read-ahead.* A thread that goes through the memory gets more pages with each fault.
//! - *Short runs.* A solver needs the same few pages of its neighbour in each iteration. The first fault fetches them all.
//! - *Migratory pages.* A lock is read and then written by each node in turn. Such a page is fetched for writing at the
//!   read, which saves the second fault (Cox and Fowler, *Adaptive Cache Coherency for Detecting Migratory Shared Data*, 1993).

use crate::segment::{Access, Now};
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

/// How many runs of faults are followed at the same time.
const MAX_RUNS: usize = 8;
/// The most pages that one fault fetches.
const MAX_PAGES: u64 = 32;
/// The faults of a short run. Two neighbouring pages are often two locks, and read-ahead begins after the longest.
const SHORT: RangeInclusive<u32> = 3..=8;
/// A run ends after this time without a fault.
const RUN_ENDS_AFTER: Duration = Duration::from_millis(5);
/// A page is migratory if a write fault follows a read fault within this time.
const WRITTEN_WITHIN: Duration = Duration::from_millis(1);
/// How often a guess is used. Then the faults must show again that it is right.
const USES: u8 = 16;
/// How many guesses are remembered.
const MAX_GUESSES: usize = 4096;

/// Faults at rising addresses.
#[derive(Debug)]
struct Run {
    /// The page of the last fault.
    page: u64,
    /// How many pages that fault has fetched.
    pages: u64,
    /// How many faults the run has had.
    faults: u32,
    access: Access,
    at: Now,
}

/// The recent faults of a node.
#[derive(Debug, Default)]
pub(super) struct Demand {
    runs: VecDeque<Run>,
    /// By the page and the access of a fault: what to ask for, and how many more times.
    guesses: BTreeMap<(u64, Access), ((Access, u64), u8)>,
}

impl Demand {
    /// Notes a fault that needs another node. Returns the access to ask for, and for how many pages from this one on.
    pub(super) fn fault(&mut self, now: Now, page: u64, access: Access) -> (Access, u64) {
        if let Some((guess, uses @ 1..)) = self.guesses.get_mut(&(page, access)) {
            *uses -= 1;
            return *guess;
        }
        if self.guesses.len() >= MAX_GUESSES {
            self.guesses.clear();
        }
        let has_read = |run: &Run| (run.page, run.access) == (page, Access::Read) && now < run.at + WRITTEN_WITHIN;
        if access == Access::Write && self.runs.iter().any(has_read) {
            self.guesses.insert((page, Access::Read), ((Access::Write, 1), USES));
        }
        let goes_on = |run: &Run| (run.page + run.pages, run.access) == (page, access) && now < run.at + RUN_ENDS_AFTER;
        let before = self.runs.iter().position(goes_on).and_then(|at| self.runs.remove(at));
        let faults = before.map_or(1, |run| run.faults.saturating_add(1));
        if SHORT.contains(&faults) {
            let pages = u64::from(faults);
            self.guesses.insert((page + 1 - pages, access), ((access, pages), USES));
        }
        let pages = MAX_PAGES.min(4u64.saturating_pow(faults.saturating_sub(*SHORT.end())));
        self.runs.truncate(MAX_RUNS - 1);
        self.runs.push_front(Run {
            page,
            pages,
            faults,
            access,
            at: now,
        });
        (access, pages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_runs_at_once_get_more_and_more_pages() {
        let (mut demand, mut page) = (Demand::default(), 0);
        for pages in [1, 1, 1, 1, 1, 1, 1, 1, 4, 16, 32, 32] {
            assert_eq!(demand.fault(Now::ZERO, page, Access::Read), (Access::Read, pages));
            assert_eq!(
                demand.fault(Now::ZERO, 1000 + page, Access::Write),
                (Access::Write, pages)
            );
            page += pages;
        }
    }

    #[test]
    fn a_short_run_comes_at_once_the_next_time() {
        let mut demand = Demand::default();
        for page in 10..15 {
            assert_eq!(demand.fault(Now::ZERO, page, Access::Read), (Access::Read, 1));
        }
        assert_eq!(demand.fault(Now::from_secs(1), 10, Access::Read), (Access::Read, 5));
    }

    #[test]
    fn a_page_that_is_no_longer_written_is_shared_again() {
        let mut demand = Demand::default();
        demand.fault(Now::ZERO, 5, Access::Read);
        demand.fault(Now::ZERO, 5, Access::Write);
        for _ in 0..USES {
            assert_eq!(demand.fault(Now::ZERO, 5, Access::Read), (Access::Write, 1));
        }
        assert_eq!(demand.fault(Now::ZERO, 5, Access::Read), (Access::Read, 1));
    }
}
