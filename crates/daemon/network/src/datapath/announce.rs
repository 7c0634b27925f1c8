//! Tells the other nodes where sockets are, and takes their news.
//!
//! One timer scans the ports of the nest four times a second ([`scan`]). One timer for each peer sends the news, in
//! order for each endpoint. A peer that was away gets the whole list when it is back. If two nodes say that they have a
//! port, the later news is believed; [`crate::ports`] decides who may have it.

mod news;
mod scan;
mod survey;

use crate::datapath::{Datapath, EdgeError, kernel, name};
use dunlin_peers::failure::failure;
use dunlin_peers::timers::{self, Next, Timer};
use dunlin_peers::{PeerError, Peers, RequestHandlers, request};
use dunlin_proto::control::FailureKind;
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::Slot;
use dunlin_proto::peer::SocketNews;
use dunlin_sys::mutex::lock;
use dunlin_sys::sockdiag::{InetSocket, SockDiag};
use news::{MAX_TOLD, Open};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use news::News;
pub use scan::{answers_for, ports};

/// How often to read the sockets of the nest. A port that a program opens is announced at once, by its listen(2).
/// The kernel announces neither the close of a port, nor one that is opened past the filter.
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
pub(super) struct SocketUpdate {
    /// The caller's MAC address.
    mac: [u8; 6],
    /// The news, the oldest first.
    news: Vec<SocketNews>,
}

request!(SocketUpdate, "sockets", ());

impl SocketUpdate {
    /// Where the open ports and the private addresses of this node are.
    pub(super) fn whole(inner: &super::Inner) -> SocketUpdate {
        let node = inner.own;
        let ports = inner.news.board().ports.clone().into_iter().take(MAX_TOLD);
        let ports = ports.map(|(endpoint, Open { epoch, .. })| SocketNews::At { endpoint, node, epoch });
        SocketUpdate {
            mac: inner.mac(),
            news: ports.chain(inner.news_of_private()).collect(),
        }
    }

    /// Enters the news of the node `from` in the steering table.
    pub(super) fn enter(self, datapath: &Datapath, peers: &Peers, from: Slot) -> Result<(), EdgeError> {
        let inner = datapath.inner()?;
        let news = self.news.into_iter().filter(|it| !inner.knows_private(it));
        let (ports, connections): (Vec<_>, Vec<_>) = news.partition(|news| {
            let (SocketNews::At { endpoint, .. } | SocketNews::Closed { endpoint }) = news;
            endpoint.peer().is_none()
        });
        datapath.neighbour(from, self.mac)?;
        // News of ports must not wait for the check of connections.
        take(datapath, from, ports)?;
        take(datapath, from, survey::without_outdated(peers, connections))
    }
}

/// Starts the timers. They run until `peers` is dropped.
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
    timers::every("port scan", peers, LOOK_EVERY, move |_| {
        if let Err(e) = nest.drop_absent().and_then(|()| nest.scan()) {
            tracing::warn!("looking for sockets in the nest: {e}");
        }
        if tidied.elapsed() > TIDY_EVERY {
            tidied = Instant::now();
            if let Err(e) = nest.tidy() {
                tracing::warn!("{e}");
            }
        }
    })?;
    follow_members(datapath, peers)
}

/// Begins to tell new members, and ends to tell those that have left.
pub fn follow_members(datapath: &Datapath, peers: &Arc<Peers>) -> io::Result<()> {
    let Some(inner) = &datapath.0 else { return Ok(()) };
    let others = peers.others();
    let mut board = inner.news.board();
    board.queues.retain(|peer, _| others.contains(peer));
    inner.news.queued.fire();
    for peer in others {
        if board.queues.contains_key(&peer) {
            continue;
        }
        board.queues.insert(peer, VecDeque::new());
        let mut teller = Teller {
            inner: inner.clone(),
            peer,
            has_recalled: false,
            has_failed: false,
            told_at: None,
            listed_at: None,
        };
        let timer = Timer::new("socket news").woken_by(&inner.news.queued);
        timer.start(peers, move |peers| teller.step(peers))?;
    }
    Ok(())
}

impl Datapath {
    /// The TCP connections of the inside address, with the number of segments that each has sent. None without a network.
    pub fn connections(&self) -> Result<Vec<InetSocket>, EdgeError> {
        let Some(inner) = &self.0 else { return Ok(Vec::new()) };
        let listed = lock(&inner.diag).connections();
        let listed = listed.and_then(|of_nest| Ok([of_nest, inner.translated(SockDiag::connections)?].concat()));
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

/// Sends news to a peer until it has left the cluster. In between, it repeats the list of open ports and private addresses.
struct Teller {
    inner: Arc<super::Inner>,
    peer: Slot,
    has_recalled: bool,
    /// Whether the last attempt has failed, and when it ended.
    has_failed: bool,
    told_at: Option<Instant>,
    /// When the peer has last got the whole list. Other news must not put the next one off.
    listed_at: Option<Instant>,
}

impl Teller {
    fn step(&mut self, peers: &Peers) -> Next {
        loop {
            let Some(is_empty) = self.inner.news.board().queues.get(&self.peer).map(VecDeque::is_empty) else {
                return Next::Never;
            };
            if self.inner.news.board().lack_list.remove(&self.peer) {
                self.listed_at = None;
            }
            let [since, unlisted] =
                [self.told_at, self.listed_at].map(|at| at.map_or(Duration::MAX, |at| at.elapsed()));
            match self.has_failed {
                true if since < RETRY_AFTER => return Next::After(RETRY_AFTER - since),
                false if is_empty && unlisted < REPEAT_EVERY / 2 => return Next::Within(REPEAT_EVERY - unlisted),
                true | false => {}
            }
            self.has_failed = !self.tell(peers);
            // This node may have rebooted, or have been called dead.
            let recall = || super::away::recall(&self.inner, peers, self.peer) && survey::recall(peers, self.peer);
            self.has_recalled = !self.has_failed && (self.has_recalled || recall());
            self.told_at = Some(Instant::now());
        }
    }

    /// Sends one message. Returns whether the peer has answered.
    fn tell(&mut self, peers: &Peers) -> bool {
        let (inner, peer) = (&self.inner, self.peer);
        let Some(queued) = inner.news.next(peer) else {
            return false;
        };
        let update = if queued.is_empty() {
            self.listed_at = Some(Instant::now());
            SocketUpdate::whole(inner)
        } else {
            let (mac, news) = (inner.mac(), queued.clone());
            SocketUpdate { mac, news }
        };
        match peers.ask(peer, &update) {
            Ok(()) => {}
            Err(PeerError::Failed(refusal)) => {
                tracing::debug!(
                    "{} does not take news of sockets: {}",
                    peers.name(peer),
                    refusal.message
                );
            }
            Err(_) => {
                self.listed_at = None;
                inner.news.put_back(peer, queued);
                inner.news.delivered(peer, false);
                return false;
            }
        }
        inner.news.delivered(peer, true);
        true
    }
}

/// Registers the request by which other nodes tell of their sockets.
pub fn serve_peers(datapath: &Datapath, peers: &Arc<Peers>, handlers: &mut RequestHandlers) {
    let Some(inner) = &datapath.0 else { return };
    crate::datapath::away::serve_peers(datapath, handlers);
    survey::serve_peers(inner, handlers);
    let peers = Arc::downgrade(peers);
    handlers.add(inner, move |inner, from, update: SocketUpdate| {
        // Without its peers, the daemon is ending.
        let Some(peers) = peers.upgrade() else { return Ok(()) };
        let taken = update.enter(&Datapath(Some(inner.clone()), None), &peers, from);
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
        let first = news.next(peer).unwrap();
        news.tell(&[closed(2)]);
        news.put_back(peer, first);
        assert_eq!(news.next(peer).unwrap(), [closed(1), closed(2)]);
        assert_eq!(news.next(peer).unwrap(), []);
        assert_eq!(news.next(other).unwrap(), [closed(1), closed(2)]);
        assert_eq!(news.next(Slot(4)), None, "it is no member");
    }
}
