//! What this node knows of its segments, apart from their pages.

use super::records::{SegmentRecord, Stage};
use dunlin_peers::timers::{Next, Timer, Watched};
use dunlin_process::memory::shared::Memory;
use dunlin_proto::ids::SegmentId;
use dunlin_sys::sysv::Attachment;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a segment stays for a process that is about to move.
pub(super) const FOR_MOVE: Duration = Duration::from_secs(10);
/// How long it stays for a process that is about to open or map it.
pub(super) const FOR_CALL: Duration = Duration::from_secs(2);

/// One segment.
pub(super) struct Row {
    pub(super) record: SegmentRecord,
    /// The processes have System V memory mapped as a file, which the kernel does not count. This keeps it in use.
    pub(super) attachment: Option<Attachment>,
    /// Until then, the segment counts as used here.
    pub(super) pinned_until: Instant,
    /// When another node last joined. Only the manager knows that.
    pub(super) joined_at: Instant,
    /// When a process that uses it last left this node.
    pub(super) departed_at: Instant,
    /// The reboots of other nodes before this time are dealt with.
    pub(super) reboots_until: Instant,
    /// The manager is just asking the other nodes to end the segment.
    pub(super) is_closing: bool,
    /// The other nodes use it without this one, because they have called this one dead.
    pub(super) is_isolated: bool,
    /// Each read or write of the shm service has a reference.
    pub(super) calls: Arc<()>,
}

impl Row {
    /// Whether other nodes may count on this one for the segment.
    pub(super) fn is_member(&self) -> bool {
        self.record.stage != Stage::Ending && !self.is_isolated
    }

    pub(super) fn is_pinned(&self) -> bool {
        Instant::now() < self.pinned_until
    }
}

/// All segments of this node.
#[derive(Default)]
pub(super) struct Table(Watched<BTreeMap<SegmentId, Row>>);

impl Table {
    /// Adds a segment. Whatever an earlier daemon may have seen counts as having happened now.
    pub(super) fn insert(&self, record: SegmentRecord, attachment: Option<Attachment>) {
        let now = Instant::now();
        let row = Row {
            record,
            attachment,
            pinned_until: now + FOR_CALL,
            joined_at: now,
            departed_at: now,
            reboots_until: now,
            is_closing: false,
            is_isolated: false,
            calls: Arc::default(),
        };
        self.0.lock().insert(row.record.segment, row);
    }

    pub(super) fn remove(&self, segment: SegmentId) {
        self.0.lock().remove(&segment);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Starts a timer that calls `work` while there are segments. `work` returns the next pause.
    pub(super) fn repeat<T: Send + Sync + 'static>(
        self: &Arc<Self>,
        timer: Timer<'_>,
        part: &Arc<T>,
        mut work: impl FnMut(&Arc<T>) -> Duration + Send + 'static,
    ) -> io::Result<()> {
        const FIRST_WITHIN: Duration = Duration::from_millis(500);
        let (timer, table) = (timer.polls(FIRST_WITHIN, self.0.when_any()), self.clone());
        timer.start(part, move |part| match table.is_empty() {
            true => Next::Idle,
            false => Next::After(work(part)),
        })
    }

    /// Reads or changes a row. `None` if there is no such segment.
    pub(super) fn with<T>(&self, segment: SegmentId, work: impl FnOnce(&mut Row) -> T) -> Option<T> {
        self.0.lock().get_mut(&segment).map(work)
    }

    pub(super) fn get(&self, segment: SegmentId) -> Option<SegmentRecord> {
        self.with(segment, |row| row.record.clone())
    }

    pub(super) fn of_memory(&self, memory: Memory) -> Option<SegmentRecord> {
        self.find(|record| record.memory == memory)
    }

    /// The segment of this memory, if its pages come and go.
    pub(super) fn shared(&self, memory: Memory) -> Option<SegmentRecord> {
        self.of_memory(memory).filter(|record| record.stage == Stage::Shared)
    }

    pub(super) fn find(&self, test: impl Fn(&SegmentRecord) -> bool) -> Option<SegmentRecord> {
        self.0
            .lock()
            .values()
            .map(|row| &row.record)
            .find(|record| test(record))
            .cloned()
    }

    /// Keeps a segment from ending for some time, and returns its stage. If the manager is just closing it, this waits for
    /// the outcome, which takes a few seconds at most.
    pub(super) fn pin(&self, segment: SegmentId, time: Duration) -> Option<Stage> {
        let is_settled = |all: &BTreeMap<SegmentId, Row>| all.get(&segment).is_none_or(|row| !row.is_closing);
        loop {
            let pin = |row: &mut Row| {
                row.pinned_until = row.pinned_until.max(Instant::now() + time);
                (!row.is_closing).then_some(row.record.stage)
            };
            match self.with(segment, pin)? {
                Some(stage) => return Some(stage),
                None => _ = self.0.wait_until(Duration::MAX, is_settled),
            }
        }
    }

    pub(super) fn unpin(&self, segment: SegmentId) {
        self.with(segment, |row| row.pinned_until = Instant::now());
    }
}
