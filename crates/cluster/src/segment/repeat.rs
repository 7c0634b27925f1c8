//! When to repeat a message that was not answered.

use super::Now;
use std::time::Duration;

/// The pause before the first repetition.
const FIRST: Duration = Duration::from_millis(20);
const LONGEST: Duration = Duration::from_millis(500);

/// When to repeat a message. The pause doubles each time. Otherwise a node that is slow to answer would get more and more
/// to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Repeat {
    pub(super) at: Now,
    pause: Duration,
}

impl Repeat {
    /// For a message of an earlier daemon.
    pub(super) fn at_once(now: Now) -> Repeat {
        Repeat { at: now, pause: FIRST }
    }

    /// For a message that is sent for the first time.
    pub(super) fn first(now: Now) -> Repeat {
        Repeat {
            at: now + FIRST,
            pause: FIRST,
        }
    }

    /// When the message was last sent.
    pub(super) fn sent_at(self) -> Now {
        self.at.saturating_sub(self.pause)
    }

    /// For a message that is repeated now.
    pub(super) fn next(self, now: Now) -> Repeat {
        let pause = LONGEST.min(self.pause * 2);
        Repeat { at: now + pause, pause }
    }
}
