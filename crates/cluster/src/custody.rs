//! Decides what a node does with its copy of some node's IPC objects. See docs/design/ipc.md.
//!
//! One vote ends each epoch. A custodian that has begun to send the objects answers no call until then. So both copies are
//! equal, whichever of them the vote chooses.

use crate::services::is_open;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_proto::register::Custodian;
use serde::{Deserialize, Serialize};

/// The state of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holding {
    /// A part has arrived in this epoch.
    Partial(u64),
    /// It is whole, and waits for the end of this epoch.
    Paused(u64),
    /// Calls are made on it.
    Serving,
}

/// What becomes of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The vote that ends this epoch will tell.
    Undecided(u64),
    /// It is the valid one.
    Serve,
    /// It is out of date.
    Discard,
}

/// `custodian` is from the node's own table of members, which may be an old one.
pub fn fate(own: Slot, custodian: Custodian, holding: Holding) -> Fate {
    match holding {
        Holding::Partial(epoch) | Holding::Paused(epoch) if custodian.epoch <= epoch => Fate::Undecided(epoch),
        Holding::Paused(_) | Holding::Serving if custodian.node == own => Fate::Serve,
        Holding::Partial(_) | Holding::Paused(_) | Holding::Serving => Fate::Discard,
    }
}

/// The custodian of the next epoch, if `from` asks for `to`. The present one stays unless it has asked itself, or is dead.
pub(crate) fn successor(table: &Members, maker: Slot, from: Slot, to: Slot) -> Custodian {
    let now = table.register.custodian(maker);
    let is_allowed = match from == now.node {
        true => is_open(table, to) || to == maker && table.is_living(to),
        false => (from, to) == (maker, maker) && !table.is_living(now.node),
    };
    Custodian {
        node: if is_allowed { to } else { now.node },
        epoch: now.epoch + 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_of_two_copies_serves_after_the_vote_and_none_before() {
        let nodes = [Slot(1), Slot(2)];
        for node in nodes {
            let fates = |epoch, holding| nodes.map(|own| fate(own, Custodian { node, epoch }, holding));
            let chosen = nodes.map(|own| if own == node { Fate::Serve } else { Fate::Discard });
            for epoch in [4, 5] {
                assert_eq!(fates(epoch, Holding::Paused(5)), [Fate::Undecided(5); 2]);
            }
            for epoch in [6, 7] {
                assert_eq!(fates(epoch, Holding::Paused(5)), chosen);
                assert_eq!(fates(epoch, Holding::Serving), chosen);
                assert_eq!(fates(epoch, Holding::Partial(5)), [Fate::Discard; 2]);
            }
        }
    }
}
