//! Records when this daemon has kept a program from running, so that the report of a move can count each such stop.

use dunlin_sys::mutex::lock;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// So many stops are remembered. A move makes a few for each process.
const REMEMBERED: usize = 1 << 16;

/// The latest stops in the order of their ends, each with the PID on this machine.
static STOPS: Mutex<VecDeque<(i32, Range<Instant>)>> = Mutex::new(VecDeque::new());

/// A stop that lasts until this is dropped.
#[derive(Debug)]
pub struct Stopwatch {
    host: i32,
    since: Instant,
}

impl Stopwatch {
    /// The process with this PID on this machine has been stopped since then.
    pub fn start(host: i32, since: Instant) -> Stopwatch {
        Stopwatch { host, since }
    }
}

impl Drop for Stopwatch {
    fn drop(&mut self) {
        let mut stops = lock(&STOPS);
        if stops.len() == REMEMBERED {
            stops.pop_front();
        }
        stops.push_back((self.host, self.since..Instant::now()));
    }
}

/// The stops of one process. Those that overlap count as one.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Stops {
    /// The time of all.
    pub sum: Duration,
    /// That of the longest.
    pub longest: Duration,
}

impl Stops {
    fn of(mut spans: Vec<Range<Instant>>) -> Stops {
        spans.sort_unstable_by_key(|span| span.start);
        spans.dedup_by(|next, joined| {
            let overlaps = next.start <= joined.end;
            if overlaps {
                joined.end = joined.end.max(next.end);
            }
            overlaps
        });
        let lengths = || spans.iter().map(|span| span.end - span.start);
        Stops {
            sum: lengths().sum(),
            longest: lengths().max().unwrap_or_default(),
        }
    }
}

/// The stops that have ended within this time, by the PIDs on this machine.
pub fn within(time: Range<Instant>) -> BTreeMap<i32, Stops> {
    let mut spans = BTreeMap::<i32, Vec<Range<Instant>>>::new();
    let stops = lock(&STOPS);
    let later = stops.iter().rev().take_while(|(_, span)| span.end > time.start);
    for (host, span) in later.filter(|(_, span)| span.end < time.end) {
        spans.entry(*host).or_default().push(span.clone());
    }
    spans.into_iter().map(|(host, own)| (host, Stops::of(own))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stops_that_overlap_count_once() {
        let zero = Instant::now();
        let ms = Duration::from_millis;
        let spans = [(20, 23), (0, 5), (1, 2), (4, 9)].map(|(start, end)| zero + ms(start)..zero + ms(end));
        let expected = Stops {
            sum: ms(12),
            longest: ms(9),
        };
        assert_eq!(Stops::of(spans.to_vec()), expected);
    }
}
