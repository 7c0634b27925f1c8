//! Guesses from page faults what the threads of a node will need next.
//!
//! - *Read-ahead.* A thread that goes through the memory gets more pages with each fault. When it waits for the last
//!   of these requests, the next one goes out. So both nodes work at the same time.
//! - *Short runs.* A solver needs the same few pages of its neighbour in each iteration. The first fault fetches them all.
//! - *Migratory pages.* A lock is read and then written by each node in turn. Such a page is fetched for writing at the
//!   read, which saves the second fault (Cox and Fowler, *Adaptive Cache Coherency for Detecting Migratory Shared Data*, 1993).

use crate::segment::{Access, Now};
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

/// How many runs of faults are followed at the same time.
const MAX_RUNS: usize = 8;
/// The most pages that one fault fetches.
const MAX_PAGES: u64 = 32;
/// The faults of a short run. Two neighbouring pages are often two locks, and read-ahead begins after the longest.
const SHORT: RangeInclusive<u32> = 3..=8;
/// A run ends after this time without a fault.
const RUN_ENDS_AFTER: Duration = Duration::from_millis(5);
/// Each page of read-ahead adds this time, which it takes on a link of 100 Mbit/s.
const TIME_PER_PAGE: Duration = Duration::from_micros(350);
/// A page is migratory if a write fault follows a read fault within this time.
const WRITTEN_WITHIN: Duration = Duration::from_millis(1);
/// How often a guess is used. Then the faults must show again that it is right.
const USES: u8 = 16;
/// How many guesses are remembered.
const MAX_GUESSES: usize = 4096;

/// Faults at rising addresses.
#[derive(Debug)]
struct Run {
    /// The first page of the last request.
    page: u64,
    /// How many pages that request has.
    pages: u64,
    /// How many faults the run has had.
    faults: u32,
    access: Access,
    at: Now,
}

impl Run {
    fn lasts(&self, now: Now) -> bool {
        now < self.at + RUN_ENDS_AFTER + TIME_PER_PAGE * (self.pages - 1) as u32
    }
}

/// The recent faults of a node.
#[derive(Debug, Default)]
pub(super) struct Demand {
    runs: VecDeque<Run>,
    /// By the page and the access of a fault: what to ask for, and how many more times.
    guesses: BTreeMap<(u64, Access), ((Access, u64), u8)>,
}

impl Demand {
    /// Notes a fault on a page that is on its way. Returns the further pages to ask for.
    pub(super) fn wait(&mut self, now: Now, page: u64, access: Access) -> Range<u64> {
        // Another thread may wait for the first page. That shows no progress.
        let is_within = |run: &&mut Run| {
            (run.pages, run.access) == (MAX_PAGES, access) && (run.page + 1..run.page + MAX_PAGES).contains(&page)
        };
        let Some(run) = self.runs.iter_mut().filter(|run| run.lasts(now)).find(is_within) else {
            return 0..0;
        };
        (run.page, run.at) = (run.page + MAX_PAGES, now);
        run.page..run.page + MAX_PAGES
    }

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
        let goes_on = |run: &Run| (run.page + run.pages, run.access) == (page, access) && run.lasts(now);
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
    fn a_long_run_outlasts_a_slow_link_and_stays_one_request_ahead() {
        let (mut demand, mut page, mut now, mut pages) = (Demand::default(), 0, Now::ZERO, 0);
        for _ in 0..14 {
            (page, now) = (page + pages, now + Duration::from_micros(330 * pages));
            pages = demand.fault(now, page, Access::Read).1;
        }
        assert_eq!(pages, 32);
        let next = [0, 8, 16, 40].map(|at| demand.wait(now, page + at, Access::Read));
        assert_eq!(next, [0..0, page + 32..page + 64, 0..0, page + 64..page + 96]);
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
