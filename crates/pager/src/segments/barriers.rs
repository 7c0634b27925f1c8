//! Holds pages back until what their processes did before has reached the other nodes.
//!
//! A process writes to a pipe and then releases a lock in shared memory. The next owner of the lock writes, too. Its
//! bytes must come second, even if it runs on the node of the pipe. So the page must not overtake the first bytes.

use super::message::{SegmentBody, SegmentMsg};
use dunlin_cluster::segment::Now;
use dunlin_proto::ids::{SegmentId, Slot};
use std::time::Duration;

/// How often the barriers are checked.
const CHECK_EVERY: Duration = Duration::from_micros(200);
/// A message is dropped after this time, or if so many pages wait. It is repeated like any that is lost.
const MAX_WAIT: Duration = Duration::from_secs(2);
const MAX_PAGES: u64 = 4096;

/// Tells whether a page may leave now. It must not block.
pub type Barrier = Box<dyn Fn() -> bool + Send>;

/// The messages that wait at barriers.
#[derive(Default)]
pub(super) struct Barriers {
    waiting: Vec<(Now, Barrier, (Slot, SegmentMsg))>,
    checked_at: Now,
}

impl Barriers {
    /// Takes new messages, and returns all that may be sent now.
    pub(super) fn pass(
        &mut self,
        now: Now,
        new: impl Iterator<Item = (Slot, SegmentMsg)>,
        barrier: impl Fn(SegmentId) -> Option<Barrier>,
    ) -> Vec<(Slot, SegmentMsg)> {
        self.checked_at = now;
        self.waiting.retain(|(since, ..)| now < *since + MAX_WAIT);
        let open = self.waiting.extract_if(.., |(_, is_open, _)| is_open());
        let mut free: Vec<_> = open.map(|(.., message)| message).collect();
        for (to, message) in new {
            let has_page = matches!(message.body, SegmentBody::Page { content: Some(_), .. });
            match has_page.then(|| barrier(message.segment)).flatten() {
                None => free.push((to, message)),
                Some(barrier) if self.pages() < MAX_PAGES => self.waiting.push((now, barrier, (to, message))),
                Some(_) => {}
            }
        }
        free
    }

    fn pages(&self) -> u64 {
        self.waiting.iter().map(|(.., (_, message))| message.pages()).sum()
    }

    pub(super) fn next_timeout(&self) -> Option<Now> {
        (!self.waiting.is_empty()).then_some(self.checked_at + CHECK_EVERY)
    }
}
