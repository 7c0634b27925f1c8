//! How long pages stay on a node after they came.

use crate::segment::{Now, PageRun, RunMap};
use std::time::Duration;

/// How long a page stays at least. The daemon installs it in this time, and the thread gets as far as its call of futex(2).
const MIN_STAY: Duration = Duration::from_micros(120);
/// How long a page stays at most that several nodes write all the time.
const MAX_STAY: Duration = Duration::from_millis(1);
/// A page that returns within this time stays twice as long as the last time.
const RETURNS_SOON: Duration = Duration::from_millis(10);
/// After this time, a page is no longer fought over.
const PEACE: Duration = Duration::from_millis(100);

/// How long a page stays.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Stay {
    until: Now,
    time: Duration,
    left_at: Option<Now>,
}

/// The pages of a node, and how long they stay.
#[derive(Debug, Default)]
pub(super) struct Stays(RunMap<Stay>);

impl Stays {
    /// Until when a page stays, if it still has to.
    pub(super) fn until(&self, now: Now, page: u64) -> Option<Now> {
        let until = self.0.get(page)?.until;
        (now < until).then_some(until)
    }

    /// Whether another node has wanted a page a short time ago.
    pub(super) fn has_left_lately(&self, now: Now, page: u64) -> bool {
        let left_at = self.0.get(page).and_then(|stay| stay.left_at);
        left_at.is_some_and(|at| now < at + PEACE)
    }

    /// A beginning of a run whose pages may leave at the same time.
    pub(super) fn alike(&self, now: Now, run: PageRun) -> PageRun {
        match run.count() > 1 && self.0.within(run).any(|stay| now < stay.until) {
            true => self.0.alike(run),
            false => run,
        }
    }

    /// Pages have come.
    pub(super) fn came(&mut self, now: Now, run: PageRun) {
        self.0.update(run, |stay| {
            let stay = stay.copied().unwrap_or_default();
            let left_at = stay.left_at.filter(|at| now < *at + PEACE);
            let time = match left_at {
                Some(at) if now < at + RETURNS_SOON => (stay.time * 2).clamp(MIN_STAY, MAX_STAY),
                Some(_) => stay.time.max(MIN_STAY),
                None => MIN_STAY,
            };
            let until = now + time;
            Some(Stay { until, time, left_at })
        });
    }

    /// Pages leave.
    pub(super) fn left(&mut self, now: Now, run: PageRun) {
        let (until, left_at) = (Now::ZERO, Some(now));
        self.0.update(run, |stay| {
            let time = stay.map_or(Duration::ZERO, |stay| stay.time);
            Some(Stay { until, time, left_at })
        });
    }

    /// Somebody elsewhere was waiting for what has just been written to a page.
    pub(super) fn hand_over(&mut self, now: Now, page: u64) {
        if let Some(&stay) = self.0.get(page) {
            let (time, until) = (MIN_STAY, stay.until.min(now + MIN_STAY));
            self.0.set(PageRun::one(page), Stay { time, until, ..stay });
        }
    }
}
