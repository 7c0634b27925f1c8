//! Decides which copies of a mirror are current, and what a node does about its own. See docs/design/mirrors.md.
//!
//! A flush waits for the standby from before the vote that calls it current, until after the vote that ends its *term*. So a
//! current copy has each confirmed write, and may take over. Each vote names its term, so one of two rivals fails. No rule needs
//! a clock.
//!
//! A mirror without a standby is a [volume](crate::volumes) like any other, and only such a mirror moves.

use crate::services::is_open;
use crate::sleep;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_proto::mirrors::{ImageKind, Mirror, Pairing};
use dunlin_proto::volumes::Volume;
use serde::{Deserialize, Serialize};

/// What a node asks the voters for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorVote {
    /// The owner ends the term. Only its own copy is current then.
    EndTerm,
    /// The owner calls the copy of this node current.
    Confirm(Slot),
    /// The standby becomes the owner: at its own wish if the owner is dead, or at that of the owner.
    Succeed,
    /// A node with a stale copy becomes the owner in place of a dead one, because root has said so.
    Force,
    /// The owner has grown the image to this size.
    Resize(u64),
}

impl MirrorVote {
    /// Changes a volume of `table`, unless this term is over. `from` has asked.
    pub fn apply(self, (from, table): (Slot, &Members), term: u64, volume: &mut Volume) {
        let is_free = is_free(volume, table);
        let Some(mirror) = volume.mirror.as_mut().filter(|mirror| mirror.term == term) else {
            return;
        };
        let (is_by_owner, is_orphan) = (from == volume.owner, !table.is_living(volume.owner));
        let heir = match self {
            MirrorVote::EndTerm if is_by_owner => return end_term(mirror),
            MirrorVote::Confirm(node) if is_by_owner && node != from && table.is_living(node) => {
                mirror.standby = Some(node);
                return;
            }
            MirrorVote::Resize(bytes) if is_by_owner => {
                mirror.bytes = bytes;
                return;
            }
            MirrorVote::Succeed => mirror.standby.filter(|node| is_by_owner || *node == from && is_free),
            MirrorVote::Force if is_orphan && !is_by_owner => Some(from),
            MirrorVote::EndTerm | MirrorVote::Confirm(_) | MirrorVote::Force | MirrorVote::Resize(_) => None,
        };
        if let Some(heir) = heir {
            seize(volume, heir);
        }
    }
}

/// Whether the standby may take a mirror by itself. A run that sleeps on the owner's disk could not wake without it.
fn is_free(volume: &Volume, table: &Members) -> bool {
    !table.is_living(volume.owner) && sleep::node_of_volume(&table.register, volume.id) != Some(volume.owner)
}

/// Gives a mirror another owner without a move.
pub(crate) fn seize(volume: &mut Volume, heir: Slot) {
    volume.owner = heir;
    volume.epoch += 1;
    if let Some(mirror) = &mut volume.mirror {
        end_term(mirror);
        mirror.seized = volume.epoch;
    }
}

pub(crate) fn end_term(mirror: &mut Mirror) {
    mirror.term += 1;
    mirror.standby = None;
}

/// What a node has of a mirror.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Holding {
    /// `None` if it has no image that it can read.
    pub image: Option<ImageKind>,
    /// `None` if no server runs.
    pub server: Option<Pairing>,
    /// A term that it has seen while no server ran. No standby of a later term is one of its earlier servers.
    pub unserved_in: Option<u64>,
    /// Whether a move, or a command, wants it without a standby.
    pub is_leaving: bool,
}

/// The next step of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MirrorDuty {
    /// Nothing.
    Wait,
    /// It asks the voters, in the term of the register.
    Vote(MirrorVote),
    /// It stops following, and stores that it mounts its image.
    Adopt,
    /// It starts a server, and mounts the image.
    Mount,
    /// It tells the server the term of the register, which lets the flushes go on.
    Release,
    /// It looks for a standby, if it serves the volume in the register's epoch and has made no offer.
    Pair,
    /// Another node has seized the mirror. It stores that its image is a replica.
    Yield,
    /// It kills the programs that use the image, and ends its server.
    Unmount,
    /// Its disk has failed, and no other copy can take over. The requests fail.
    Fail,
    /// It is the owner, and has no image of the mirror.
    Lack,
}

/// `volume` is from the node's own `table`, which may be an old one. That table is at least as new as any that it has acted on.
pub fn duty(own: Slot, (volume, mirror): (&Volume, &Mirror), table: &Members, holding: Holding) -> MirrorDuty {
    let is_owner = volume.owner == own;
    match (holding.image, holding.server) {
        (Some(ImageKind::Mounted { since }), _) if since < mirror.seized => MirrorDuty::Yield,
        (Some(ImageKind::Mounted { .. }), Some(pairing)) if is_owner => with_server(mirror, table, pairing, holding),
        (Some(ImageKind::Mounted { .. }), Some(Pairing::Broken)) => MirrorDuty::Fail,
        (Some(ImageKind::Mounted { .. }), Some(_)) => MirrorDuty::Wait,
        // A vote that an earlier server has caused may still call its standby current.
        (Some(ImageKind::Mounted { .. }), None) => match holding.unserved_in {
            Some(term) if term < mirror.term => MirrorDuty::Mount,
            _ if is_owner => MirrorDuty::Vote(MirrorVote::EndTerm),
            _ => MirrorDuty::Mount,
        },
        (_, Some(_)) => MirrorDuty::Unmount,
        (Some(ImageKind::Replica { is_whole: true, .. }), None) if is_owner && mirror.seized == volume.epoch => {
            MirrorDuty::Adopt
        }
        (_, None) if is_owner && has_heir(mirror, table) => MirrorDuty::Vote(MirrorVote::Succeed),
        (_, None) if is_owner => MirrorDuty::Lack,
        (image, None) => {
            let current = ImageKind::Replica {
                term: mirror.term,
                is_whole: true,
            };
            let is_heir = mirror.standby == Some(own) && image == Some(current);
            match is_heir && table.is_living(own) && is_free(volume, table) {
                true => MirrorDuty::Vote(MirrorVote::Succeed),
                false => MirrorDuty::Wait,
            }
        }
    }
}

fn has_heir(mirror: &Mirror, table: &Members) -> bool {
    mirror.standby.is_some_and(|node| table.is_living(node))
}

fn with_server(mirror: &Mirror, table: &Members, pairing: Pairing, holding: Holding) -> MirrorDuty {
    let end = MirrorDuty::Vote(MirrorVote::EndTerm);
    match pairing {
        _ if pairing.term().is_some_and(|term| term < mirror.term) => MirrorDuty::Release,
        Pairing::Broken | Pairing::Failed if has_heir(mirror, table) => MirrorDuty::Vote(MirrorVote::Succeed),
        Pairing::Broken => MirrorDuty::Fail,
        Pairing::Failed => MirrorDuty::Wait,
        Pairing::Stalled { .. } => end,
        Pairing::Filling { node, .. } | Pairing::Paired { node, .. } if holding.is_leaving || !is_open(table, node) => {
            end
        }
        Pairing::Paired { node, .. } if mirror.standby.is_none() => MirrorDuty::Vote(MirrorVote::Confirm(node)),
        Pairing::Filling { .. } | Pairing::Paired { .. } => MirrorDuty::Wait,
        Pairing::Alone { .. } if holding.is_leaving => MirrorDuty::Wait,
        Pairing::Alone { last_term } if last_term >= mirror.term => end,
        Pairing::Alone { .. } => MirrorDuty::Pair,
    }
}
