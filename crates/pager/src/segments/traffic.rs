//! Counts the pages of a segment that come to this node, and finds those that nodes fight over.

use dunlin_cluster::segment::{Now, PageRun, RunMap};
use dunlin_proto::control::SegmentTraffic;
use dunlin_sys::PAGE;
use std::cmp::Reverse;

/// A page is contended if it comes this often in a second.
const CONTENDED: u32 = 10;
/// How many contended pages are named.
const MAX_NAMED: usize = 4;

/// The arrivals in the present second, and the result of the one before.
#[derive(Debug, Default)]
pub(super) struct TrafficMeter {
    second: u64,
    arrivals: RunMap<u32>,
    last: SegmentTraffic,
}

impl TrafficMeter {
    /// Pages have come.
    pub(super) fn count(&mut self, now: Now, run: PageRun) {
        self.advance(now);
        self.arrivals.update(run, |times| Some(times.unwrap_or(&0) + 1));
    }

    /// The traffic of the last full second.
    pub(super) fn read(&mut self, now: Now) -> SegmentTraffic {
        self.advance(now);
        self.last.clone()
    }

    fn advance(&mut self, now: Now) {
        if now.as_secs() <= self.second {
            return;
        }
        let mut arrivals = std::mem::take(&mut self.arrivals);
        if now.as_secs() > self.second + 1 {
            arrivals = RunMap::default();
        }
        self.second = now.as_secs();
        let pages_per_second = arrivals.iter().map(|(run, times)| run.count() as u32 * times).sum();
        let mut contended = arrivals.select(|times| *times >= CONTENDED);
        contended.sort_by_key(|(_, times)| Reverse(*times));
        let each = |(run, times): (PageRun, u32)| run.pages().map(move |page| (page * PAGE, times));
        let contended = contended.into_iter().flat_map(each).take(MAX_NAMED).collect();
        self.last = SegmentTraffic {
            pages_per_second,
            contended,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pages_that_return_often_are_contended_and_only_for_a_second() {
        let mut meter = TrafficMeter::default();
        meter.count(Now::ZERO, (10..40).into());
        (0..20).for_each(|_| meter.count(Now::ZERO, PageRun::one(2)));
        let traffic = meter.read(Now::from_secs(1));
        assert_eq!((traffic.pages_per_second, traffic.contended), (50, vec![(0x2000, 20)]));
        meter.count(Now::from_secs(1), PageRun::one(2));
        assert_eq!(meter.read(Now::from_secs(3)), SegmentTraffic::default());
    }
}
