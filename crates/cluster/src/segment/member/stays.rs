//! How long pages stay on a node after they came.

use super::Now;
use std::collections::BTreeMap;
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
#[derive(Debug, Clone, Copy, Default)]
struct Stay {
    until: Now,
    time: Duration,
    left_at: Option<Now>,
}

/// The pages of a node, and how long they stay.
#[derive(Debug, Default)]
pub(super) struct Stays(BTreeMap<u64, Stay>);

impl Stays {
    /// Until when a page stays, if it still has to.
    pub(super) fn until(&self, now: Now, page: u64) -> Option<Now> {
        let until = self.0.get(&page)?.until;
        (now < until).then_some(until)
    }

    /// Whether another node has wanted a page a short time ago.
    pub(super) fn has_left_lately(&self, now: Now, page: u64) -> bool {
        let left_at = self.0.get(&page).and_then(|stay| stay.left_at);
        left_at.is_some_and(|at| now < at + PEACE)
    }

    /// A page has come.
    pub(super) fn came(&mut self, now: Now, page: u64) {
        let stay = self.0.entry(page).or_default();
        let away = stay.left_at.map_or(PEACE, |left| now.saturating_sub(left));
        stay.time = match away {
            _ if away < RETURNS_SOON => (stay.time * 2).clamp(MIN_STAY, MAX_STAY),
            _ if away < PEACE => stay.time.max(MIN_STAY),
            _ => MIN_STAY,
        };
        stay.until = now + stay.time;
    }

    /// A page leaves.
    pub(super) fn left(&mut self, now: Now, page: u64) {
        self.0.entry(page).or_default().left_at = Some(now);
    }

    /// Somebody elsewhere was waiting for what has just been written to a page.
    pub(super) fn hand_over(&mut self, now: Now, page: u64) {
        if let Some(stay) = self.0.get_mut(&page) {
            stay.time = MIN_STAY;
            stay.until = stay.until.min(now + MIN_STAY);
        }
    }
}
