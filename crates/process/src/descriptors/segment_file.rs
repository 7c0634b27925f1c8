//! A file in /dev/shm that is a segment. The destination opens its own replica.

use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::files::{FileId, SHM, TMPFS_MAGIC, identify, reopen};
use crate::hint::Hint;
use crate::memory::shared::{self, Memory};
use crate::obstacle::{obstacle, passing};
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::parted_offset::{self, OffsetTicket};
use rustix::fs::{OFlags, SeekFrom, fstatfs, seek};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// A description of such a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentFile {
    /// The segment.
    pub segment: SegmentId,
    /// The node that manages it.
    pub manager: Slot,
    /// Whether this move [parts its offset](parted_offset).
    #[serde(default)]
    pub is_parted: bool,
}

/// Whether read(2) and write(2) on the memory of a segment pass the shm service, and so reach the pages of other nodes.
fn is_served(file: impl AsFd) -> bool {
    fstatfs(file).is_ok_and(|it| it.f_type != TMPFS_MAGIC)
}

/// `None` unless an earlier move has parted the offset of a description.
pub fn parted(look: &Look<'_>) -> io::Result<Option<OffsetTicket>> {
    let file = look.target().starts_with(SHM).then(|| look.handle()).transpose()?;
    Ok(file.and_then(parted_offset::ticket_of))
}

fn memory_of(look: &Look<'_>) -> io::Result<Memory> {
    let (device, inode) = identify(look.link()?).unwrap_or_default();
    Ok(Memory::File(FileId(device, inode)))
}

impl Kind for SegmentFile {
    const CHANGES_UNSEEN: bool = true;

    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(look.target().starts_with(SHM)
            && !look.is_path()
            && look.around.segment(memory_of(look)?).is_some()
            && is_served(look.handle()?))
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        let (memory, info) = (memory_of(look)?, &look.glimpse.info);
        let Some((segment, manager, _)) = look.around.segment(memory) else {
            return Ok(Ok(Captured::Unknown));
        };
        if !info.locks.is_empty() {
            return look.refuse(
                "it is locked, and a lock does not move while other nodes share its file",
                Hint::TreeOr("move all its processes together (--tree)", "unlock it"),
            );
        }
        // Each node has an offset of its own. Appends do not use it, nor does a descriptor that is kept for its mapping.
        let appends = OFlags::from_bits_retain(info.flags).contains(OFlags::WRONLY | OFlags::APPEND);
        let is_for_mapping = || info.position == 0 && shared::places(look.host).iter().any(|it| it.memory == memory);
        let mut is_parted = false;
        if !appends
            && parted(look)?.is_none()
            && let Some(refusal) = look.refuse_sharers()?
        {
            if !is_for_mapping() {
                return Ok(Err(refusal));
            }
            is_parted = true;
        }
        Ok(Ok(Captured::State(SegmentFile {
            segment,
            manager,
            is_parted,
        })))
    }

    /// The segment may have ended.
    fn recapture(&self, _: &Look<'_>, _: &mut dyn Frozen) -> Found<Captured<Self>> {
        Ok(Ok(Captured::Unknown))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let refusal = |why, hint: Hint| obstacle(making.tracee.pid, "sharing", "a descriptor in /dev/shm", why, hint);
        match making.kit.common.memories.get(&self.segment) {
            None => Ok(Err(Box::new(passing(refusal(
                "another node has just begun to use its file",
                "try again".into(),
            ))))),
            Some(file) if !is_served(file) => Ok(Err(Box::new(refusal(
                "other nodes share its file, and the destination has no shm service",
                Hint::OrTree(
                    "close the descriptor after mmap(2)",
                    "move all its processes together (--tree)",
                ),
            )))),
            Some(file) => {
                let opened = reopen(file, making.flags - OFlags::LARGEFILE).map_err(io::Error::from);
                making.during("opening a file in /dev/shm", opened).map(Ok)
            }
        }
    }

    fn set_offset(&self, fd: &OwnedFd, offset: u64) -> io::Result<()> {
        seek(fd, SeekFrom::Start(offset))?;
        Ok(())
    }
}
