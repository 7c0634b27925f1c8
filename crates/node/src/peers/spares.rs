//! Connections that are encrypted already, and wait for a purpose.
//!
//! A handshake takes milliseconds of the CPUs at both ends. Before a program is stopped for a move, the connections for its pages
//! are made ready, so that it does not wait for that.

use super::{GREET_WITHIN, Peers};
use crate::ticker;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long a member may leave a connection without a purpose.
pub(super) const WAITS_FOR: Duration = Duration::from_secs(30);
/// How long such a connection is used. The other end must not give it up just then.
const USED_WITHIN: Duration = Duration::from_secs(20);
/// How many are kept for each node.
const MAX_SPARES: usize = 8;

/// The spare connections of this node.
#[derive(Debug, Default)]
pub struct Spares(Mutex<BTreeMap<Slot, Vec<(Instant, Channel)>>>);

impl Spares {
    /// Takes a connection that can be used.
    pub(super) fn take(&self, to: Slot) -> Option<Channel> {
        let mut spares = lock(&self.0);
        let known = spares.get_mut(&to)?;
        known.retain(|(since, channel)| since.elapsed() < USED_WITHIN && !channel.is_readable());
        known.pop().map(|(_, channel)| channel)
    }

    pub(super) fn forget(&self, to: Slot) {
        lock(&self.0).remove(&to);
    }

    pub(super) fn put(&self, to: Slot, channel: Channel) {
        let mut spares = lock(&self.0);
        let known = spares.entry(to).or_default();
        known.retain(|(since, _)| since.elapsed() < USED_WITHIN);
        if known.len() < MAX_SPARES {
            known.push((Instant::now(), channel));
        }
    }
}

impl Peers {
    /// Makes `count` connections to a node ready on a thread of its own. The next calls of [`Peers::open`] then need no handshake.
    /// If that fails, they make their connections themselves.
    pub fn make_ready(self: &Arc<Self>, to: Slot, count: usize) {
        let peers = self.clone();
        let connect = move || {
            for _ in 0..count {
                let node = peers.members.node(to);
                let Some(Ok(channel)) = node.map(|node| peers.connect(&node, Instant::now() + GREET_WITHIN)) else {
                    return;
                };
                peers.spares.put(to, channel);
            }
        };
        // Without a thread, there are no spare connections.
        let _ = ticker::spawn("spares", connect);
    }
}
