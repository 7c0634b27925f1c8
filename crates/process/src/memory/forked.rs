//! Forked memory: private pages that the processes of a tree have shared since a fork(2). See docs/design/pager.md.

use crate::memory::runs::{Run, overlaps};
use crate::space::{Mapping, MappingKind};
use dunlin_sys::procfs::{ProcDir, sizes};
use serde::{Deserialize, Serialize};

/// PROT_READ and PROT_WRITE.
pub const READ_WRITE: u64 = 3;
/// Less memory than this is not worth sending ahead.
const LEAST_SAVED_BYTES: u64 = 32 << 20;

/// Addresses with forked memory. A mapping that is to get some of it lies wholly within one area.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ForkedArea {
    /// The first address.
    pub start: u64,
    /// The address behind the last.
    pub end: u64,
    /// Whether it is mapped with MAP_NORESERVE, which cannot be changed later.
    pub is_unreserved: bool,
}

impl ForkedArea {
    /// The area of a mapping. `None` if its pages always travel for each process.
    pub fn of(mapping: &Mapping) -> Option<ForkedArea> {
        let is_plain = mapping.kind == MappingKind::Anonymous && !mapping.flags.contains(b"gd");
        (is_plain && u64::from(mapping.protection) == READ_WRITE).then(|| ForkedArea {
            start: mapping.start,
            end: mapping.end,
            is_unreserved: mapping.flags.contains(b"nr"),
        })
    }

    /// Whether it has these bytes.
    pub fn has(&self, start: u64, bytes: u64) -> bool {
        self.start <= start && start.saturating_add(bytes) <= self.end
    }

    /// The arguments by which mmap(2) makes it.
    pub fn mmap(&self) -> [u64; 6] {
        use rustix::mm::MapFlags;
        const MAP_ANONYMOUS: u64 = 0x20;
        let mut flags = MapFlags::PRIVATE | MapFlags::FIXED_NOREPLACE;
        flags.set(MapFlags::NORESERVE, self.is_unreserved);
        [
            self.start,
            self.end.saturating_sub(self.start),
            READ_WRITE,
            u64::from(flags.bits()) | MAP_ANONYMOUS,
            u64::MAX,
            0,
        ]
    }
}

/// What a blank has kept of its forked memory.
#[derive(Debug, Default)]
pub struct Inherited {
    /// The mappings that it has kept.
    pub mappings: Vec<Run>,
    /// The pages that they have.
    pub pages: Vec<Run>,
}

impl Inherited {
    /// Whether one of the mappings has an address in this range.
    pub fn overlaps(&self, start: u64, end: u64) -> bool {
        overlaps(&self.mappings, start, end)
    }
}

/// How many bytes these processes save by forked memory. `None` if that is little, or less than a quarter of their
/// anonymous memory. What they share with other processes counts, too.
pub fn saved_bytes(processes: &[ProcDir]) -> Option<u64> {
    if processes.len() < 2 {
        return None;
    }
    let text: String = processes
        .iter()
        .flat_map(|process| process.text("smaps_rollup"))
        .collect();
    let sum = |name: &str| sizes(&text, name).sum::<u64>();
    let apart = sum("Anonymous:");
    apart
        .checked_sub(sum("Pss_Anon:"))
        .filter(|saved| *saved >= LEAST_SAVED_BYTES.max(apart / 4))
}
