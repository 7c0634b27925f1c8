//! Guesses from page faults what the threads of a node will need next.
//!
//! - *Read-ahead.* A thread that goes through the memory gets more pages with each fault.
//! - *Migratory pages.* A lock is read and then written by each node in turn. Such a page is fetched for writing at the
//!   read, which saves the second fault (Cox and Fowler, *Adaptive Cache Coherency for Detecting Migratory Shared Data*, 1993).

use crate::segment::{Access, Now};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// How many runs of faults are followed at the same time.
const MAX_RUNS: usize = 8;
/// The most pages that one fault fetches.
const MAX_PAGES: u64 = 32;
/// A run ends after this time without a fault.
const RUN_ENDS_AFTER: Duration = Duration::from_millis(5);
/// A page is migratory if a write fault follows a read fault within this time.
const WRITTEN_WITHIN: Duration = Duration::from_millis(1);
/// After this many read faults, a migratory page must prove again that it is one.
const GUESSES: u8 = 16;
const MAX_MIGRATORY: usize = 4096;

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
    /// The migratory pages, each with the guesses that are left.
    migratory: BTreeMap<u64, u8>,
}

impl Demand {
    /// Notes a fault that needs another node. Returns the access to ask for, and for how many pages from this one on.
    pub(super) fn fault(&mut self, now: Now, page: u64, access: Access) -> (Access, u64) {
        if access == Access::Read
            && let Some(guesses @ 1..) = self.migratory.get_mut(&page)
        {
            *guesses -= 1;
            return (Access::Write, 1);
        }
        let has_read = |run: &Run| (run.page, run.access) == (page, Access::Read) && now < run.at + WRITTEN_WITHIN;
        if access == Access::Write && self.runs.iter().any(has_read) {
            if self.migratory.len() == MAX_MIGRATORY {
                self.migratory.clear();
            }
            self.migratory.insert(page, GUESSES);
        }
        let goes_on = |run: &Run| (run.page + run.pages, run.access) == (page, access) && now < run.at + RUN_ENDS_AFTER;
        let before = self.runs.iter().position(goes_on).and_then(|at| self.runs.remove(at));
        let faults = before.map_or(1, |run| run.faults.saturating_add(1));
        // Two neighbouring pages are often two locks. So read-ahead begins with the third.
        let pages = MAX_PAGES.min(3u64.saturating_pow(faults.saturating_sub(2)));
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
        for pages in [1, 1, 3, 9, 27, 32, 32] {
            assert_eq!(demand.fault(Now::ZERO, page, Access::Read), (Access::Read, pages));
            assert_eq!(
                demand.fault(Now::ZERO, 1000 + page, Access::Write),
                (Access::Write, pages)
            );
            page += pages;
        }
    }

    #[test]
    fn a_page_that_is_no_longer_written_is_shared_again() {
        let mut demand = Demand::default();
        demand.fault(Now::ZERO, 5, Access::Read);
        demand.fault(Now::ZERO, 5, Access::Write);
        for _ in 0..GUESSES {
            assert_eq!(demand.fault(Now::ZERO, 5, Access::Read), (Access::Write, 1));
        }
        assert_eq!(demand.fault(Now::ZERO, 5, Access::Read), (Access::Read, 1));
    }
}
