//! Keeps the delays of moves from adding up in a periodic timer.
//!
//! Linux shows only the time that remains, so a timer is read a little late. A relative one is set late as well. A node
//! therefore remembers when each timer that it has set should expire, and passes that phase on to the next node.

use super::{NANOS, now_ns};
use dunlin_sys::mutex::lock;
use rustix::time::{ClockId, timerfd_gettime};
use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::sync::Mutex;

/// A timer that is forgotten keeps the delay of one move.
const MAX_KNOWN: usize = 4096;
const LOOKS: usize = 4;

static KNOWN: Mutex<VecDeque<Known>> = Mutex::new(VecDeque::new());

/// The timers of one process that have the same clock and interval. All times are by this daemon's clocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Period {
    pub(super) host: i32,
    pub(super) clock: ClockId,
    pub(super) interval_ns: i64,
}

struct Known {
    period: Period,
    /// The bounds of a real expiration. They tell whether the program has set the timer since.
    real_ns: (i64, i64),
    wanted_ns: i64,
}

impl Period {
    /// Notes a timer that was just set.
    pub(super) fn remember(self, fd: BorrowedFd<'_>, wanted_ns: i64) {
        let Some(real_ns) = self.measure(fd) else { return };
        let mut known = lock(&KNOWN);
        known.truncate(MAX_KNOWN - 1);
        known.push_front(Known {
            period: self,
            real_ns,
            wanted_ns,
        });
    }

    /// Takes the known delay off an expiration that was read.
    pub(super) fn correct(self, fd: BorrowedFd<'_>, read_ns: i64) -> i64 {
        read_ns - self.delay(fd, read_ns).unwrap_or(0)
    }

    fn delay(self, fd: BorrowedFd<'_>, read_ns: i64) -> Option<i64> {
        let (earliest, latest) = self.measure(fd)?;
        let since = |now: i64, then: i64| now.saturating_sub(then).rem_euclid(self.interval_ns);
        let overlaps = |(from, to): (i64, i64)| since(latest, from) <= (latest - earliest) + (to - from);
        let known = lock(&KNOWN);
        let same = known.iter().find(|it| it.period == self && overlaps(it.real_ns))?;
        Some(since(read_ns, same.wanted_ns)).filter(|delay| *delay < self.interval_ns / 2)
    }

    /// The bounds of the next expiration. `None` unless the timer is periodic and armed.
    fn measure(self, fd: BorrowedFd<'_>) -> Option<(i64, i64)> {
        let look = |_| {
            let (before, left, after) = (
                now_ns(self.clock),
                timerfd_gettime(fd).ok()?.it_value,
                now_ns(self.clock),
            );
            let left = Some(left.tv_sec * NANOS + left.tv_nsec).filter(|left| *left > 0)?;
            before.checked_add(left).zip(after.checked_add(left))
        };
        (0..LOOKS)
            .filter(|_| self.interval_ns > 0)
            .filter_map(look)
            .min_by_key(|(from, to)| to - from)
    }
}
