//! Segments in a move: the processes stop using them at the source, and have them mapped at the destination.

use crate::Needs;
use crate::error::{ArrivalError, during};
use crate::parts::{Captured, DestinationPart, Part, Sent, SourcePart};
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_checkpoint::restore::Blank;
use dunlin_cluster::relocation::source::Plan;
use dunlin_files::shm::store;
use dunlin_pager::segments::Window;
use dunlin_peers::failure::log;
use dunlin_process::descriptors::{Common, DescriptionKind, Files};
use dunlin_process::error::CaptureError;
use dunlin_process::files::FileId;
use dunlin_process::image::Plan as ProcessPlan;
use dunlin_process::image::space::{Mapping, MappingKind, Space};
use dunlin_process::memory::shared::Memory;
use dunlin_proto::ids::{MoveId, SegmentId, Slot};
use dunlin_shm::{Departure, SharedMemory};
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::parted_offset::{self, OffsetTicket};
use rustix::fs::OFlags;
use std::collections::btree_map::Entry;
use std::sync::Arc;

pub(super) struct SegmentsPart(Arc<SharedMemory>);

impl SegmentsPart {
    pub(super) fn new(needs: &Needs) -> SegmentsPart {
        SegmentsPart(needs.segments.clone())
    }
}

struct Arriving(Arc<SharedMemory>, MoveId);

impl Arriving {
    fn open(&self, segment: SegmentId, manager: Slot, common: &mut Common) -> Result<(), ArrivalError> {
        if let Entry::Vacant(place) = common.memories.entry(segment) {
            place.insert(self.0.open(segment, manager).map_err(ArrivalError::OpenSegment)?);
        }
        Ok(())
    }

    /// Gets the segments and the directories that the files of a process need.
    fn furnish(&self, files: &Files, common: &mut Common) -> Result<(), ArrivalError> {
        for (path, _) in files.nameless.iter().filter_map(|file| file.paths_in_shm(&common.tag)) {
            self.0.fetch_directory(store::split(path).0);
        }
        files
            .descriptions
            .iter()
            .try_for_each(|description| match description.kind {
                DescriptionKind::Segment(file) => self.open(file.segment, file.manager, common),
                _ => Ok(()),
            })
    }
}

impl Part for SegmentsPart {
    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        Box::new(Leaving {
            sharing: self.0.clone(),
            departure: Departure::new(self.0.clone()),
            id: plan.move_id,
            parted: Vec::new(),
        })
    }

    fn at_destination(&self, id: MoveId) -> Box<dyn DestinationPart> {
        Box::new(Arriving(self.0.clone(), id))
    }
}

struct Leaving {
    sharing: Arc<SharedMemory>,
    departure: Departure,
    id: MoveId,
    /// Each descriptor whose offset the move parts, after the PID of its process on this machine.
    parted: Vec<(i32, i32, OffsetTicket)>,
}

impl SourcePart for Leaving {
    fn freeze(&mut self, stopped: &[Frozen]) -> Result<(), CaptureError> {
        if copied(stopped).any(|id| self.sharing.has(Memory::File(id))) {
            return Err(CaptureError::Changed(
                "another node has just opened its file in /dev/shm",
            ));
        }
        copied(stopped).try_for_each(|id| self.departure.hold(id))?;
        let mut mappings = stopped
            .iter()
            .flat_map(|frozen| mapped(&frozen.source.plan.image.space));
        mappings.next().map_or(Ok(()), |_| self.sharing.release_writes())
    }

    /// The plans are up to date now.
    fn parked(&mut self, stopped: &[Frozen], _: &mut Captured) -> Result<(), CaptureError> {
        for Frozen { source, .. } in stopped {
            for (number, ticket) in parted(self.id, &source.plan.image.files) {
                self.sharing.offer_offset(ticket);
                self.parted.push((source.host, number, ticket));
            }
        }
        self.departure.keep_only(|id| copied(stopped).any(|it| it == id));
        copied(stopped).try_for_each(|id| self.departure.hold(id))
    }

    fn abort(&mut self) {
        self.departure.keep_only(|_| false);
    }

    fn leaves(&mut self, host: i32) {
        for (_, number, ticket) in self.parted.iter().filter(|it| it.0 == host) {
            let parted = take_descriptor(host, *number).and_then(|it| parted_offset::part(it, *ticket));
            log("parting an offset in /dev/shm", parted);
        }
        self.sharing.departs(host);
    }
}

impl DestinationPart for Arriving {
    fn prepare(&mut self, plan: &ProcessPlan, common: &mut Common) -> Result<(), ArrivalError> {
        for description in &plan.image.files.descriptions {
            if let DescriptionKind::Segment(file) = description.kind
                && !OFlags::from_bits_retain(description.flags).contains(OFlags::WRONLY)
                && !common.memories.contains_key(&file.segment)
            {
                self.open(file.segment, file.manager, common)?;
                self.0.fetch_for_descriptor(file.segment);
            }
        }
        for mapping in &plan.image.space.mappings {
            if let MappingKind::Segment { segment, manager, .. } = mapping.kind {
                self.open(segment, manager, common)?;
            }
        }
        self.furnish(&plan.image.files, common)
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
    fn freeze(&mut self, sent: &mut Sent<'_>, common: &mut Common) -> Result<(), ArrivalError> {
        for (plan, essence) in &sent.processes {
            if essence
                .space
                .as_ref()
                .is_some_and(|now| !mapped(now).eq(mapped(&plan.image.space)))
            {
                return Err(ArrivalError::SegmentsChanged);
            }
            let files = essence.files.as_ref().unwrap_or(&plan.image.files);
            self.furnish(files, common)?;
            self.0.fetch_directory(&essence.traits.cwd.path);
            for (path, hidden) in files.nameless.iter().filter_map(|file| file.paths_in_shm(&common.tag)) {
                self.0.expect_file(path, &hidden);
            }
        }
        Ok(())
    }

    fn loaded(&mut self, blanks: &[Blank]) -> Result<(), ArrivalError> {
        for blank in blanks {
            for (number, ticket) in parted(self.1, blank.files()) {
                let done = take_descriptor(blank.tracee.host, number).and_then(|it| parted_offset::part(it, ticket));
                done.map_err(during("parting an offset in /dev/shm"))?;
            }
        }
        Ok(())
    }
}

/// The files that travel as copies.
fn copied(stopped: &[Frozen]) -> impl Iterator<Item = FileId> {
    stopped
        .iter()
        .flat_map(|frozen| &frozen.source.plan.image.files.nameless)
        .map(|file| file.id)
}

/// The descriptors whose offsets a move parts. Both of its nodes find the same ticket for each.
fn parted(id: MoveId, files: &Files) -> impl Iterator<Item = (i32, OffsetTicket)> {
    files.table.iter().filter_map(move |it| {
        let description = &files.descriptions[it.description as usize];
        let (node, number) = (id.source.0, id.nonce.wrapping_add(description.key));
        matches!(description.kind, DescriptionKind::Segment(file) if file.is_parted)
            .then_some((it.number, OffsetTicket { node, number }))
    })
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
            is_private: false,
        }),
        _ => None,
    };
    space.mappings.iter().filter_map(window).collect()
}
