//! The right to make names in the root without asking. The daemon grants and ends it; see docs/design/shm.md.

use dunlin_sys::mutex::lock;
use rustix::event::PollFlags;
use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Nodes that take turns must not pay for a request with each name.
const ASK_EVERY: Duration = Duration::from_secs(1);

type Names = BTreeMap<Vec<u8>, u32>;

#[derive(Default)]
pub(super) struct Monopoly {
    /// The connection whose end ends it, and the names that other nodes had at its beginning.
    granted: Mutex<Option<(UnixStream, Names)>>,
    asked_at: Mutex<Option<Instant>>,
}

impl Monopoly {
    /// Whether no other node has a name of the root, or can make it before the present step has ended.
    pub fn covers(&self, name: &[u8]) -> bool {
        let mut granted = lock(&self.granted);
        granted.take_if(|(line, _)| dunlin_sys::poll::until(&*line, PollFlags::IN, Instant::now()).unwrap_or(true));
        granted.as_ref().is_some_and(|(_, foreign)| !foreign.contains_key(name))
    }

    /// Whether the caller should ask for the monopoly now.
    pub fn is_due(&self) -> bool {
        let mut asked_at = lock(&self.asked_at);
        let is_due = lock(&self.granted).is_none() && asked_at.is_none_or(|at| at.elapsed() > ASK_EVERY);
        if is_due {
            *asked_at = Some(Instant::now());
        }
        is_due
    }

    pub fn begin(&self, line: UnixStream, foreign: Names) {
        *lock(&self.granted) = Some((line, foreign));
    }

    pub fn end(&self) {
        *lock(&self.granted) = None;
    }
}
