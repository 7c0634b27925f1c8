//! Opens connections to peers.

use super::{GREET_WITHIN, MAX_HELLO_BYTES, PeerError, Peers, connect};
use crate::overtime::{Allowance, Slow};
use crate::patience::Manner;
use crate::timers;
use crate::untrusted::DeadlineStream;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, NodeKey};
use dunlin_proto::peer::{Hello, Purpose, Welcome};
use dunlin_proto::{OLDEST_PROTOCOL, PROTOCOL};
use dunlin_transport::Channel;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Instant;

/// Replaces error texts that do not help, like "resource temporarily unavailable" for a timeout.
pub(super) fn in_words(error: io::Error) -> io::Error {
    match error.kind() {
        _ if Slow::is_cause_of(&error) => error,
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
        let manner = Manner::of_thread();
        self.open_within(&mut Allowance::new(self, &manner, to, GREET_WITHIN), purpose)
    }

    pub(super) fn open_within(&self, allowance: &mut Allowance<'_>, purpose: Purpose) -> Result<Channel, PeerError> {
        let to = allowance.node;
        let connect_by = allowance.deadline.min(Instant::now() + GREET_WITHIN);
        let deadline = allowance.limit_if_slow().unwrap_or(connect_by);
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
        let greet_new = || {
            let stream = connect::connect(node.address, self.source, connect_by)?;
            // A handshake cannot be resumed after a deadline. So it gets all its time at once, and the kernel watches the node.
            connect::end_if_silent(&stream)?;
            let greeted = self.secure(stream, &node, is_for_pages, deadline).and_then(greet);
            let (channel, welcome) = greeted.map_err(|error| {
                if Instant::now() >= deadline {
                    Slow::error()
                } else {
                    error
                }
            })?;
            connect::tune(channel.socket())?;
            Ok((channel, welcome))
        };
        // The peer may just have given a spare connection up.
        let greeted = match is_for_pages.then(|| self.spares.take(to)).flatten().map(greet) {
            Some(Ok(greeted)) => Ok(greeted),
            Some(Err(_)) | None => greet_new(),
        };
        // The request has what is left of the overtime, or the node counts as hung now.
        if Instant::now() >= connect_by {
            allowance.extend(GREET_WITHIN);
        }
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

    /// Encrypts a new connection, without a greeting.
    fn secure(
        &self,
        stream: TcpStream,
        node: &ClusterNode,
        is_for_pages: bool,
        deadline: Instant,
    ) -> io::Result<Channel> {
        let keys: Vec<NodeKey> = [Some(node.key), node.next_key].into_iter().flatten().collect();
        match is_for_pages {
            true => self.endpoint().connect_for_splicing(stream, &keys, deadline),
            false => self.endpoint().connect(stream, &keys, deadline),
        }
    }

    /// Opens a TCP connection to a node's daemon, without encryption and greeting.
    pub fn connect_plain(&self, to: Slot) -> io::Result<TcpStream> {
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
                let deadline = Instant::now() + GREET_WITHIN;
                let stream = connect::connect(node.address, peers.source, deadline);
                let Ok(channel) = stream.and_then(|stream| peers.secure(stream, &node, true, deadline)) else {
                    return;
                };
                peers.spares.put(to, channel);
            }
        });
    }
}
