//! Guesses from page faults what the threads of a node will need next.
//!
//! - *Read-ahead.* A thread that goes through the memory gets more pages with each fault. It gets what it uses in a few
//!   milliseconds, so both nodes work at the same time and a slow link has no long queue.
//! - *Short runs.* A solver needs the same few pages of its neighbour in each iteration. The first fault fetches them all.
//! - *Migratory pages.* A lock is read and then written by each node in turn. Such a page is fetched for writing at the
//!   read, which saves the second fault (Cox and Fowler, *Adaptive Cache Coherency for Detecting Migratory Shared Data*, 1993).

use crate::segment::{Access, LONGEST_RUN, Now};
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

/// How many sweeps are followed at the same time.
const MAX_SWEEPS: usize = 8;
/// Read-ahead grows to the least of these numbers of pages by the count of faults, and beyond that by the thread's pace.
const AHEAD: RangeInclusive<u64> = 2 * LONGEST_RUN..=512;
/// For how long the pages that are read ahead should keep a thread busy.
const AHEAD_FOR: Duration = Duration::from_millis(4);
/// The faults of a short run. Two neighbouring pages are often two locks, and read-ahead begins after the longest.
const SHORT: RangeInclusive<u32> = 3..=8;
/// A sweep ends after this time without a fault.
const ENDS_AFTER: Duration = Duration::from_millis(5);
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
struct Sweep {
    /// The page and the time of the first fault.
    began: (u64, Now),
    /// The page and the time of the last one.
    page: u64,
    at: Now,
    /// The pages before this one were asked for.
    end: u64,
    faults: u32,
    access: Access,
}

impl Sweep {
    fn lasts(&self, now: Now) -> bool {
        now < self.at + ENDS_AFTER + TIME_PER_PAGE * (self.end - self.page - 1) as u32
    }

    /// Notes the next fault. Returns the further pages to ask for.
    fn advance(&mut self, now: Now, page: u64) -> Range<u64> {
        (self.page, self.at, self.faults) = (page, now, self.faults.saturating_add(1));
        let end = match 4u64.saturating_pow(self.faults.saturating_sub(*SHORT.end())) {
            few if few < *AHEAD.start() => page + few,
            _ => {
                let (passed, time) = (page - self.began.0, now.saturating_sub(self.began.1));
                // The pages behind the end of a sweep may be in use elsewhere. So it reads at most a quarter too far.
                let paced = passed as f64 * AHEAD_FOR.div_duration_f64(time.max(4 * AHEAD_FOR));
                (page + (paced as u64).clamp(*AHEAD.start(), *AHEAD.end())) / LONGEST_RUN * LONGEST_RUN
            }
        };
        let further = self.end..self.end.max(end);
        self.end = further.end;
        further
    }
}

/// The recent faults of a node.
#[derive(Debug, Default)]
pub(super) struct Demand {
    sweeps: VecDeque<Sweep>,
    /// By the page and the access of a fault: what to ask for, and how many more times.
    guesses: BTreeMap<(u64, Access), ((Access, u64), u8)>,
}

impl Demand {
    /// Notes a fault on a page that is on its way. Returns the further pages to ask for.
    pub(super) fn wait(&mut self, now: Now, page: u64, access: Access) -> Range<u64> {
        // Another thread may wait for the page of the last fault. That shows no progress.
        let goes_on = |sweep: &&mut Sweep| sweep.access == access && (sweep.page + 1..sweep.end).contains(&page);
        let sweep = self.sweeps.iter_mut().filter(|sweep| sweep.lasts(now)).find(goes_on);
        sweep.map_or(0..0, |sweep| sweep.advance(now, page))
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
        let has_read = |it: &Sweep| (it.page, it.access) == (page, Access::Read) && now < it.at + WRITTEN_WITHIN;
        if access == Access::Write && self.sweeps.iter().any(has_read) {
            self.guesses.insert((page, Access::Read), ((Access::Write, 1), USES));
        }
        let goes_on = |sweep: &Sweep| (sweep.end, sweep.access) == (page, access) && sweep.lasts(now);
        let before = self
            .sweeps
            .iter()
            .position(goes_on)
            .and_then(|at| self.sweeps.remove(at));
        let mut sweep = before.unwrap_or(Sweep {
            began: (page, now),
            page,
            at: now,
            end: page,
            faults: 0,
            access,
        });
        let pages = sweep.advance(now, page).end - page;
        if SHORT.contains(&sweep.faults) {
            self.guesses
                .insert((sweep.began.0, access), ((access, sweep.faults.into()), USES));
        }
        self.sweeps.truncate(MAX_SWEEPS - 1);
        self.sweeps.push_front(sweep);
        (access, pages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_sweeps_at_once_get_more_and_more_pages() {
        let (mut demand, mut page) = (Demand::default(), 0);
        for pages in [1, 1, 1, 1, 1, 1, 1, 1, 4, 16, 36, 64] {
            assert_eq!(demand.fault(Now::ZERO, page, Access::Read), (Access::Read, pages));
            assert_eq!(
                demand.fault(Now::ZERO, 1024 + page, Access::Write),
                (Access::Write, pages)
            );
            page += pages;
        }
    }

    #[test]
    fn read_ahead_follows_the_pace_of_the_link() {
        for (micros_per_page, ahead) in [(330, 64), (30, 128), (1, 512)] {
            let at = |page| Now::from_micros(micros_per_page * page);
            let (mut demand, mut page, mut pages) = (Demand::default(), 0, 0);
            for _ in 0..40 {
                page += pages;
                pages = demand.fault(at(page), page, Access::Read).1;
            }
            assert_eq!(pages, ahead);
            let next = [0, 8, 32].map(|step| demand.wait(at(page + step), page + step, Access::Read).count());
            assert_eq!(next, [0, 0, 32]);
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
