//! Tells the other nodes where sockets are, and takes their news.
//!
//! One thread scans the ports of the nest four times a second ([`scan`]). One thread for each peer sends the news, in
//! order for each endpoint. A peer that was away gets the whole list when it is back. If two nodes say that they have a
//! port, the later news is believed; [`crate::ports`] decides who may have it.

mod news;
mod scan;
mod survey;

use crate::datapath::{Datapath, EdgeError, kernel, name};
use dunlin_peers::failure::failure;
use dunlin_peers::timers;
use dunlin_peers::{PeerError, Peers, RequestHandlers, request};
use dunlin_proto::control::FailureKind;
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::Slot;
use dunlin_proto::peer::SocketNews;
use dunlin_sys::mutex::lock;
use dunlin_sys::sockdiag::InetSocket;
use news::{MAX_TOLD, Open};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

pub use news::News;
pub use scan::{answers_for, ports};

/// How often to read the sockets of the nest. A port that a program opens is announced at once, by its listen(2).
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How often to remove entries of closed connections.
const TIDY_EVERY: Duration = Duration::from_secs(10);
/// How often the whole list is sent again.
const REPEAT_EVERY: Duration = Duration::from_secs(2);
/// How long the old node of a socket may take to tell where the socket is now.
const ARRIVED_WITHIN: Duration = Duration::from_secs(20);
/// The pause after a peer could not be reached.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Tells a node where sockets are, and which MAC address the caller has on the link between the nodes.
#[derive(Debug, Serialize, Deserialize)]
struct SocketUpdate {
    /// The caller's MAC address.
    mac: [u8; 6],
    /// The news, the oldest first.
    news: Vec<SocketNews>,
}

request!(SocketUpdate, "sockets", ());

/// Starts the threads. They run until `peers` is dropped.
pub fn start(datapath: &Datapath, peers: &Arc<Peers>) -> io::Result<()> {
    let Some(inner) = &datapath.0 else { return Ok(()) };
    // Begin with the ports that an earlier daemon knew, so that their closing is noticed.
    let known = datapath.entries().map_err(io::Error::other)?;
    let own = known
        .iter()
        .filter(|e| e.node == peers.own() && e.endpoint.peer().is_none() && !e.held);
    let open = |epoch| Open { epoch, expected: None };
    inner.news.board().ports = own.map(|e| (e.endpoint, open(e.epoch))).collect();
    super::away::start(datapath, peers)?;
    survey::start(inner, peers)?;
    let (nest, mut tidied) = (datapath.clone(), Instant::now());
    timers::repeat("edge look", peers, Duration::ZERO, move |_| {
        if let Err(e) = nest.scan() {
            tracing::warn!("looking for sockets in the nest: {e}");
        }
        if tidied.elapsed() > TIDY_EVERY {
            tidied = Instant::now();
            if let Err(e) = nest.tidy() {
                tracing::warn!("{e}");
            }
        }
        Some(LOOK_EVERY)
    })?;
    follow_members(datapath, peers)
}

/// Begins to tell new members, and ends to tell those that have left.
pub fn follow_members(datapath: &Datapath, peers: &Arc<Peers>) -> io::Result<()> {
    let Some(inner) = &datapath.0 else { return Ok(()) };
    let others = peers.others();
    let mut board = inner.news.board();
    board.queues.retain(|peer, _| others.contains(peer));
    for peer in others {
        if board.queues.contains_key(&peer) {
            continue;
        }
        board.queues.insert(peer, VecDeque::new());
        let (peers, inner) = (Arc::downgrade(peers), inner.clone());
        timers::spawn("edge tell", move || send_loop(&inner, &peers, peer))?;
    }
    Ok(())
}

impl Datapath {
    /// The TCP connections of the nest, with the number of segments that each has sent. None without a network.
    pub fn connections(&self) -> Result<Vec<InetSocket>, EdgeError> {
        let Some(inner) = &self.0 else { return Ok(Vec::new()) };
        let listed = lock(&inner.diag).connections();
        listed.map_err(kernel("looking for", &"connections"))
    }

    /// The node that has a port, as far as is known here.
    pub fn node_of(&self, port: &Endpoint) -> Result<Option<Slot>, EdgeError> {
        Ok(self.inner()?.entry_of(&name(port))?.map(|entry| Slot(entry.hop)))
    }

    /// Whether the packets of a port wait, because its socket is moving away.
    pub fn is_held(&self, port: &Endpoint) -> Result<bool, EdgeError> {
        Ok(self.inner()?.entry_of(&name(port))?.is_some_and(|entry| entry.hold))
    }
}

/// Sends news to a peer until it has left the cluster. Without news, it repeats the list of open ports.
fn send_loop(inner: &super::Inner, peers: &Weak<Peers>, peer: Slot) {
    let (mut within, mut has_recalled) = (Duration::ZERO, false);
    while let Some(queued) = inner.news.next(peer, within) {
        let Some(peers) = peers.upgrade() else { return };
        let (mut news, node) = (queued.clone(), inner.own);
        if news.is_empty() {
            let ports = inner.news.board().ports.clone().into_iter().take(MAX_TOLD);
            news.extend(ports.map(|(endpoint, Open { epoch, .. })| SocketNews::At { endpoint, node, epoch }));
        }
        let mac = inner.mac();
        match peers.ask(peer, &SocketUpdate { mac, news }) {
            Ok(()) => {}
            Err(PeerError::Failed(refusal)) => {
                tracing::debug!(
                    "{} does not take news of sockets: {}",
                    peers.name(peer),
                    refusal.message
                );
            }
            Err(_) => {
                inner.news.put_back(peer, queued);
                inner.news.delivered(peer, false);
                drop(peers);
                (within, has_recalled) = (Duration::ZERO, false);
                thread::sleep(RETRY_AFTER);
                continue;
            }
        }
        inner.news.delivered(peer, true);
        // This node may have rebooted, or have been called dead.
        has_recalled = has_recalled || super::away::recall(inner, &peers, peer) && survey::recall(&peers, peer);
        within = REPEAT_EVERY;
    }
}

/// Registers the request by which other nodes tell of their sockets.
pub fn serve_peers(datapath: &Datapath, peers: &Arc<Peers>, handlers: &mut RequestHandlers) {
    let Some(inner) = &datapath.0 else { return };
    crate::datapath::away::serve_peers(datapath, handlers);
    survey::serve_peers(inner, handlers);
    let peers = Arc::downgrade(peers);
    handlers.add(inner, move |inner, from, SocketUpdate { mac, news }| {
        let datapath = Datapath(Some(inner.clone()));
        // News of ports must not wait for the check of connections.
        let (ports, connections): (Vec<_>, Vec<_>) = news.into_iter().partition(|news| {
            let (SocketNews::At { endpoint, .. } | SocketNews::Closed { endpoint }) = news;
            endpoint.peer().is_none()
        });
        let taken = datapath
            .neighbour(from, mac)
            .and_then(|()| take(&datapath, from, ports))
            .and_then(|()| match peers.upgrade() {
                Some(peers) => take(&datapath, from, survey::without_outdated(&peers, connections)),
                None => Ok(()),
            });
        taken.map_err(|e| failure(FailureKind::Other, e.to_string(), None))
    });
}

fn take(datapath: &Datapath, from: Slot, news: Vec<SocketNews>) -> Result<(), EdgeError> {
    let inner = datapath.inner()?;
    for news in news {
        match news {
            SocketNews::At { endpoint, node, epoch } => {
                if let Some(endpoint) = endpoint.checked() {
                    datapath.assign(endpoint, node, epoch)?;
                    // Other news is from before the move.
                    if node == inner.own {
                        inner.news.arrived(&endpoint);
                    }
                }
            }
            SocketNews::Closed { endpoint } => datapath.forget(endpoint, from)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::endpoint::{Family, Proto};

    #[test]
    fn news_reach_a_peer_in_order_and_once() {
        let news = News::default();
        let (peer, other) = (Slot(2), Slot(3));
        news.board().queues = [(peer, VecDeque::new()), (other, VecDeque::new())].into();
        let closed = |port| SocketNews::Closed {
            endpoint: Endpoint::port(Proto::Tcp, Family::V4, port),
        };
        news.tell(&[closed(1)]);
        let first = news.next(peer, Duration::ZERO).unwrap();
        news.tell(&[closed(2)]);
        news.put_back(peer, first);
        assert_eq!(news.next(peer, Duration::ZERO).unwrap(), [closed(1), closed(2)]);
        assert_eq!(news.next(peer, Duration::ZERO).unwrap(), []);
        assert_eq!(news.next(other, Duration::ZERO).unwrap(), [closed(1), closed(2)]);
        assert_eq!(news.next(Slot(4), Duration::ZERO), None, "it is no member");
    }
}
