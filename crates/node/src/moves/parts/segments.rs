//! Segments in a move: the processes stop using them at the source, and have them mapped at the destination.

use crate::moves::Needs;
use crate::moves::error::{ArrivalError, during};
use crate::moves::parts::{DestinationPart, Part, Sent, SourcePart};
use crate::segments::Sharing;
use dunlin_cluster::relocation::source::Plan;
use dunlin_pager::segments::Window;
use dunlin_process::capture::freeze::Frozen;
use dunlin_process::descriptors::Common;
use dunlin_process::error::CaptureError;
use dunlin_process::image::Plan as ProcessPlan;
use dunlin_process::image::space::{Mapping, MappingKind, Space};
use dunlin_process::restore::Blank;
use dunlin_proto::ids::{MoveId, SegmentId};
use std::collections::btree_map::Entry;
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct SegmentsPart(Arc<Sharing>);

impl SegmentsPart {
    pub(super) fn new(needs: &Needs) -> SegmentsPart {
        SegmentsPart(needs.segments.clone())
    }
}

impl Part for SegmentsPart {
    fn at_source(&self, _: &Plan) -> Box<dyn SourcePart> {
        Box::new(self.clone())
    }

    fn at_destination(&self, _: MoveId) -> Box<dyn DestinationPart> {
        Box::new(self.clone())
    }
}

impl SourcePart for SegmentsPart {
    fn freeze(&mut self, stopped: &[Frozen]) -> Result<(), CaptureError> {
        let mut mappings = stopped
            .iter()
            .flat_map(|frozen| mapped(&frozen.source.plan.image.space));
        mappings.next().map_or(Ok(()), |_| self.0.release_writes())
    }

    fn leaves(&mut self, host: i32) {
        self.0.departs(host);
    }
}

impl DestinationPart for SegmentsPart {
    fn prepare(&mut self, plan: &ProcessPlan, common: &mut Common) -> Result<(), ArrivalError> {
        for mapping in &plan.image.space.mappings {
            if let MappingKind::Segment { segment, manager, .. } = mapping.kind
                && let Entry::Vacant(place) = common.memories.entry(segment)
            {
                let opened = self.0.open(segment, manager);
                place.insert(opened.map_err(ArrivalError::OpenSegment)?);
            }
        }
        Ok(())
    }

    /// The process does not run yet, but may need pages of its segments while it is restored.
    fn prepared(&mut self, blank: &mut Blank) -> Result<(), ArrivalError> {
        for (segment, uffd) in blank.take_segments() {
            let attached = self.0.attach(segment, uffd, windows(blank.space(), segment));
            attached.map_err(during("its shared memory"))?;
        }
        Ok(())
    }

    /// Fails if a process has changed a mapping of a segment since the plan was made.
    fn freeze(&mut self, sent: &mut Sent<'_>, _: &mut Common) -> Result<(), ArrivalError> {
        for (plan, essence) in &sent.processes {
            if essence
                .space
                .as_ref()
                .is_some_and(|now| !mapped(now).eq(mapped(&plan.image.space)))
            {
                return Err(ArrivalError::SegmentsChanged);
            }
        }
        Ok(())
    }
}

/// The mappings of segments.
fn mapped(space: &Space) -> impl Iterator<Item = &Mapping> {
    space.mappings.iter().filter(|mapping| mapping.kind.segment().is_some())
}

/// Where a process has a segment mapped.
fn windows(space: &Space, wanted: SegmentId) -> Vec<Window> {
    let window = |mapping: &Mapping| match mapping.kind {
        MappingKind::Segment { segment, offset, .. } if segment == wanted => Some(Window {
            start: mapping.start,
            bytes: mapping.end - mapping.start,
            offset,
        }),
        _ => None,
    };
    space.mappings.iter().filter_map(window).collect()
}
