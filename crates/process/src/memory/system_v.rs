//! System V shared memory. Each node has its own segments, so one moves with the processes that have it attached.
//!
//! The kernel counts who is attached, and lets processes find a segment by its id and key. So the destination makes a segment
//! with the same id and key, and the processes attach it there.

use crate::memory::contents::MAX_BYTES;
use crate::space::{Mapping, MappingKind};
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::sysv::{self, Segment};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsFd;

/// Tells the memory of segments from other shared memory of a move.
const SEGMENTS: u64 = 1 << 63;

type Refusal = (&'static str, &'static str);

/// Whether a mapping is an attached segment.
pub(crate) fn is(mapping: &maps::Mapping) -> bool {
    mapping.shared && mapping.name.starts_with(b"/SYSV")
}

/// Reads the segment that a mapping shows, or tells why it cannot move.
pub(crate) fn classify(dir: &ProcDir, mapping: &maps::Mapping) -> io::Result<Result<MappingKind, Refusal>> {
    // The kernel shows the segment's id as the inode.
    let (segment, _) = sysv::stat(namespace(dir)?.as_fd(), mapping.inode as i32)?;
    if segment.bytes > MAX_BYTES {
        return Ok(Err((
            "a System V segment of more than 256 MiB cannot be moved yet",
            "have the program use mmap(2) (PostgreSQL: shared_memory_type = mmap)",
        )));
    }
    if mapping.offset != 0 || mapping.length() != segment.bytes.next_multiple_of(4096) {
        return Ok(Err((
            "a part of a System V segment has another protection, or is unmapped",
            "keep the process on this node",
        )));
    }
    Ok(Ok(MappingKind::SystemV(segment)))
}

/// The IPC namespace of a process.
pub fn namespace(dir: &ProcDir) -> io::Result<File> {
    File::open(dir.path("ns/ipc"))
}

/// Identifies the segment's memory within a move, as that of anonymous memory does.
pub fn memory_of(segment: &Segment) -> u64 {
    SEGMENTS | segment.id as u64
}

/// Opens the shared memory that a process has mapped at an address, for reading and writing.
pub fn open(dir: &ProcDir, start: u64, end: u64) -> io::Result<File> {
    let link = dir.path(&format!("map_files/{start:x}-{end:x}"));
    OpenOptions::new().read(true).write(true).open(link)
}

/// The segments that a process with these mappings has attached, with their first address and their end.
pub fn attached(mappings: &[Mapping]) -> impl Iterator<Item = (u64, u64, &Segment)> {
    mappings.iter().filter_map(|mapping| match &mapping.kind {
        MappingKind::SystemV(segment) => Some((mapping.start, mapping.end, segment)),
        _ => None,
    })
}
