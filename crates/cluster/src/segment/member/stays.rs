//! How long pages stay on a node after they came.
//!
//! A loop that writes several pages needs all of them at once. If each had a stay of its own, two nodes would swap them for
//! ever, and make one step with each swap. So the pages that are fought over are *gathered*: each that comes prolongs the stay of
//! those before it, and all may leave at the same time.

use crate::segment::{Now, PageRun, RunMap};
use std::time::Duration;

/// How long a page stays at least. The daemon installs it in this time, and the thread gets as far as its call of futex(2).
const MIN_STAY: Duration = Duration::from_micros(120);
/// A page that would stay longer is gathered.
const MAX_STAY: Duration = Duration::from_micros(240);
/// After this time, a page is no longer fought over.
const PEACE: Duration = Duration::from_millis(100);
/// A gathering waits for its next page for a *step*: two round trips, within these bounds.
const SHORTEST_STEP: Duration = Duration::from_millis(1);
const LONGEST_STEP: Duration = Duration::from_millis(3);
/// A gathering takes no more pages after so many steps. A page that returns within as many stays twice as long as the last time.
const MAX_STEPS: u32 = 10;

/// How long a page stays.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Stay {
    until: Now,
    time: Duration,
    left_at: Option<Now>,
    /// When its gathering began.
    gathering: Option<Now>,
}

/// Pages that are fought over, and have come one after the other.
#[derive(Debug, Clone, Copy, Default)]
struct Gathering {
    began: Now,
    until: Now,
}

impl Gathering {
    /// Adds a page, or begins anew with it. Returns the beginning, unless the page is too late.
    fn join(&mut self, now: Now, step: Duration) -> Option<Now> {
        if now >= self.until {
            // Of two nodes with half of the pages each, one must give way first. The clock's last digits decide.
            let chance = now.subsec_micros().wrapping_mul(0x9E37_79B9) >> 24;
            (self.began, self.until) = (now, now + step / 2 + step * chance / 256);
        } else if now < self.began + step * MAX_STEPS {
            // The threads get at least as much time with the pages as these took to come.
            self.until = self.until.max(now + step.max(now - self.began));
        } else {
            return None;
        }
        Some(self.began)
    }
}

/// The pages of a node, and how long they stay.
#[derive(Debug, Default)]
pub(super) struct Stays {
    pages: RunMap<Stay>,
    gathering: Gathering,
    /// About the shortest of late.
    round_trip: Option<Duration>,
}

impl Stays {
    /// Until when a page stays, if it still has to.
    pub(super) fn until(&self, now: Now, page: u64) -> Option<Now> {
        let until = self.end_of(self.pages.get(page)?);
        (now < until).then_some(until)
    }

    fn end_of(&self, stay: &Stay) -> Now {
        match stay.gathering == Some(self.gathering.began) {
            true => stay.until.max(self.gathering.until),
            false => stay.until,
        }
    }

    /// Whether another node has wanted a page a short time ago.
    pub(super) fn has_left_lately(&self, now: Now, page: u64) -> bool {
        let left_at = self.pages.get(page).and_then(|stay| stay.left_at);
        left_at.is_some_and(|at| now < at + PEACE)
    }

    /// A beginning of a run whose pages may leave at the same time.
    pub(super) fn alike(&self, now: Now, run: PageRun) -> PageRun {
        match run.count() > 1 && self.pages.within(run).any(|stay| now < self.end_of(stay)) {
            true => self.pages.alike(run),
            false => run,
        }
    }

    /// The arrival of a single page was confirmed after this time.
    pub(super) fn note_round_trip(&mut self, time: Duration) {
        self.round_trip = Some(self.round_trip.map_or(time, |known| time.min(known * 9 / 8)));
    }

    /// Pages have come.
    pub(super) fn came(&mut self, now: Now, run: PageRun) {
        let step = (2 * self.round_trip.unwrap_or_default()).clamp(SHORTEST_STEP, LONGEST_STEP);
        let next = |stay: Option<&Stay>| {
            let stay = stay.copied().unwrap_or_default();
            let left_at = stay.left_at.filter(|at| now < *at + PEACE);
            let time = match left_at {
                Some(at) if now < at + step * MAX_STEPS => (stay.time * 2).clamp(MIN_STAY, 2 * MAX_STAY),
                Some(_) => stay.time.max(MIN_STAY),
                None => MIN_STAY,
            };
            (time, left_at)
        };
        let is_fought_over = self.pages.within(run).any(|stay| next(Some(stay)).0 > MAX_STAY);
        let gathering = is_fought_over.then(|| self.gathering.join(now, step)).flatten();
        self.pages.update(run, |stay| {
            let (time, left_at) = next(stay);
            Some(Stay {
                until: now + time,
                time,
                left_at,
                gathering: gathering.filter(|_| time > MAX_STAY),
            })
        });
    }

    /// Pages leave.
    pub(super) fn left(&mut self, now: Now, run: PageRun) {
        self.pages.update(run, |stay| {
            Some(Stay {
                time: stay.map_or(Duration::ZERO, |stay| stay.time),
                left_at: Some(now),
                ..Stay::default()
            })
        });
    }

    /// Somebody elsewhere was waiting for what has just been written to a page.
    pub(super) fn hand_over(&mut self, now: Now, page: u64) {
        if let Some(stay) = self.pages.get(page) {
            let stay = Stay {
                until: self.end_of(stay).min(now + MIN_STAY),
                time: MIN_STAY,
                left_at: stay.left_at,
                gathering: None,
            };
            self.pages.set(PageRun::one(page), stay);
        }
    }
}
