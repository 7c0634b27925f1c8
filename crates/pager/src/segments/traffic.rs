//! Counts the pages of a segment that come to this node, and finds those that nodes fight over.

use dunlin_cluster::segment::Now;
use dunlin_proto::control::SegmentTraffic;
use dunlin_sys::PAGE;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A page is contended if it comes this often in a second.
const CONTENDED: u32 = 10;
/// How many contended pages are named.
const MAX_NAMED: usize = 4;

/// The arrivals in the present second, and the result of the one before.
#[derive(Debug, Default)]
pub(super) struct TrafficMeter {
    second: u64,
    arrivals: BTreeMap<u64, u32>,
    last: SegmentTraffic,
}

impl TrafficMeter {
    /// A page has come.
    pub(super) fn count(&mut self, now: Now, page: u64) {
        self.advance(now);
        *self.arrivals.entry(page).or_default() += 1;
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
            arrivals.clear();
        }
        self.second = now.as_secs();
        let pages_per_second = arrivals.values().sum();
        let mut contended: Vec<_> = arrivals.into_iter().filter(|(_, times)| *times >= CONTENDED).collect();
        contended.sort_by_key(|(_, times)| Reverse(*times));
        let named = contended.into_iter().take(MAX_NAMED);
        let contended = named.map(|(page, times)| (page * PAGE, times)).collect();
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
        (10..40).chain([2; 20]).for_each(|page| meter.count(Now::ZERO, page));
        let traffic = meter.read(Now::from_secs(1));
        assert_eq!((traffic.pages_per_second, traffic.contended), (50, vec![(0x2000, 20)]));
        meter.count(Now::from_secs(1), 2);
        assert_eq!(meter.read(Now::from_secs(3)), SegmentTraffic::default());
    }
}
