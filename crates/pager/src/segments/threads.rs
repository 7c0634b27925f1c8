//! The threads that serve segments: one for the page faults and timeouts, and one for the messages of each other node.

use super::priority::Priority;
use super::{BELL, SegmentMsg, Segments, report};
use dunlin_cluster::segment::Now;
use dunlin_proto::ids::Slot;
use dunlin_transport::Channel;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use std::io::{self, BufReader};
use std::sync::Weak;
use std::time::Duration;

/// How often to look for processes that have ended.
const LIFE_CHECK: Duration = Duration::from_secs(1);
/// How many bytes of messages are read at once.
const READ_BYTES: usize = 64 << 10;
/// How many messages that have come together are handled before the answers are sent.
const MAX_BATCH: usize = 64;

impl Segments {
    /// Handles the messages of another node until the connection ends.
    pub fn serve(&self, from: Slot, channel: Channel) -> io::Result<()> {
        let mut priority = Priority::new(self.now());
        let mut messages = BufReader::with_capacity(READ_BYTES, channel);
        let mut batch = Vec::new();
        loop {
            match SegmentMsg::read(&mut messages) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                message => batch.push(message?),
            }
            if !messages.buffer().is_empty() && batch.len() < MAX_BATCH {
                continue;
            }
            let (mut state, now) = (self.lock(), self.now());
            for message in batch.drain(..) {
                let id = message.segment;
                match state.segments.get_mut(&id) {
                    // A user can break a segment of his own, for instance by truncating its file. The others go on.
                    Some(segment) => drop(report(id, segment.receive(now, from, message))),
                    None => tracing::debug!(segment = %id, %from, "a message about a segment that is not here"),
                }
            }
            self.finish(&mut state);
            drop(state);
            priority.update(now);
        }
    }

    /// Waits for page faults, or until a state machine wants to act. Returns the keys of the address spaces that have
    /// messages.
    fn wait(&self) -> Vec<u64> {
        let mut state = self.lock();
        let now = self.now();
        state.wakes_at = state
            .next_timeout()
            .map_or(now + LIFE_CHECK, |at| at.min(now + LIFE_CHECK));
        let left = state.wakes_at.saturating_sub(now);
        drop(state);
        let timeout = Timespec {
            tv_sec: left.as_secs() as i64,
            tv_nsec: i64::from(left.subsec_nanos()),
        };
        // epoll_wait(2) counts in milliseconds.
        let _ = poll(&mut [PollFd::new(&self.common.epoll, PollFlags::IN)], Some(&timeout));
        let mut events: Vec<epoll::Event> = Vec::with_capacity(64);
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        let _ = epoll::wait(
            &self.common.epoll,
            rustix::buffer::spare_capacity(&mut events),
            Some(&now),
        );
        let keys: Vec<u64> = events.iter().map(|event| event.data.u64()).collect();
        if keys.contains(&BELL) {
            self.bell.clear();
        }
        keys
    }
}

pub(super) fn answer_faults(segments: &Weak<Segments>) {
    let mut priority = Priority::new(Now::ZERO);
    let mut checked_at = Now::ZERO;
    while let Some(segments) = segments.upgrade() {
        let keys = segments.wait();
        let (mut state, now) = (segments.lock(), segments.now());
        // This thread is awake, so nobody needs to ring for it.
        state.wakes_at = Now::ZERO;
        let is_check_due = now >= checked_at + LIFE_CHECK;
        for (id, segment) in &mut state.segments {
            for key in &keys {
                report(*id, segment.read_events(now, *key));
            }
            if segment.next_timeout().is_some_and(|at| at <= now) {
                report(*id, segment.tick(now));
            }
            if is_check_due {
                segment.check_life();
            }
        }
        if is_check_due {
            checked_at = now;
        }
        segments.finish(&mut state);
        let has_segments = !state.segments.is_empty();
        drop(state);
        if has_segments {
            priority.update(now);
        }
    }
}
