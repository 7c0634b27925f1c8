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
use dunlin_sys::parted_offset;
use rustix::fs::OFlags;
use std::collections::btree_map::Entry;
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct SegmentsPart(Arc<SharedMemory>);

impl SegmentsPart {
    pub(super) fn new(needs: &Needs) -> SegmentsPart {
        SegmentsPart(needs.segments.clone())
    }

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
    fn at_source(&self, _: &Plan) -> Box<dyn SourcePart> {
        Box::new(Leaving(self.0.clone(), Departure::new(self.0.clone()), Vec::new()))
    }

    fn at_destination(&self, _: MoveId) -> Box<dyn DestinationPart> {
        Box::new(self.clone())
    }
}

/// The list has each descriptor whose offset the move parts, after the PID of its process on this machine.
struct Leaving(Arc<SharedMemory>, Departure, Vec<(i32, i32)>);

impl SourcePart for Leaving {
    fn freeze(&mut self, stopped: &[Frozen]) -> Result<(), CaptureError> {
        if copied(stopped).any(|id| self.0.has(Memory::File(id))) {
            return Err(CaptureError::Changed(
                "another node has just opened its file in /dev/shm",
            ));
        }
        copied(stopped).try_for_each(|id| self.1.hold(id))?;
        let mut mappings = stopped
            .iter()
            .flat_map(|frozen| mapped(&frozen.source.plan.image.space));
        mappings.next().map_or(Ok(()), |_| self.0.release_writes())
    }

    /// The plans are up to date now.
    fn parked(&mut self, stopped: &[Frozen], _: &mut Captured) -> Result<(), CaptureError> {
        self.2 = stopped.iter().flat_map(parted).collect();
        self.1.keep_only(|id| copied(stopped).any(|it| it == id));
        copied(stopped).try_for_each(|id| self.1.hold(id))
    }

    fn abort(&mut self) {
        self.1.keep_only(|_| false);
    }

    fn leaves(&mut self, host: i32) {
        for (_, number) in self.2.iter().filter(|it| it.0 == host) {
            let parted = take_descriptor(host, *number).and_then(parted_offset::part);
            log("parting an offset in /dev/shm", parted);
        }
        self.0.departs(host);
    }
}

impl DestinationPart for SegmentsPart {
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
}

/// The files that travel as copies.
fn copied(stopped: &[Frozen]) -> impl Iterator<Item = FileId> {
    stopped
        .iter()
        .flat_map(|frozen| &frozen.source.plan.image.files.nameless)
        .map(|file| file.id)
}

fn parted(frozen: &Frozen) -> impl Iterator<Item = (i32, i32)> {
    let files = &frozen.source.plan.image.files;
    files
        .table
        .iter()
        .filter_map(|it| match files.descriptions[it.description as usize].kind {
            DescriptionKind::Segment(file) if file.is_parted => Some((frozen.source.host, it.number)),
            _ => None,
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
