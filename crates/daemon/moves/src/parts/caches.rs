//! A process that has just changed a file must not find the old one in its destination's caches.

use super::{DestinationPart, Outlook, Part, SourcePart};
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_cluster::relocation::source::Plan;
use dunlin_peers::Peers;
use dunlin_process::error::CaptureError;
use dunlin_proto::ids::MoveId;
use dunlin_tasks::Tasks;
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct CachesPart(Arc<Peers>);

impl CachesPart {
    pub(super) fn new(tasks: &Tasks) -> CachesPart {
        CachesPart(tasks.peers.clone())
    }
}

impl Part for CachesPart {
    fn at_source(&self, _: &Plan) -> Box<dyn SourcePart> {
        Box::new(self.clone())
    }

    fn at_destination(&self, _: MoveId) -> Box<dyn DestinationPart> {
        Box::new(self.clone())
    }
}

impl SourcePart for CachesPart {
    /// A silent node is waited for here, and not in the freeze.
    fn prepare(&mut self, _: &Outlook<'_>) -> usize {
        self.0.await_caches();
        0
    }

    fn freeze(&mut self, _: &[Frozen]) -> Result<(), CaptureError> {
        self.0.await_caches();
        Ok(())
    }
}

impl DestinationPart for CachesPart {}
