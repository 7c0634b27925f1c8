//! Reads and changes the content of a segment, for descriptors.
//!
//! A change claims the segment and takes three steps: all nodes make room, this node writes the pages, and all nodes learn
//! the new length. So no reader finds a length without its bytes. The room never shrinks.

use super::Served;
use crate::programs::has_lock;
use crate::records::Stage;
use crate::union::{Silence, Subject, Survey};
use crate::upkeep::SegmentUsers;
use crate::{PATIENCE, SharedMemory};
use dunlin_cluster::segment::Access;
use dunlin_files::errno;
use dunlin_files::shm::store;
use dunlin_files::shm::wire::{ContentChange, FileExtent, Label};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::ids::SegmentId;
use dunlin_sys::PAGE;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::{Errno, Result};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// How many bytes are kept on this node together.
const PART: u64 = 1 << 20;
/// A write doubles the room, by at most this much.
const MOST_SPARE: u64 = 16 << 20;
const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);

/// Gives a segment room for this many bytes.
#[derive(Debug, Serialize, Deserialize)]
pub struct GrowSegment {
    segment: SegmentId,
    bytes: u64,
}

request!(GrowSegment, "grow segment", std::result::Result<(), i32>);

/// Tells a member the result of a change.
#[derive(Debug, Serialize, Deserialize)]
pub struct SetExtent {
    segment: SegmentId,
    extent: FileExtent,
}

request!(SetExtent, "set extent", std::result::Result<(), i32>);

pub(super) fn serve_peers(sharing: &Arc<SharedMemory>, handlers: &mut RequestHandlers) {
    handlers.add(sharing, |sharing, _, GrowSegment { segment, bytes }| {
        Ok(sharing.grow(segment, bytes).map_err(|it| errno(it).raw_os_error()))
    });
    handlers.add(sharing, |sharing, _, asked: SetExtent| {
        Ok(set_extent(sharing, asked).map_err(Errno::raw_os_error))
    });
}

fn set_extent(sharing: &SharedMemory, SetExtent { segment, extent }: SetExtent) -> Result<()> {
    let _changing = sharing.names.changing();
    let (Ok(file), Some(record)) = (sharing.file_of(segment), sharing.table.get(segment)) else {
        return Ok(());
    };
    match store::extent_of(&file).is_some_and(|known| known.version < extent.version) {
        true if extent.length > record.bytes => Err(Errno::INVAL),
        true => store::set_label(&file, &Label::Segment(extent)),
        false => Ok(()),
    }
}

/// A segment that does not end before this is dropped.
struct InUse {
    segment: SegmentId,
    file: File,
    _call: Arc<()>,
}

impl Served<'_> {
    fn take(&self, file: &OwnedFd) -> Result<InUse> {
        let segment = self.segment(file)?;
        let call = self.sharing.table.with(segment, |row| match row.record.stage {
            _ if row.is_isolated => Err(Errno::IO),
            Stage::Ending => Err(Errno::AGAIN),
            _ => Ok(row.calls.clone()),
        });
        Ok(InUse {
            _call: call.ok_or(Errno::AGAIN)??,
            file: self.sharing.file_of(segment).map_err(errno)?,
            segment,
        })
    }

    /// Calls `work` for the parts of a range, each while its pages are here. Fails with EIO if a page does not come.
    pub(super) fn in_parts(
        &self,
        segment: SegmentId,
        bytes: Range<u64>,
        access: Access,
        mut work: impl FnMut(Range<u64>) -> Result<()>,
    ) -> Result<()> {
        for start in bytes.clone().step_by(PART as usize) {
            if start > bytes.start && ProcDir::process(self.thread).is_ending() {
                return Err(Errno::INTR);
            }
            let end = bytes.end.min(start + PART);
            let done =
                self.sharing
                    .engine
                    .with_pages(segment, start / PAGE..end.div_ceil(PAGE), access, PATIENCE, || {
                        work(start..end)
                    });
            // The pages of a silent node are not lost yet.
            done.ok_or_else(|| self.sharing.poll(segment).map_or(Errno::AGAIN, |_| Errno::IO))??;
        }
        Ok(())
    }

    pub(super) fn read(&self, file: OwnedFd, offset: u64, length: u32) -> Result<Vec<u8>> {
        let used = self.take(&file)?;
        let left = store::extent_of(&file)
            .ok_or(Errno::AGAIN)?
            .length
            .saturating_sub(offset);
        let mut bytes = vec![0; left.min(PART).min(length.into()) as usize];
        let range = offset..offset + bytes.len() as u64;
        self.in_parts(used.segment, range, Access::Read, |_| {
            used.file.read_exact_at(&mut bytes, offset).map_err(errno)
        })?;
        Ok(bytes)
    }

    pub(super) fn change(&self, file: OwnedFd, change: &ContentChange) -> Result<()> {
        let (used, here) = (self.take(&file)?, self.sharing.here);
        let (segment, memory) = (used.segment, self.sharing.shm.memory_of(&file).map_err(errno)?);
        if has_lock(self.thread, memory) && self.is_locked_elsewhere(segment) {
            tracing::warn!(%segment, "a program cannot write a file in /dev/shm that two nodes have locked");
            return Err(Errno::NOLCK);
        }
        let claimed = self.union.claim(&Subject::Segment(segment), Silence::Awaited);
        let (_claim, survey) = claimed.map_err(|error| if error == Errno::BUSY { Errno::AGAIN } else { error })?;
        // An adoption has to stop processes, which may be waiting for this claim.
        if !survey.holders.contains_key(&here)
            || survey.holders.iter().any(|(node, it)| it.is_adopting && *node != here)
        {
            return Err(Errno::AGAIN);
        }
        let mut extent = survey.facts().ok_or(Errno::AGAIN)?.extent.clone();
        let old = extent.length;
        match change {
            ContentChange::Append(ticket, _) if extent.appends.insert(here, *ticket) == Some(*ticket) => {}
            ContentChange::Append(_, bytes) => extent.length = self.write(&used, &survey, old, old, bytes)?,
            ContentChange::Write(offset, bytes) => extent.length = self.write(&used, &survey, old, *offset, bytes)?,
            ContentChange::Resize(new) => extent.length = self.resize(&used, &survey, old, *new, 0)?,
            &ContentChange::Allocate(mode, offset, length) => match FallocateFlags::from_bits_retain(mode) {
                _ if mode == 0 => extent.length = self.resize(&used, &survey, old, old.max(offset + length), 0)?,
                PUNCH => self.clear(&used, offset..old.min(offset + length))?,
                FallocateFlags::KEEP_SIZE => {}
                _ => return Err(Errno::OPNOTSUPP),
            },
        }
        (extent.version, extent.modified) = (extent.version + 1, store::now());
        let (new, told) = (extent.length, SetExtent { segment, extent });
        let results = Vec::from_iter(survey.holders.keys().map(|node| self.union.order(*node, &told)));
        results
            .into_iter()
            .filter(|it| *it != Err(Errno::NOENT))
            .collect::<Result<()>>()?;
        // A mapping shows zeros after the end of its file.
        self.clear(&used, new..old.min(new.next_multiple_of(PAGE)))
    }

    /// Returns the new length.
    fn write(&self, used: &InUse, survey: &Survey, old: u64, offset: u64, bytes: &[u8]) -> Result<u64> {
        let end = offset + bytes.len() as u64;
        let new = self.resize(used, survey, old, old.max(end), end.min(MOST_SPARE))?;
        self.in_parts(used.segment, offset..end, Access::Write, |Range { start, end }| {
            used.file
                .write_all_at(&bytes[(start - offset) as usize..(end - offset) as usize], start)
                .map_err(errno)
        })?;
        // The room for the next appends must not be lost with another node.
        if new > old
            && let Some(record) = self.sharing.table.get(used.segment)
            && survey.holders.values().any(|it| it.capacity < record.bytes)
        {
            self.sharing.engine.fetch(
                used.segment,
                Vec::from_iter(Some(new.div_ceil(PAGE)..record.bytes.div_ceil(PAGE))),
            );
        }
        Ok(new)
    }

    /// Prepares a new length, and returns it.
    fn resize(&self, used: &InUse, survey: &Survey, old: u64, new: u64, spare: u64) -> Result<u64> {
        if new != old && self.has_native(&Subject::Segment(used.segment), survey)? {
            // A native node cannot follow. It gives the file up when nobody there uses it.
            let is_unused = self.sharing.users_elsewhere(used.segment).ok_or(Errno::AGAIN)? == SegmentUsers::Nobody;
            return Err(if is_unused { Errno::AGAIN } else { Errno::BUSY });
        }
        let capacities = || survey.holders.values().map(|it| it.capacity);
        let most = capacities().max().unwrap_or(0);
        let bytes = if new > most { new.saturating_add(spare) } else { most };
        if capacities().any(|capacity| capacity < bytes) {
            // The new pages belong to the node that has made the segment, so that one grows first.
            let (segment, maker) = (used.segment, used.segment.manager);
            if !survey.holders.contains_key(&maker) {
                // It can grow again when it has become a private file.
                let is_ending = self.sharing.engine.is_whole(segment)
                    && self.sharing.users_elsewhere(segment) == Some(SegmentUsers::Nobody);
                return Err(
                    if is_ending || self.sharing.state_of(segment).is_none_or(|it| it.manager == maker) {
                        Errno::AGAIN
                    } else {
                        Errno::IO
                    },
                );
            }
            for node in [maker]
                .iter()
                .chain(survey.holders.keys().filter(|node| **node != maker))
            {
                let grown = self.union.order(*node, &GrowSegment { segment, bytes });
                grown.map_err(|error| if error == Errno::NOENT { Errno::AGAIN } else { error })?;
            }
        }
        if new > old {
            self.clear(used, old..most.min(new.next_multiple_of(PAGE)))?;
        }
        Ok(new)
    }

    fn clear(&self, used: &InUse, bytes: Range<u64>) -> Result<()> {
        self.in_parts(used.segment, bytes, Access::Write, |part| {
            fallocate(&used.file, PUNCH, part.start, part.end - part.start)
        })
    }

    /// Whether a node without the shm service has the subject.
    pub(super) fn has_native(&self, subject: &Subject, survey: &Survey) -> Result<bool> {
        match subject {
            Subject::Segment(segment) if !survey.natives.is_empty() => {
                let members = self.sharing.poll(*segment).ok_or(Errno::AGAIN)?;
                Ok(survey.natives.iter().any(|node| members.contains_key(node)))
            }
            _ => Ok(survey.is_native),
        }
    }
}
