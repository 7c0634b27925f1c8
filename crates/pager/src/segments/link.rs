//! The connections that carry the messages about segments.
//!
//! A message may be lost: whoever needs the answer repeats it. Nothing here waits, because one thread serves all nodes.
//! A node sends on its newest connection with a peer, whichever end has opened it. So an answer carries the TCP
//! acknowledgement of its request.

use super::connection::Connection;
use super::{SegmentMsg, Segments};
use dunlin_cluster::segment::Now;
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use std::collections::BTreeMap;
use std::io;
use std::thread;
use std::time::Duration;

/// The pause before the next attempt to connect.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// How many bytes may wait for a connection.
const MAX_QUEUED_BYTES: usize = 16 << 20;

#[derive(Default)]
struct Link {
    /// At most one that each end has opened. The newest is the last.
    connections: Vec<Connection>,
    /// Encoded messages, and when they must be sent.
    queued: Vec<u8>,
    send_at: Option<Now>,
    is_connecting: bool,
    retry_at: Now,
}

/// The connections with other nodes.
#[derive(Default)]
pub(super) struct Links(BTreeMap<Slot, Link>);

impl Links {
    /// Uses a new connection in place of the last one that the same end has opened.
    pub(super) fn add(&mut self, node: Slot, new: Connection) {
        let link = self.0.entry(node).or_default();
        link.connections.retain(|old| old.is_accepted() != new.is_accepted());
        link.connections.push(new);
        link.send_at = Some(Now::ZERO);
    }

    /// Queues a message. It is sent with the next one to this node, or at the time `by`.
    pub(super) fn queue(&mut self, to: Slot, message: &SegmentMsg, by: Now) {
        let link = self.0.entry(to).or_default();
        link.send_at = Some(link.send_at.map_or(by, |at| at.min(by)));
        let parts = message.parts();
        if link.queued.len() < MAX_QUEUED_BYTES
            && let Err(error) = parts.iter().try_for_each(|part| frame::append(part, &mut link.queued))
        {
            tracing::error!(%error, "a message about a segment cannot be encoded");
        }
    }

    /// Sends what is due, by one write for each node. Opens missing connections in the background.
    pub(super) fn flush(&mut self, segments: &Segments, now: Now) {
        for (node, link) in &mut self.0 {
            if link.send_at.take_if(|at| *at <= now).is_none() {
                continue;
            }
            if let Some(connection) = link.connections.last_mut() {
                if !is_usable(*node, connection.send(now, &mut link.queued)) {
                    link.connections.pop();
                }
            } else if !link.is_connecting && now >= link.retry_at {
                link.is_connecting = is_usable(*node, connect(segments, *node));
            }
            if !link.is_connecting || !link.connections.is_empty() {
                link.queued.clear();
                link.queued.shrink_to(1 << 20);
            }
        }
    }

    /// Reads the messages that have come. `ready` has the keys that epoll has reported.
    pub(super) fn receive(&mut self, now: Now, ready: &[u64], mut deliver: impl FnMut(Slot, SegmentMsg)) {
        for (node, link) in &mut self.0 {
            let mut deliver = |message: SegmentMsg| deliver(*node, message);
            link.connections
                .retain_mut(|connection| is_usable(*node, connection.serve(now, ready, &mut deliver)));
        }
    }

    /// When to call [`Links::receive`] and [`Links::flush`] although epoll reports nothing.
    pub(super) fn next_timeout(&self) -> Option<Now> {
        let timeout = |link: &Link| match link.connections.iter().any(Connection::has_more) {
            true => Some(Now::ZERO),
            false => link.send_at,
        };
        self.0.values().filter_map(timeout).min()
    }
}

fn is_usable(node: Slot, done: io::Result<()>) -> bool {
    done.inspect_err(|error| tracing::info!(%node, %error, "the connection for segments is lost"))
        .is_ok()
}

fn connect(segments: &Segments, to: Slot) -> io::Result<()> {
    let segments = segments.me.clone();
    let connect = move || {
        let Some(segments) = segments.upgrade() else { return };
        let channel = segments.common.outside.connect(to);
        let mut state = lock(&segments.state);
        let opened = channel.and_then(|channel| Connection::new(&segments.common, channel, None));
        let is_open = is_usable(to, opened.map(|connection| state.links.add(to, connection)));
        let link = state.links.0.entry(to).or_default();
        (link.is_connecting, link.retry_at) = (false, segments.now() + RETRY_AFTER);
        if !is_open {
            link.queued.clear();
        }
        segments.finish(&mut state);
    };
    let thread = thread::Builder::new().name("segments link".into());
    thread.spawn(connect).map(drop)
}
