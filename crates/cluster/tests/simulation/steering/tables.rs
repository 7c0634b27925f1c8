//! The steering tables of one node, and what `sys/bpf/lookup.h` and `forward.h` do with them.

use super::Flaw;
use dunlin_cluster::steering::{Belief, Entry};
use dunlin_proto::ids::Slot;
use std::collections::BTreeMap;

/// A port, and that of the peer.
pub type End = (u16, u16);

pub const LISTENER: End = (80, 0);
/// The slice of a node begins at its slot times this.
pub const SLICE: u16 = 100;

pub fn other((port, peer): End) -> End {
    (peer, port)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Segment {
    /// With its sequence number.
    Syn(u64),
    SynAck,
    Data,
}

pub struct Tables {
    own: Slot,
    flaw: Option<Flaw>,
    pub placed: BTreeMap<End, Entry>,
    pub learned: BTreeMap<End, Entry>,
    proposed: BTreeMap<End, Slot>,
    own_syns: BTreeMap<End, u64>,
}

pub fn entry(node: Slot, epoch: u64) -> Entry {
    Entry {
        node,
        epoch,
        is_held: false,
    }
}

impl Tables {
    pub fn new(own: Slot, flaw: Option<Flaw>) -> Tables {
        Tables {
            own,
            flaw,
            placed: BTreeMap::new(),
            learned: BTreeMap::new(),
            proposed: BTreeMap::new(),
            own_syns: BTreeMap::new(),
        }
    }

    pub fn belief(&self, end: End) -> Belief {
        Belief {
            learned: self.learned.get(&end).copied(),
            placed: self.placed.get(&end).copied(),
            listener: self.placed.get(&(end.0, 0)).map(|entry| entry.node),
            slice: (end.0 >= SLICE).then_some(Slot(end.0 / SLICE)),
            own: self.own,
        }
    }

    pub fn forget(&mut self, end: End) {
        self.placed.remove(&end);
        self.learned.remove(&end);
        self.proposed.remove(&end);
        self.own_syns.remove(&end);
    }

    pub fn place(&mut self, end: End, entry: Entry) {
        self.forget(end);
        self.placed.insert(end, entry);
    }

    pub fn learn(&mut self, end: End, node: Slot) {
        self.learned.insert(end, entry(node, 0));
    }

    /// The node to which a segment goes next. `None` if it is held. One that leaves the park has no origin.
    pub fn steer(&mut self, to: End, segment: Segment, origin: Option<Slot>) -> Option<Slot> {
        let Segment::Syn(sequence) = segment else {
            if segment == Segment::SynAck
                && let Some(node) = self.proposed.remove(&to)
            {
                self.learn(to, node);
            }
            let belief = self.belief(to);
            return (!belief.is_held()).then(|| belief.node());
        };
        let has_returned = origin != Some(self.own) && self.own_syns.get(&to) == Some(&sequence);
        if let Some(origin) = origin
            && (!has_returned || self.flaw == Some(Flaw::LearnsFromOwnSyn))
        {
            self.learn_source(other(to), origin);
        }
        let counts = |entry: &&Entry| entry.is_held || self.flaw == Some(Flaw::SynFollowsOldConnection);
        let found = *self.placed.get(&to).filter(counts).unwrap_or(&self.placed[&LISTENER]);
        if found.is_held {
            return None;
        }
        self.learn(to, found.node);
        if origin == Some(self.own) {
            self.own_syns.insert(to, sequence);
        }
        Some(found.node)
    }

    fn learn_source(&mut self, end: End, origin: Slot) {
        let belief = Belief {
            learned: None,
            ..self.belief(end)
        };
        match belief.placed {
            Some(placed) if placed.is_held || self.flaw == Some(Flaw::AnswerFollowsOldConnection) => {}
            Some(_) => drop(self.proposed.insert(end, origin)),
            None if belief.node() == origin => drop(self.learned.remove(&end)),
            None => self.learn(end, origin),
        }
    }
}
