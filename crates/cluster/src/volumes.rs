//! Decides what a node does about a volume. See docs/design/volumes.md.
//!
//! The commit of a move decides who has a volume, and the vote only records that. The owner stores an *offer* before the freeze,
//! and withdraws it before an aborted move lets a program go on. So while the offer stands, the whole copy that the destination
//! has stored for it misses nothing. Nodes that have forgotten the outcome of the move find it by these two records.

use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_proto::register::Register;
use dunlin_proto::volumes::{CopyKind, Offer, Standing, Volume, VolumeId, VolumeRole};
use std::cmp::Ordering;

/// The next step of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    /// Nothing.
    Wait,
    /// It asks the voters to end the epoch, with this node as the next owner.
    Vote(Slot),
    /// It stores the epoch, and answers calls.
    Serve,
    /// It sets its copy aside as an old one.
    Cede,
    /// It is the owner, and its disk lacks the files. Calls fail.
    Fail,
    /// Unless it still takes part in the move of this offer, it asks the other node for its standing, and [settles](settle) it.
    Ask(Offer),
}

/// `volume` is from the node's own table of members, which may be an old one.
pub fn duty(own: Slot, volume: &Volume, standing: Standing) -> Duty {
    let has_files = standing.copy != CopyKind::Old;
    match (volume.epoch.cmp(&standing.epoch), volume.owner == own) {
        // It has got the volume by a move, whose source may be dead by now.
        (Ordering::Less, false) if standing.copy == CopyKind::Live && standing.epoch == volume.epoch + 1 => {
            Duty::Vote(own)
        }
        (Ordering::Less, _) => Duty::Wait,
        (_, true) if !has_files => Duty::Fail,
        (Ordering::Greater, true) => Duty::Serve,
        (Ordering::Greater, false) if has_files => Duty::Cede,
        (Ordering::Greater, false) => Duty::Wait,
        (Ordering::Equal, is_owner) => match (standing.role, standing.offer) {
            (VolumeRole::Given(to), _) => Duty::Vote(to),
            (_, Some(offer)) => Duty::Ask(offer),
            // The volume may have been released while this node was off.
            (VolumeRole::Idle, None) if is_owner => Duty::Vote(own),
            (VolumeRole::Idle | VolumeRole::Serving, None) => Duty::Wait,
        },
    }
}

/// Gives `heir` the plain volume of a dead owner, unless a program sleeps there with it.
pub(crate) fn seize(register: &mut Register, (id, epoch): (VolumeId, u64), (heir, table): (Slot, &Members)) {
    let is_awaited = crate::sleep::node_of_volume(register, id).is_some();
    let is_lost = |volume: &&mut Volume| {
        (volume.id, volume.epoch) == (id, epoch) && volume.mirror.is_none() && !table.is_living(volume.owner)
    };
    if let Some(volume) = register.volumes.values_mut().find(is_lost)
        && table.is_living(heir)
        && !is_awaited
    {
        // The destination of a move may be in the next epoch already. It must cede, too.
        (volume.owner, volume.epoch) = (heir, epoch + 2);
    }
}

/// What becomes of an offer whose move is over on both nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settlement {
    /// Nothing yet.
    Open,
    /// The owner gives the volume away.
    Give,
    /// The owner keeps it.
    Withdraw,
    /// The destination sets its copy aside.
    Cede,
}

/// `theirs` must have been read after the move had ended on that node.
pub fn settle(offer: Offer, own: Standing, theirs: Standing) -> Settlement {
    let is_ahead = theirs.epoch > own.epoch;
    match own.copy {
        // Programs may have written to that copy.
        CopyKind::Live if is_ahead || theirs.offer == Some(offer) => Settlement::Give,
        CopyKind::Live => Settlement::Withdraw,
        CopyKind::Whole if !is_ahead && theirs.copy == CopyKind::Live && theirs.offer != Some(offer) => {
            Settlement::Cede
        }
        CopyKind::Whole | CopyKind::Old => Settlement::Open,
    }
}
