//! Decides what a node does about a volume. See docs/design/volumes.md.
//!
//! Each epoch ends with one vote, which only its owner asks for. The owner answers no call of that epoch afterwards, also
//! after a power cut. So the copy that it has offered misses nothing, however late the vote comes.

use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::{CopyKind, Standing, Volume, VolumeRole};
use std::cmp::Ordering;

/// The next step of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    /// Nothing.
    Wait,
    /// It asks the voters to end the epoch, with this node as the next owner.
    Vote(Slot),
    /// It puts its copy in place, stores the epoch, and answers calls.
    Serve,
    /// It sets its copy aside as an old one.
    Cede,
    /// It is the owner, and its disk lacks the files. Calls fail.
    Fail,
}

/// `volume` is from the node's own table of members, which may be an old one.
pub fn duty(own: Slot, volume: &Volume, standing: Standing) -> Duty {
    let has_files = standing.copy != CopyKind::Old;
    match (volume.epoch.cmp(&standing.epoch), volume.owner == own) {
        (Ordering::Less, _) => Duty::Wait,
        (_, true) if !has_files => Duty::Fail,
        (Ordering::Greater, true) => Duty::Serve,
        (Ordering::Greater, false) if has_files => Duty::Cede,
        (_, false) => Duty::Wait,
        (Ordering::Equal, true) => match standing.role {
            // An offer from before a power cut may still reach the voters.
            VolumeRole::Idle => Duty::Vote(own),
            VolumeRole::Offered(to) => Duty::Vote(to),
            VolumeRole::Serving => Duty::Wait,
        },
    }
}
