//! Keeps the delays of moves from adding up in a periodic timer.
//!
//! Linux shows only the time that remains, so a timer is read a little late. A relative one is set late as well. A node
//! therefore remembers when each timer that it has set should expire, and passes that phase on to the next node.

use super::{NANOS, now_ns};
use dunlin_sys::mutex::lock;
use dunlin_sys::nr;
use dunlin_sys::script::{Answers, Buffer, Script};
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
pub struct Period {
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
    /// For timers of timer_create(2) and setitimer(2), which a move sets by CLOCK_MONOTONIC. `None` without an interval.
    pub fn monotonic(host: i32, interval_ns: u64) -> Option<Period> {
        let interval_ns = i64::try_from(interval_ns).ok().filter(|it| *it > 0)?;
        Some(Period {
            host,
            clock: ClockId::Monotonic,
            interval_ns,
        })
    }

    /// Notes a timer that was just set.
    pub(super) fn remember(self, fd: BorrowedFd<'_>, wanted_ns: i64) {
        if let Some(real_ns) = self.measure(fd) {
            self.remember_between(real_ns, wanted_ns);
        }
    }

    /// Notes a timer that will expire within these bounds, and should at `wanted_ns`.
    pub fn remember_between(self, real_ns: (i64, i64), wanted_ns: i64) {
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
        read_ns
            - self
                .measure(fd)
                .and_then(|real_ns| self.delay(real_ns, read_ns))
                .unwrap_or(0)
    }

    /// When a timer should expire that will do so within these bounds.
    pub fn correct_between(self, real_ns: (i64, i64)) -> i64 {
        real_ns.1 - self.delay(real_ns, real_ns.1).unwrap_or(0)
    }

    fn delay(self, (earliest, latest): (i64, i64), read_ns: i64) -> Option<i64> {
        let since = |now: i64, then: i64| now.saturating_sub(then).rem_euclid(self.interval_ns);
        let overlaps = |(from, to): (i64, i64)| since(latest, from) <= (latest - earliest) + (to - from);
        let known = lock(&KNOWN);
        let same = known.iter().find(|it| it.period == self && overlaps(it.real_ns))?;
        // A reading that is a little early would look like a delay of nearly an interval.
        let set_late = same.real_ns.0.saturating_sub(same.wanted_ns).max(0) % self.interval_ns;
        Some(since(read_ns, same.wanted_ns)).filter(|delay| delay - set_late < self.interval_ns / 2)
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

/// Whether a clock stands still during a freeze: CLOCK_PROCESS_CPUTIME_ID, CLOCK_THREAD_CPUTIME_ID, or that of another task.
pub fn is_cpu_clock(clock: i32) -> bool {
    matches!(clock, ..0 | 2 | 3)
}

/// Reads the process's clock before and after some calls of a script.
pub struct Stopwatch([Buffer; 2]);

impl Stopwatch {
    /// `add` adds the calls.
    pub fn around<'a, T>(script: &mut Script<'a>, add: impl FnOnce(&mut Script<'a>) -> T) -> (Stopwatch, T) {
        let read = |script: &mut Script<'a>| {
            let time = script.space(16);
            script.call(
                "clock_gettime",
                nr::CLOCK_GETTIME,
                &[ClockId::Monotonic as u64, time.address],
            );
            time
        };
        let (before, added, after) = (read(script), add(script), read(script));
        (Stopwatch([before, after]), added)
    }

    /// The bounds of an expiration that was `left_ns` away in one of the calls. The process's clock is `offset_ns` ahead
    /// of this daemon's.
    pub fn expiration(&self, answers: &Answers<'_>, offset_ns: i64, left_ns: u64) -> Option<(i64, i64)> {
        let [earliest, latest] = self.0.map(|time| {
            let bytes = answers.bytes(time);
            let [seconds, nanos] = [*bytes.first_chunk()?, *bytes.last_chunk()?].map(i64::from_le_bytes);
            seconds
                .checked_mul(NANOS)?
                .checked_add(nanos)?
                .checked_sub(offset_ns)?
                .checked_add_unsigned(left_ns)
        });
        earliest.zip(latest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_is_taken_off_until_the_program_sets_its_timer_anew() {
        let period = Period::monotonic(-1, 1000).unwrap();
        period.remember_between((5090, 5100), 5000);
        assert_eq!(period.correct_between((8095, 8110)), 8000);
        assert_eq!(period.correct_between((8200, 8210)), 8210);
    }

    #[test]
    fn a_delay_of_most_of_an_interval_is_taken_off() {
        let period = Period::monotonic(-2, 1000).unwrap();
        period.remember_between((5790, 5800), 5000);
        assert_eq!(period.correct_between((8795, 8810)), 8000);
    }
}
