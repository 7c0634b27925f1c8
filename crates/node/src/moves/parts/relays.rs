//! Relayed descriptors in a move: on both nodes, their bytes keep their order with the writes to segments.

use crate::moves::Needs;
use crate::moves::error::{ArrivalError, during};
use crate::moves::parts::{Capture, DestinationPart, Part, Rebuilt, SourcePart};
use crate::moves::payload::FrozenProcess;
use crate::moves::records::WaitingProcess;
use crate::relays::Relays;
use dunlin_cluster::relocation::source::Plan;
use dunlin_process::capture::freeze::Frozen;
use dunlin_process::error::CaptureError;
use dunlin_proto::ids::MoveId;
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct RelaysPart(Arc<Relays>);

impl RelaysPart {
    pub(super) fn new(needs: &Needs) -> RelaysPart {
        RelaysPart(needs.relays.clone())
    }
}

impl Part for RelaysPart {
    fn at_source(&self, _: &Plan) -> Box<dyn SourcePart> {
        Box::new(self.clone())
    }

    fn at_destination(&self, _: MoveId) -> Box<dyn DestinationPart> {
        Box::new(self.clone())
    }
}

impl SourcePart for RelaysPart {
    fn capture(&mut self, stopped: &mut [Frozen], rest: Capture<'_>) -> Result<Vec<FrozenProcess>, CaptureError> {
        let processes = rest(stopped)?;
        // Processes that stay may share their proxies, and their memory may just have become a segment.
        for image in stopped.iter().map(|frozen| &frozen.source.plan.image) {
            self.0.order_by_segments(&image.files, &image.space)?;
        }
        Ok(processes)
    }
}

impl DestinationPart for RelaysPart {
    fn complete(&mut self, process: &Rebuilt<'_>, _: &mut WaitingProcess) -> Result<(), ArrivalError> {
        let ordered = self.0.order_by_segments(process.blank.files(), process.blank.space());
        ordered.map_err(during("its relayed descriptors"))
    }
}
