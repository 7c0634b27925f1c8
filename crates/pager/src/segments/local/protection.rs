//! Keeps the processes of this node from writing pages. `protected` has those that are write-protected in all `spaces`.

use crate::segments::space::{Outcome, Space};
use dunlin_cluster::segment::{PageRun, RunMap};
use dunlin_sys::segment::{SegmentMemory, first_pinned, sees_pins};
use rustix::fd::AsFd;

/// Makes writes to pages faults in all address spaces. Returns `false` if one of them is changing.
pub(super) fn protect(spaces: &mut [Space], protected: &mut RunMap<()>, run: PageRun) -> bool {
    if !protect_new(spaces, protected) {
        return false;
    }
    let is_done = protected.covers(run) || spaces.iter().all(|space| space.protect(run) != Outcome::Changing);
    if is_done {
        protected.set(run, ());
    }
    is_done
}

/// Gives new address spaces the write protection that the others have. Returns `false` if one of them is changing.
pub(super) fn protect_new(spaces: &mut [Space], protected: &RunMap<()>) -> bool {
    for space in spaces.iter_mut().filter(|space| !space.is_protected) {
        space.is_protected = protected
            .iter()
            .all(|(run, ())| space.protect(run) != Outcome::Changing);
    }
    spaces.iter().all(|space| space.is_protected)
}

/// See [`CloseWrites`](dunlin_cluster::segment::CloseWrites). The protection comes first, because a new pin then needs a fault.
pub(super) fn close_writes(
    memory: &SegmentMemory,
    spaces: &mut [Space],
    protected: &mut RunMap<()>,
) -> impl FnMut(PageRun) -> Option<PageRun> {
    move |run| {
        if !sees_pins() {
            None
        } else if protect(spaces, protected, run) {
            first_pinned(memory.file().as_fd(), run.pages()).map(PageRun::one)
        } else {
            Some(run)
        }
    }
}
