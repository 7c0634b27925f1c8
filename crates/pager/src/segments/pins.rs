//! Fetches pages for a reader or writer that makes no page faults, and keeps them on this node.

use super::Segments;
use dunlin_cluster::segment::Access;
use dunlin_proto::ids::SegmentId;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const SHORTEST_PAUSE: Duration = Duration::from_micros(100);
const LONGEST_PAUSE: Duration = Duration::from_millis(10);

impl Segments {
    /// Calls `work` while these pages are here. Returns `None` if the segment ends first, or if no page comes for `patience`.
    pub fn with_pages<T>(
        &self,
        id: SegmentId,
        pages: Range<u64>,
        access: Access,
        patience: Duration,
        work: impl FnOnce() -> T,
    ) -> Option<T> {
        let reader = self.common.keys.fetch_add(1, Ordering::Relaxed);
        let (mut reached, mut reached_at) = (pages.start, Instant::now());
        let are_here = loop {
            match self.with_segment(id, |segment, now| segment.pin(now, reader, pages.clone(), access)) {
                Some(Some(next)) if next == pages.end => break true,
                Some(Some(next)) if next > reached => (reached, reached_at) = (next, Instant::now()),
                Some(_) if reached_at.elapsed() < patience => {}
                Some(_) | None => break false,
            }
            std::thread::sleep((reached_at.elapsed() / 4).clamp(SHORTEST_PAUSE, LONGEST_PAUSE));
        };
        let result = are_here.then(work);
        self.with_segment(id, |segment, _| {
            segment.member.unpin(reader);
            Ok(())
        });
        result
    }
}
