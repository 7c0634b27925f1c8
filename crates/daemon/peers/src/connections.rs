//! Opens connections to peers.

use super::{GREET_WITHIN, MAX_HELLO_BYTES, PeerError, Peers, connect};
use crate::timers;
use crate::untrusted::DeadlineStream;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, NodeKey};
use dunlin_proto::peer::{Hello, Purpose, Welcome};
use dunlin_proto::{OLDEST_PROTOCOL, PROTOCOL};
use dunlin_transport::Channel;
use std::io;
use std::sync::Arc;
use std::time::Instant;

/// Replaces error texts that do not help, like "resource temporarily unavailable" for a timeout.
pub(super) fn in_words(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
            io::Error::new(io::ErrorKind::TimedOut, "no answer in time")
        }
        io::ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "it closed the connection"),
        _ => error,
    }
}

impl Peers {
    /// Opens a connection for one purpose. The stream has no timeouts.
    pub fn open(&self, to: Slot, purpose: Purpose) -> Result<Channel, PeerError> {
        self.open_until(to, purpose, Instant::now() + GREET_WITHIN)
    }

    pub(super) fn open_until(&self, to: Slot, purpose: Purpose, deadline: Instant) -> Result<Channel, PeerError> {
        let node = self.members.node(to).ok_or(PeerError::Unknown(to))?;
        if node.is_away {
            return Err(PeerError::Away(node.name));
        }
        let is_for_pages = matches!(purpose, Purpose::Pages(_));
        let hello = self.hello(purpose);
        let greet = |channel: Channel| {
            // A peer that has closed the connection may have said why.
            let written = DeadlineStream::new(&channel, deadline).write_frame(&hello);
            let welcome = DeadlineStream::new(&channel, deadline).read_frame::<Welcome>(MAX_HELLO_BYTES)?;
            written.map(|()| (channel, welcome))
        };
        // The peer may just have given a spare connection up.
        let greeted = match is_for_pages.then(|| self.spares.take(to)).flatten().map(greet) {
            Some(Ok(greeted)) => Ok(greeted),
            Some(Err(_)) | None => self.connect(&node, is_for_pages, deadline).and_then(greet),
        };
        if greeted.as_ref().err().is_none_or(dunlin_transport::is_key_refused) {
            self.members.note_trust(to, greeted.is_ok());
        }
        match greeted {
            Ok((channel, Welcome::Accepted { .. })) => Ok(channel),
            Ok((_, Welcome::Refused { reason })) => Err(PeerError::Refused {
                name: node.name,
                reason,
            }),
            Err(source) => Err(PeerError::Unreachable {
                name: node.name,
                address: node.address,
                source: in_words(source),
            }),
        }
    }

    pub(super) fn hello(&self, purpose: Purpose) -> Hello {
        Hello {
            protocol: PROTOCOL,
            oldest: OLDEST_PROTOCOL,
            cluster: self.cluster.clone(),
            from: self.own(),
            boot: self.boot,
            purpose,
        }
    }

    /// Makes an encrypted connection, without a greeting.
    fn connect(&self, node: &ClusterNode, is_for_pages: bool, deadline: Instant) -> io::Result<Channel> {
        let keys: Vec<NodeKey> = [Some(node.key), node.next_key].into_iter().flatten().collect();
        let stream = connect::connect(node.address, self.source, deadline)?;
        match is_for_pages {
            true => self.endpoint().connect_for_splicing(stream, &keys, deadline),
            false => self.endpoint().connect(stream, &keys, deadline),
        }
    }

    /// Opens a TCP connection to a node's daemon, without encryption and greeting.
    pub fn connect_plain(&self, to: Slot) -> io::Result<std::net::TcpStream> {
        let node = self.members.node(to).ok_or(io::ErrorKind::NotFound)?;
        connect::connect(node.address, self.source, Instant::now() + GREET_WITHIN)
    }

    /// Makes `count` connections for pages ready on a thread of its own. The next calls of [`Peers::open`] then need no
    /// handshake, which takes milliseconds of the CPUs at both ends. If that fails, they make their connections themselves.
    pub fn make_ready(self: &Arc<Self>, to: Slot, count: usize) {
        let peers = self.clone();
        // Without a thread, there are no spare connections.
        let _ = timers::spawn("spares", move || {
            for _ in 0..count {
                let Some(node) = peers.members.node(to) else { return };
                let Ok(channel) = peers.connect(&node, true, Instant::now() + GREET_WITHIN) else {
                    return;
                };
                peers.spares.put(to, channel);
            }
        });
    }
}
