//! Finds out from init's records which images of an earlier daemon's move are still needed.
//!
//! An image is served, or promised, as long as a node may need it. If all nodes have released it, it is not served,
//! because they will not ask again.

use crate::memory::keepers::{Kept, image_key};
use crate::records::OutgoingRecord;
use dunlin_cluster::relocation::source::{SourceRecord, SourceStage};
use dunlin_proto::ids::{ImageId, Pid};
use std::collections::BTreeSet;

/// The images of one move.
#[derive(Debug, Default)]
pub(crate) struct KeptImages {
    /// The images that the move may still need.
    pub(crate) kept: Vec<Kept>,
    /// The processes whose images all nodes have released, possibly before there was a keeper.
    pub(crate) released: BTreeSet<Pid>,
    /// The images that will be made and served if the move is committed.
    pub(crate) coming: Vec<ImageId>,
    /// The images that are not needed any more, but whose keepers could not be ended yet.
    pub(crate) over: Vec<Kept>,
}

impl KeptImages {
    /// Sorts the images of a move by its record. `images` are those that have keepers, and `unused` has the keys of
    /// those that all nodes have released.
    pub(crate) fn of(source: &OutgoingRecord, images: Vec<Kept>, unused: &BTreeSet<String>) -> KeptImages {
        let record = &source.record;
        let id = record.plan.move_id;
        let mut released = members(record);
        released.retain(|pid| unused.contains(&image_key(id, *pid)));
        let (kept, over): (Vec<Kept>, Vec<Kept>) =
            (images.into_iter()).partition(|(image, _)| may_be_needed(record, image.pid));
        let is_coming = |image: &ImageId| !kept.iter().any(|(known, _)| known.id == *image);
        let left = source.left.iter().filter(|left| !released.contains(&left.pid));
        let coming = left.filter_map(|left| left.image).filter(is_coming).collect();
        KeptImages {
            kept,
            released,
            coming,
            over,
        }
    }

    /// The images that have to be served now.
    pub(crate) fn served(&self) -> impl Iterator<Item = &Kept> {
        self.kept
            .iter()
            .filter(|(image, _)| !self.released.contains(&image.pid))
    }
}

/// Whether some pages of a process may not have been fetched yet.
fn may_be_needed(record: &SourceRecord, pid: Pid) -> bool {
    match &record.stage {
        SourceStage::Image { undrained, .. } => undrained.contains(&pid),
        SourceStage::Freezing(_) | SourceStage::Parked(_) => true,
    }
}

/// All processes that a record names.
pub(crate) fn members(record: &SourceRecord) -> BTreeSet<Pid> {
    match &record.stage {
        SourceStage::Image { members, .. } => members.iter().map(|member| member.pid).collect(),
        SourceStage::Freezing(_) | SourceStage::Parked(_) => parked(record).into_iter().collect(),
    }
}

/// The processes that were stopped, or about to be, and whose move is not decided as far as this node knows.
pub(crate) fn parked(record: &SourceRecord) -> Vec<Pid> {
    match &record.stage {
        SourceStage::Freezing(claims) => claims.iter().map(|claim| claim.pid).collect(),
        SourceStage::Parked(members) => members.iter().map(|member| member.pid).collect(),
        SourceStage::Image { .. } => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::records::Left;
    use super::*;
    use crate::memory::keepers::ImageRecord;
    use dunlin_cluster::relocation::source::Plan;
    use dunlin_proto::ids::{Incarnation, MoveId, Slot};
    use dunlin_proto::relocation::Member;

    const MOVE: MoveId = MoveId {
        source: Slot(1),
        nonce: 7,
    };
    const ONE: Pid = Pid(129);
    const OTHER: Pid = Pid(193);

    fn image_of(pid: Pid) -> ImageId {
        ImageId {
            holder: Slot(1),
            nonce: pid.0 as u64,
        }
    }

    fn left(pid: Pid) -> Left {
        Left {
            image: Some(image_of(pid)),
            ..Left::of(pid, 4000 + pid.0)
        }
    }

    fn kept(pid: Pid) -> Kept {
        let record = ImageRecord {
            id: image_of(pid),
            by: MOVE,
            pid,
            keeper: Pid(pid.0 + 1),
            regions: Vec::new(),
            shared: Vec::new(),
        };
        (record, 5000 + pid.0)
    }

    fn member(pid: Pid) -> Member {
        Member {
            pid,
            incarnation: Incarnation(0),
            ids: Vec::new(),
            images: Vec::new(),
            homes: BTreeSet::new(),
        }
    }

    fn source(undrained: Option<&[Pid]>, left: Vec<Left>) -> OutgoingRecord {
        let members = vec![member(ONE), member(OTHER)];
        let stage = match undrained {
            None => SourceStage::Parked(members),
            Some(undrained) => SourceStage::Image {
                members,
                undrained: undrained.iter().copied().collect(),
            },
        };
        let plan = Plan {
            move_id: MOVE,
            home: Slot(1),
            destination: Slot(2),
        };
        OutgoingRecord {
            record: SourceRecord { plan, stage },
            left,
        }
    }

    fn unused(pids: &[Pid]) -> BTreeSet<String> {
        pids.iter().map(|pid| image_key(MOVE, *pid)).collect()
    }

    #[test]
    fn an_image_that_was_released_while_its_process_was_parked_is_not_promised_again() {
        let source = source(None, vec![left(ONE), left(OTHER)]);
        let images = KeptImages::of(&source, Vec::new(), &unused(&[ONE]));
        assert_eq!(images.coming, [image_of(OTHER)]);
        assert_eq!(images.released, [ONE].into());
    }

    #[test]
    fn an_image_that_was_released_before_it_had_a_record_is_kept_to_be_ended_and_not_served() {
        let source = source(Some(&[ONE, OTHER]), vec![left(ONE), left(OTHER)]);
        let images = KeptImages::of(&source, vec![kept(ONE)], &unused(&[ONE]));
        assert_eq!(images.served().count(), 0);
        assert_eq!(images.kept.len(), 1);
        assert_eq!(images.released, [ONE].into());
        assert_eq!(images.coming, [image_of(OTHER)]);
    }

    #[test]
    fn what_nobody_has_released_is_served() {
        let source = source(Some(&[ONE, OTHER]), vec![left(OTHER)]);
        let images = KeptImages::of(&source, vec![kept(ONE)], &unused(&[]));
        assert_eq!(images.served().map(|(image, _)| image.pid).collect::<Vec<_>>(), [ONE]);
        assert_eq!(images.coming, [image_of(OTHER)]);
        assert!(images.released.is_empty() && images.over.is_empty());
    }

    #[test]
    fn a_keeper_that_was_too_busy_to_be_ended_is_ended_though_its_move_goes_on() {
        let source = source(Some(&[OTHER]), Vec::new());
        let images = KeptImages::of(&source, vec![kept(ONE), kept(OTHER)], &unused(&[ONE]));
        assert_eq!(images.over.iter().map(|(_, host)| *host).collect::<Vec<_>>(), [5129]);
        assert_eq!(images.served().count(), 1);
    }
}
