//! Sends the messages of the move protocol, over one connection to each peer.
//!
//! A message that cannot be sent is lost, and the next one opens a new connection. The protocol repeats the messages
//! that matter.

use dunlin_peers::Peers;
use dunlin_peers::patience::Patience;
use dunlin_peers::timers;
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_proto::peer::Purpose;
use dunlin_proto::relocation::MoveMsg;
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long a sender waits while another thread opens the connection. That thread may be more patient.
const TURN_WITHIN: Duration = Duration::from_secs(3);
const TURN_EVERY: Duration = Duration::from_millis(1);

#[derive(Default)]
struct Link {
    stream: Mutex<Option<Channel>>,
    /// Only one thread opens a connection, because the close of a second one would end all moves at the peer.
    opening: Mutex<()>,
}

/// The outgoing connections of this node.
pub struct Links {
    peers: Arc<Peers>,
    links: Mutex<BTreeMap<Slot, Arc<Link>>>,
}

impl Links {
    /// Connects to no node yet.
    pub fn new(peers: Arc<Peers>) -> Links {
        Links {
            peers,
            links: Mutex::default(),
        }
    }

    /// Sends a message to another node.
    pub fn send(&self, to: Slot, msg: &MoveMsg) {
        let bytes = match frame::encode(msg) {
            Ok(bytes) => bytes,
            Err(error) => return tracing::error!(%to, %error, "a message of a move cannot be sent"),
        };
        dunlin_sys::fuse::step();
        let link = self.link(to);
        // If the peer is just closing the connection, the write fails. Then try once more with a new one.
        for _ in 0..2 {
            if let Err(error) = self.connect(to, &link) {
                return tracing::debug!(%to, %error, "a message of a move was lost");
            }
            let mut stream = lock(&link.stream);
            if stream.as_mut().is_some_and(|s| s.write_all(&bytes).is_ok()) {
                return;
            }
            *stream = None;
        }
    }

    /// Whether the peer has closed the connection, or died, since the last message.
    pub fn is_cut(&self, to: Slot) -> bool {
        let link = self.link(to);
        let stream = lock(&link.stream);
        is_closed(&stream)
    }

    /// Forgets the connection to a node that has lost everything. The first message on it would be lost without an error.
    pub fn forget(&self, node: Slot) {
        lock(&self.links).remove(&node);
    }

    /// Opens the connection now, so that this need not be done during a freeze.
    pub fn warm(&self, to: Slot) {
        let _patience = Patience::lasting();
        // The first message tries again.
        let _ = self.connect(to, &self.link(to));
    }

    fn connect(&self, to: Slot, link: &Link) -> io::Result<()> {
        let is_open = || {
            let mut stream = lock(&link.stream);
            drop_if_closed(&mut stream);
            stream.is_some()
        };
        if is_open() {
            return Ok(());
        }
        let try_turn = || link.opening.try_lock().ok();
        let turn = timers::retry(Patience::time_for(TURN_WITHIN), TURN_EVERY, try_turn, Option::is_none);
        let _turn = turn.ok_or(io::ErrorKind::TimedOut)?;
        if !is_open() {
            let opened = self.peers.open(to, Purpose::Relocation).map_err(io::Error::other)?;
            *lock(&link.stream) = Some(opened);
        }
        Ok(())
    }

    fn link(&self, to: Slot) -> Arc<Link> {
        lock(&self.links).entry(to).or_default().clone()
    }
}

/// Whether the peer has closed a connection. It sends nothing on these connections, so if there is something to read, it is
/// the end.
fn is_closed(stream: &Option<Channel>) -> bool {
    stream.as_ref().is_some_and(Channel::is_readable)
}

/// Drops a connection that the peer has closed. The first write to such a connection would be lost without an error.
fn drop_if_closed(stream: &mut Option<Channel>) {
    if is_closed(stream) {
        *stream = None;
    }
}
