//! The thread that serves all segments: their page faults, the messages of other nodes, and timeouts.

use super::connection::Connection;
use super::priority::Priority;
use super::{BELL, SegmentMsg, Segments, State, report};
use dunlin_cluster::segment::Now;
use dunlin_proto::ids::Slot;
use dunlin_sys::epoll;
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Weak, mpsc};
use std::time::Duration;

/// How often to look for processes that have ended.
const LIFE_CHECK: Duration = Duration::from_secs(1);
/// How often a thread without segments looks whether its owner is gone.
const OWNER_CHECK: Duration = Duration::from_secs(60);
/// The answers about so many pages are sent together. Their receiver works on them while the next ones are made.
const ANSWERED_AT_ONCE: u64 = 12;
/// So many kept pages of a segment keep their memory after their confirmation. The page of a lock soon needs it again.
const SPARE_PAGES: u64 = 8;

impl Segments {
    /// Serves a connection that another node has opened. Returns when it has ended.
    pub fn serve(&self, from: Slot, channel: Channel) -> io::Result<()> {
        let (acceptor, ended) = mpsc::channel();
        let mut state = lock(&self.state);
        state
            .links
            .add(from, Connection::new(&self.common, channel, Some(acceptor))?);
        self.finish(&mut state);
        drop(state);
        let _ = ended.recv();
        Ok(())
    }

    /// Waits for page faults or messages. Returns the keys of the address spaces and connections that have some.
    fn wait(&self, until: Now) -> Vec<u64> {
        let ready = epoll::wait(self.common.epoll.as_fd(), until.saturating_sub(self.now()));
        if ready.contains(&BELL) {
            self.bell.clear();
        }
        ready
    }
}

impl State {
    fn deliver(&mut self, now: Now, messages: impl IntoIterator<Item = (Slot, SegmentMsg)>) {
        for (from, message) in messages {
            let id = message.segment;
            match self.segments.get_mut(&id) {
                // Users can break their own segments, for instance by truncating a file. The others go on.
                Some(segment) => drop(report(id, segment.receive(now, from, message))),
                None => tracing::debug!(segment = %id, %from, "a message about a segment that is not here"),
            }
        }
    }

    fn answer_faults_and_timeouts(&mut self, now: Now, ready: &[u64]) {
        for (id, segment) in &mut self.segments {
            for key in ready {
                report(*id, segment.read_events(now, *key));
            }
            if segment.next_timeout().is_some_and(|at| at <= now) {
                report(*id, segment.tick(now));
            }
        }
    }
}

pub(super) fn run(segments: &Weak<Segments>) {
    let mut priority = Priority::new(Now::ZERO);
    let (mut checked_at, mut ready) = (Now::ZERO, Vec::new());
    while let Some(segments) = segments.upgrade() {
        let (mut state, now) = (lock(&segments.state), segments.now());
        // This thread is awake, so nobody needs to ring for it.
        state.wakes_at = Now::ZERO;
        let (mut urgent, mut confirmations) = (Vec::new(), Vec::new());
        state
            .links
            .receive(now, &ready, |from, message| match message.is_confirmation() {
                true => confirmations.push((from, message)),
                false => urgent.push((from, message)),
            });
        let mut pages = 0;
        for (from, message) in urgent {
            if pages >= ANSWERED_AT_ONCE {
                pages = 0;
                segments.finish(&mut state);
            }
            pages += message.pages();
            state.deliver(now, [(from, message)]);
        }
        state.answer_faults_and_timeouts(now, &ready);
        segments.finish(&mut state);
        // The rest is done while the answers are on their way.
        if !confirmations.is_empty() {
            state.deliver(now, confirmations);
            segments.finish(&mut state);
        }
        let is_check_due = now >= checked_at + LIFE_CHECK;
        let spare = if is_check_due { 0 } else { SPARE_PAGES };
        for (id, segment) in &mut state.segments {
            report(*id, segment.journal.free_forgotten(spare));
        }
        if is_check_due {
            checked_at = now;
            state.segments.values_mut().for_each(|segment| segment.check_life());
        }
        let has_segments = !state.segments.is_empty();
        let longest = if has_segments { LIFE_CHECK } else { OWNER_CHECK };
        let until = state.next_timeout().unwrap_or(Now::MAX).min(now + longest);
        state.wakes_at = until;
        drop(state);
        // A peer can keep this thread busy without any segment.
        if has_segments || !ready.is_empty() {
            priority.update(now);
        }
        ready = segments.wait(until);
    }
}
