//! Connections to peers that nobody uses at present.

use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

pub(super) struct Pool {
    /// How many are kept for each node.
    most: usize,
    /// How long one is kept.
    lasts: Duration,
    pub(super) channels: Mutex<BTreeMap<Slot, Vec<(Instant, Channel)>>>,
}

impl Pool {
    pub(super) fn new(most: usize, lasts: Duration) -> Pool {
        let channels = Mutex::default();
        Pool { most, lasts, channels }
    }

    /// Takes the newest connection that can be used.
    pub(super) fn take(&self, to: Slot) -> Option<Channel> {
        let mut channels = lock(&self.channels);
        let known = channels.get_mut(&to)?;
        // An unused connection has nothing to read. If it has, even the end of the stream, the peer has given it up.
        let is_usable = |(since, channel): &(Instant, Channel)| since.elapsed() < self.lasts && !channel.is_readable();
        Some(std::iter::from_fn(|| known.pop()).find(is_usable)?.1)
    }

    pub(super) fn put(&self, to: Slot, channel: Channel) {
        let mut channels = lock(&self.channels);
        let known = channels.entry(to).or_default();
        known.retain(|(since, _)| since.elapsed() < self.lasts);
        if known.len() < self.most {
            known.push((Instant::now(), channel));
        }
    }

    /// Closes the connections to all other nodes.
    pub(super) fn retain(&self, is_kept: impl Fn(Slot) -> bool) {
        lock(&self.channels).retain(|node, _| is_kept(*node));
    }
}
