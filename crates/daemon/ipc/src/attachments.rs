//! Counts the attachments of System V memory that is a segment, for `shm_nattch`.
//!
//! The kernels cannot do that: each counts only the attachment of its daemon.

use super::requests::CountAttachments;
use dunlin_peers::{LOOK_WITHIN, Peers, RequestHandlers};
use dunlin_tasks::processes::Attached;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Counts on this node, for those of the ids that are segments here.
pub type CountHere = Box<dyn Fn(&BTreeSet<i32>) -> BTreeMap<i32, Attached> + Send + Sync>;

/// The attachments of all nodes.
pub struct Attachments {
    pub peers: Arc<Peers>,
    pub count_here: CountHere,
}

impl Attachments {
    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, CountAttachments { ids }| Ok((this.count_here)(&ids)));
    }

    pub fn is_segment_here(&self, id: i32) -> bool {
        !(self.count_here)(&[id].into()).is_empty()
    }

    /// The number for those of the ids that are segments. Programs remove memory if it is 0, so in doubt it is not.
    pub fn count(&self, ids: BTreeSet<i32>) -> BTreeMap<i32, u64> {
        let (mut totals, mut is_complete) = ((self.count_here)(&ids), true);
        for (_, answer) in self.peers.ask_others(&CountAttachments { ids }, LOOK_WITHIN) {
            is_complete &= answer.is_ok();
            for (id, attached) in answer.into_iter().flatten() {
                let total = totals.entry(id).or_default();
                total.mappings = total.mappings.saturating_add(attached.mappings);
                total.is_in_move |= attached.is_in_move;
            }
        }
        let number = |total: Attached| total.mappings.max((total.is_in_move || !is_complete).into());
        totals.into_iter().map(|(id, total)| (id, number(total))).collect()
    }
}
