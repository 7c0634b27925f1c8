//! What a move holds on its source from the freeze until its end, beside the processes themselves.
//!
//! A move of this daemon and one that an earlier daemon has begun end it by the same steps.

use crate::memory::keepers::ImageRecord;
use crate::memory::shared::SharedPlace;
use crate::parts::SourceParts;
use crate::source::Mover;
use dunlin_cluster::relocation::source::Plan;
use dunlin_pager::spaces::Withdrawn;
use dunlin_proto::ids::{ImageId, Pid};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The memory of a move's processes, and its parts.
pub(crate) struct Held {
    pub(crate) mover: Arc<Mover>,
    pub(crate) plan: Plan,
    /// The images as which the memory of the processes is served.
    pub(crate) images: BTreeMap<Pid, ImageId>,
    /// Address spaces with pages on other nodes, which the pager has served until the freeze.
    pub(crate) withdrawn: BTreeMap<Pid, Withdrawn>,
    /// The ranges of each address space that are served.
    pub(crate) regions: BTreeMap<Pid, Vec<(u64, u64)>>,
    /// The large shared memory of each process.
    pub(crate) shared: BTreeMap<Pid, Vec<SharedPlace>>,
    pub(crate) parts: SourceParts,
}

impl Held {
    pub(crate) fn new(mover: Arc<Mover>, plan: Plan, parts: SourceParts) -> Held {
        Held {
            mover,
            plan,
            images: BTreeMap::new(),
            withdrawn: BTreeMap::new(),
            regions: BTreeMap::new(),
            shared: BTreeMap::new(),
            parts,
        }
    }

    /// Gives everything back to the processes. `let_run` lets them continue.
    pub(crate) fn abort(&mut self, let_run: impl FnOnce()) {
        let mover = &*self.mover;
        self.parts.iter_mut().for_each(|part| part.abort());
        mover.keepers.withdraw_images(self.plan.move_id, &self.images);
        // The pager must serve again before a program can fault again.
        mover.arrivals.serve_spaces_again(std::mem::take(&mut self.withdrawn));
        let_run();
        self.parts.iter_mut().rev().for_each(|part| part.thawed());
    }

    /// Stores the record of an image with init, after the commit.
    pub(crate) fn keep_record(&mut self, pid: Pid, keeper: Pid) {
        if let Some(id) = self.images.get(&pid) {
            self.mover.keepers.remember_image(&ImageRecord {
                id: *id,
                by: self.plan.move_id,
                pid,
                keeper,
                regions: self.regions.remove(&pid).unwrap_or_default(),
                shared: self.shared.remove(&pid).unwrap_or_default(),
            });
        }
    }

    /// The processes run at their destination, which gets the held packets and knows the images that it needs.
    pub(crate) fn resumed(&mut self) {
        self.parts.iter_mut().for_each(|part| part.resumed());
        self.images
            .values()
            .for_each(|image| self.mover.tasks.images.settle(*image));
    }
}
