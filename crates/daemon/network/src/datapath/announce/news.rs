//! What a node still has to tell its peers about sockets.

use super::ARRIVED_WITHIN;
use dunlin_peers::timers::Trigger;
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::Slot;
use dunlin_proto::peer::SocketNews;
use dunlin_sys::mutex::{lock, lock_after};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How much news is queued for a peer. Beyond that the oldest is dropped: a peer that was away for so long gets the
/// whole list anyway.
const MAX_NEWS: usize = 64 << 10;

/// How much news one message has.
pub(super) const MAX_TOLD: usize = 2048;

/// The news that peers have not been told yet.
#[derive(Debug, Default)]
pub struct News {
    pub(super) board: Mutex<Board>,
    /// Fires when a queue has got news, or was removed.
    pub(super) queued: Trigger,
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(super) struct Board {
    /// The ports that are open on this node.
    pub(super) ports: BTreeMap<Endpoint, Open>,
    pub(super) queues: BTreeMap<Slot, VecDeque<SocketNews>>,
    /// Ports of sockets that are arriving by a move. An entry ends when the old node has told of it, or at the given
    /// time.
    pub(super) arriving: BTreeMap<Endpoint, Instant>,
    /// Peers to which news is being sent.
    pub(super) sending: BTreeSet<Slot>,
    /// Peers that have asked for the whole list.
    pub(super) lack_list: BTreeSet<Slot>,
    /// Peers that do not answer.
    pub(super) away: BTreeSet<Slot>,
}

/// An open port.
#[derive(Debug, Clone, Copy)]
pub(super) struct Open {
    pub(super) epoch: u64,
    /// The program is about to open the port, and has until then to do it.
    pub(super) expected: Option<Instant>,
}

impl News {
    /// Queues the news that endpoints have moved from this node to another, each with its epoch. Their ports are not open
    /// here any more.
    pub fn moved(&self, node: Slot, moved: impl Iterator<Item = (Endpoint, u64)>) {
        let mut board = self.board();
        let news = moved.map(|(endpoint, epoch)| {
            board.ports.remove(&endpoint);
            SocketNews::At { endpoint, node, epoch }
        });
        let news: Vec<_> = news.collect();
        drop(board);
        self.tell(&news);
    }

    pub(crate) fn tell(&self, news: &[SocketNews]) {
        self.tell_some(news, |_| true);
    }

    pub(super) fn tell_some(&self, news: &[SocketNews], is_told: impl Fn(Slot) -> bool) {
        for (_, queue) in self.board().queues.iter_mut().filter(|(peer, _)| is_told(**peer)) {
            queue.extend(news.iter().cloned());
            let excess = queue.len().saturating_sub(MAX_NEWS);
            queue.drain(..excess);
        }
        if !news.is_empty() {
            self.queued.fire();
        }
    }

    /// Has a peer get the whole list at once.
    pub(super) fn repeat_list(&self, peer: Slot) {
        self.board().lack_list.insert(peer);
        self.queued.fire();
    }

    /// Notes that sockets with these endpoints are arriving. Their old node tells the peers, so this node does not.
    pub fn arriving(&self, endpoints: &[Endpoint]) {
        let until = Instant::now() + ARRIVED_WITHIN;
        let ports = endpoints.iter().filter(|e| e.peer().is_none());
        self.board().arriving.extend(ports.map(|port| (*port, until)));
    }

    /// Notes that a socket has arrived, or will not.
    pub(crate) fn arrived(&self, endpoint: &Endpoint) {
        self.board().arriving.remove(endpoint);
    }

    pub(super) fn is_arriving(&self, endpoint: &Endpoint) -> bool {
        self.board()
            .arriving
            .get(endpoint)
            .is_some_and(|until| Instant::now() < *until)
    }

    /// Waits until all peers that answer have got all news. Returns `false` if that takes longer than `within`.
    pub(crate) fn wait_told(&self, within: Duration) -> bool {
        let untold = |board: &Board| {
            let waits = |(peer, queue): (&Slot, &VecDeque<SocketNews>)| {
                !board.away.contains(peer) && (!queue.is_empty() || board.sending.contains(peer))
            };
            board.queues.iter().any(waits)
        };
        !untold(&lock_after(&self.board, &self.changed, within, untold))
    }

    /// Notes whether the news that was being sent to a peer has arrived.
    pub(super) fn delivered(&self, peer: Slot, has_arrived: bool) {
        let mut board = self.board();
        board.sending.remove(&peer);
        match has_arrived {
            true => board.away.remove(&peer),
            false => board.away.insert(peer),
        };
        drop(board);
        self.changed.notify_all();
    }

    pub(super) fn board(&self) -> MutexGuard<'_, Board> {
        lock(&self.board)
    }

    /// Takes the next news for a peer, which may be none. `None` if the peer has left the cluster.
    pub(super) fn next(&self, peer: Slot) -> Option<Vec<SocketNews>> {
        let mut board = self.board();
        let queue = board.queues.get_mut(&peer)?;
        let news = queue.drain(..queue.len().min(MAX_TOLD)).collect();
        board.sending.insert(peer);
        Some(news)
    }

    pub(super) fn put_back(&self, peer: Slot, news: Vec<SocketNews>) {
        let mut board = self.board();
        if let Some(queue) = board.queues.get_mut(&peer) {
            news.into_iter().rev().for_each(|news| queue.push_front(news));
        }
    }
}
