//! Forked memory: private pages that the processes of a tree have shared since a fork(2). See docs/design/pager.md.

use crate::files::FileRef;
use crate::memory::edits::PageStore;
use crate::memory::runs::{Run, overlaps};
use crate::space::{Mapping, MappingKind, Space};
use dunlin_sys::procfs::{ProcDir, sizes};
use rustix::mm::ProtFlags;
use serde::{Deserialize, Serialize};

/// PROT_READ and PROT_WRITE.
const READ_WRITE: u64 = 3;
/// Less memory than this is not worth sending ahead.
const LEAST_SAVED_BYTES: u64 = 8 << 20;
/// Smaller read-only mappings are left out. The destination writes to one of them, the table of the stat shim.
const LEAST_READ_ONLY_BYTES: u64 = 512 << 10;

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
        let is_constant =
            mapping.protection == ProtFlags::READ.bits() && mapping.end - mapping.start >= LEAST_READ_ONLY_BYTES;
        (is_plain && (is_constant || u64::from(mapping.protection) == READ_WRITE)).then(|| ForkedArea {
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

/// The private mappings of files that the first task of a group has got before it forked the others.
#[derive(Debug)]
pub struct ForkedFiles {
    /// Has only those mappings.
    pub space: Space,
    /// Their written pages.
    pub pages: PageStore,
}

impl ForkedFiles {
    /// The file and offset of a mapping that a fork may bring.
    pub fn behind<'a>(mapping: &Mapping, space: &'a Space) -> Option<(&'a FileRef, u64)> {
        let MappingKind::PrivateFile { file, offset } = mapping.kind else {
            return None;
        };
        let parts = || space.mappings.iter().filter(move |it| it.kind.file() == Some(file));
        let file = space.files.get(file as usize)?;
        let is_plain =
            file.carried.is_none() && !mapping.flags.contains(b"nr") && parts().all(|it| it.kind.is_copied());
        // The kernel will not join it with its neighbours, as mremap(2) would need. Nobody remaps a library.
        let stays_apart = parts().count() == 1 || parts().any(|it| it.protection & ProtFlags::EXEC.bits() != 0);
        (is_plain && stays_apart).then_some((file, offset))
    }

    /// Whether a mapping of another process is one of them.
    pub fn has(&self, mapping: &Mapping, space: &Space) -> bool {
        let at = self.space.mappings.binary_search_by_key(&mapping.start, |it| it.start);
        at.map(|at| &self.space.mappings[at]).is_ok_and(|held| {
            let MappingKind::PrivateFile { file, offset } = held.kind else {
                return false;
            };
            (held.end, held.protection) == (mapping.end, mapping.protection)
                && ForkedFiles::behind(mapping, space) == Some((&self.space.files[file as usize], offset))
        })
    }
}

/// What a blank has kept of its forked memory.
#[derive(Debug, Default)]
pub struct Inherited {
    /// The mappings that it has kept.
    pub mappings: Vec<Run>,
    /// The pages of anonymous memory that they have.
    pub pages: Vec<Run>,
    /// Whether a fork has made the mappings. The first task of a group has made them itself.
    pub is_copy: bool,
}

impl Inherited {
    /// Whether one of the mappings has an address in this range.
    pub fn overlaps(&self, start: u64, end: u64) -> bool {
        overlaps(&self.mappings, start, end)
    }
}

/// How many bytes these processes save by forked memory. `None` if that is little, or less than a tenth of their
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
        .filter(|saved| *saved >= LEAST_SAVED_BYTES.max(apart / 10))
}
