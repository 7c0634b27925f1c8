//! Decides what a node believes about the place of a connection's end.
//!
//! A belief comes from the first packet of the connection, from the news of a move, or from a *hint* that arrives with the
//! other end. Each can be lost by a reboot, or outlive its connection. So a *survey* compares beliefs with the sockets that
//! the nodes really have.

use dunlin_proto::ids::Slot;

/// An entry of a steering table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// The node to which packets go.
    pub node: Slot,
    /// Orders the news of a placed entry. Tells a learned one from the next with the same ports.
    pub epoch: u64,
    /// Whether packets wait here, because the socket is moving away.
    pub is_held: bool,
}

impl Entry {
    /// Whether news of this epoch replaces the entry.
    pub fn yields_to(&self, epoch: u64) -> bool {
        !self.is_held && self.epoch < epoch
    }
}

/// What the tables of one node say about one end of a connection. Packets follow the first field that is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Belief {
    /// From the first packet, or from a hint.
    pub learned: Option<Entry>,
    /// From a move.
    pub placed: Option<Entry>,
    /// The node that listens on the port.
    pub listener: Option<Slot>,
    /// The node that gives the port out.
    pub slice: Option<Slot>,
    /// The node that has the tables.
    pub own: Slot,
}

/// How a belief is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    /// No node has the socket.
    Gone,
    /// This other node has it.
    At(Slot),
}

impl Belief {
    /// The node to which packets go.
    pub fn node(&self) -> Slot {
        self.entry().map_or(self.node_of_port(), |entry| entry.node)
    }

    /// Whether packets wait here.
    pub fn is_held(&self) -> bool {
        self.placed.is_some_and(|entry| entry.is_held)
    }

    /// Whether to learn that the source of a move has sent the packets for this end to `hint`.
    ///
    /// The source's way has worked until now, whereas an entry here may be of an earlier connection. But a node knows best
    /// about the sockets that it has or had, and taking the hint would send their packets in a circle.
    pub fn takes_hint(&self, hint: Slot, is_here: impl FnOnce() -> bool) -> bool {
        if self.is_held() || hint == self.own {
            return false;
        }
        match self.node() {
            // The listener may move without the connection.
            node if node == hint => self.entry().is_none() && self.listener.is_some(),
            node => node != self.own || !is_here(),
        }
    }

    /// Whether a survey checks this belief. Connections that are where their port is cost nothing.
    pub fn is_surveyed(&self) -> bool {
        !self.is_held() && (self.placed.is_some() || self.node() != self.node_of_port())
    }

    /// Judges the belief by whether each living node has the socket or holds its packets. A silent node gives `None`.
    pub fn judge(&self, answers: impl Iterator<Item = (Slot, Option<bool>)>) -> Option<Finding> {
        let (mut holder, mut is_complete) = (None, true);
        for (node, has_it) in answers {
            match has_it {
                Some(false) => {}
                _ if node == self.node() => return None,
                // Two nodes have it during a move.
                Some(true) if holder.is_some() => return None,
                Some(true) => holder = Some(node),
                None => is_complete = false,
            }
        }
        holder.map(Finding::At).or(is_complete.then_some(Finding::Gone))
    }

    /// The belief after a finding. It keeps its epoch, so that the news of the next move wins.
    pub fn corrected(&self, finding: Finding) -> Belief {
        let correct = |entry: Entry| match finding {
            Finding::Gone => None,
            Finding::At(node) => Some(Entry { node, ..entry }),
        };
        Belief {
            learned: self.learned.filter(|_| self.placed.is_none()).and_then(correct),
            placed: self.placed.and_then(correct),
            ..*self
        }
    }

    /// The epoch with which this node tells the others of a socket that it has. `None` unless a move has brought it.
    pub fn arrival(&self) -> Option<u64> {
        let has_arrived = |entry: &Entry| entry.node == self.own && !entry.is_held && entry.epoch > 0;
        self.placed.filter(has_arrived).map(|entry| entry.epoch)
    }

    fn entry(&self) -> Option<Entry> {
        self.learned.or(self.placed)
    }

    fn node_of_port(&self) -> Slot {
        self.listener.or(self.slice).unwrap_or(self.own)
    }
}
