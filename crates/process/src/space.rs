//! The form in which an address space travels: its mappings, without their pages.

use crate::files::{FileId, FileRef};
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::PAGE;
use dunlin_sys::sysv::Segment;
use serde::{Deserialize, Serialize};

/// The address space of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// The borders of code, data, heap, stack, arguments and environment: start_code, end_code, start_data, end_data,
    /// start_brk, brk, start_stack, arg_start, arg_end, env_start and env_end.
    pub layout: [u64; 11],
    /// The auxiliary vector, see getauxval(3).
    pub auxv: Vec<u8>,
    /// The executable of the program.
    pub exe: FileRef,
    /// The files of mappings, which refer to them by index.
    pub files: Vec<FileRef>,
    /// The mappings in the order of their addresses.
    pub mappings: Vec<Mapping>,
    /// The flags of mlockall(2) that apply to later mappings: MCL_FUTURE and MCL_ONFAULT.
    pub future_locks: u32,
    /// A hash of the kernel's vDSO. A destination with another one needs the [`FirstMachine`](crate::machine::origin::FirstMachine).
    pub vdso_hash: [u8; 32],
}

impl Space {
    /// The mapping that begins at this address.
    pub fn mapping_at(&self, start: u64) -> Option<&Mapping> {
        let place = self.mappings.binary_search_by_key(&start, |mapping| mapping.start);
        Some(&self.mappings[place.ok()?])
    }

    /// The files that travel with it, each with a mapping of it, or with none for the program's file.
    pub fn carried(&self) -> impl Iterator<Item = (FileId, Option<&Mapping>)> {
        let mapped = self.mappings.iter().filter_map(|mapping| match mapping.kind {
            MappingKind::CarriedFile { file, .. } => Some((file, Some(mapping))),
            MappingKind::PrivateFile { file, .. } | MappingKind::SharedFile { file, .. } => {
                Some((self.files.get(file as usize)?.carried?, Some(mapping)))
            }
            _ => None,
        });
        self.exe.carried.map(|file| (file, None)).into_iter().chain(mapped)
    }

    /// Checks an address space from a peer, and returns what is wrong with it. Mappings must be whole pages in the
    /// order of their addresses, and their files must be listed.
    pub fn unsound(&self) -> Option<&'static str> {
        let whole = |m: &Mapping| m.start < m.end && m.start.is_multiple_of(PAGE) && m.end.is_multiple_of(PAGE);
        let ordered = self.mappings.windows(2).all(|pair| pair[0].end <= pair[1].start);
        if !ordered || !self.mappings.iter().all(whole) {
            return Some("its mappings overlap or are not whole pages");
        }
        let listed = |m: &Mapping| m.kind.file().is_none_or(|file| (file as usize) < self.files.len());
        match self.mappings.iter().all(listed) {
            true => None,
            false => Some("a mapping of a file that is not listed"),
        }
    }
}

/// A mapping of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mapping {
    /// The first address.
    pub start: u64,
    /// The address after the last.
    pub end: u64,
    /// The sum of PROT_READ, PROT_WRITE and PROT_EXEC.
    pub protection: u32,
    /// The kind of memory.
    pub kind: MappingKind,
    /// The flags of `VmFlags` in smaps that madvise(2), mlock(2) or mmap(2) have set. Each has two letters.
    pub flags: Vec<[u8; 2]>,
    /// The name that PR_SET_VMA_ANON_NAME has set.
    pub name: Option<Vec<u8>>,
}

/// The kind of memory that a mapping shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MappingKind {
    /// Private anonymous memory. Its pages are fetched on demand.
    Anonymous,
    /// Memory whose pages the kernel may drop at any time (MAP_DROPPABLE). It is empty after a move.
    Droppable,
    /// A private mapping of a file. The pages that the program has written travel before the resume.
    PrivateFile {
        /// The index in [`Space::files`].
        file: u32,
        /// The offset in the file.
        offset: u64,
    },
    /// A shared mapping of a file that both nodes see.
    SharedFile {
        /// The index in [`Space::files`].
        file: u32,
        /// The offset in the file.
        offset: u64,
        /// Whether the file must be opened for writing.
        writable: bool,
    },
    /// Small anonymous shared memory (MAP_SHARED with MAP_ANONYMOUS). Its content travels during the freeze.
    SharedMemory {
        /// Identifies the memory in all processes of the move.
        memory: u64,
        /// The offset in the memory.
        offset: u64,
        /// The length of the whole memory in bytes.
        length: u64,
    },
    /// Large anonymous shared memory. Its pages are fetched on demand.
    LargeSharedMemory {
        /// Identifies the memory in all processes of the move.
        memory: u64,
        /// The offset in the memory.
        offset: u64,
        /// The length of the whole memory in bytes.
        length: u64,
    },
    /// Shared memory that processes on other nodes use as well. Its pages come when they are needed, and go
    /// again.
    Segment {
        /// The same on every node.
        segment: SegmentId,
        /// The node that manages it now.
        manager: Slot,
        /// The offset in the memory.
        offset: u64,
        /// The length of the whole memory in bytes.
        length: u64,
    },
    /// A shared mapping of a file that the other node does not have. The file travels with the descriptors, see
    /// [`NamelessFile`](crate::descriptors::nameless::NamelessFile).
    CarriedFile {
        /// Identifies the file in all processes of the move.
        file: FileId,
        /// The offset in the file.
        offset: u64,
        /// Whether the file must be opened for writing.
        writable: bool,
    },
    /// A whole segment of System V shared memory. Its content travels during the freeze.
    SystemV(Segment),
    /// Private memory of explicit huge pages (MAP_HUGETLB). Its content travels before the resume.
    HugePages {
        /// The binary logarithm of the page size. 21 means 2 MiB.
        log2: u32,
    },
    /// The ring of a context of Linux AIO. Its state travels during the freeze.
    AioRing,
    /// A mapping that the kernel makes: `[vdso]`, `[vvar]` or `[vvar_vclock]`.
    Kernel(KernelMapping),
}

impl MappingKind {
    /// Whether the written pages travel before the resume.
    pub fn is_copied(self) -> bool {
        matches!(self, MappingKind::PrivateFile { .. } | MappingKind::HugePages { .. })
    }

    /// Whether guard pages can be made in it (MADV_GUARD_INSTALL).
    pub fn has_guards(self) -> bool {
        !matches!(
            self,
            MappingKind::HugePages { .. } | MappingKind::Segment { .. } | MappingKind::AioRing | MappingKind::Kernel(_)
        )
    }

    /// What identifies the anonymous shared memory that it shows.
    pub fn shared_memory(self) -> Option<u64> {
        match self {
            MappingKind::SharedMemory { memory, .. } | MappingKind::LargeSharedMemory { memory, .. } => Some(memory),
            _ => None,
        }
    }

    /// The segment that it shows.
    pub fn segment(self) -> Option<SegmentId> {
        match self {
            MappingKind::Segment { segment, .. } => Some(segment),
            _ => None,
        }
    }

    /// The index of the mapped file in [`Space::files`].
    pub fn file(self) -> Option<u32> {
        match self {
            MappingKind::PrivateFile { file, .. } | MappingKind::SharedFile { file, .. } => Some(file),
            MappingKind::Anonymous
            | MappingKind::Droppable
            | MappingKind::SharedMemory { .. }
            | MappingKind::LargeSharedMemory { .. }
            | MappingKind::Segment { .. }
            | MappingKind::CarriedFile { .. }
            | MappingKind::SystemV(_)
            | MappingKind::AioRing
            | MappingKind::HugePages { .. }
            | MappingKind::Kernel(_) => None,
        }
    }
}

/// A mapping that the kernel makes in every process. See vdso(7).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KernelMapping {
    /// The code of the vDSO.
    Vdso,
    /// The data of the vDSO.
    Vvar,
    /// The data for paravirtual clocks, a separate mapping since Linux 6.13.
    VvarClock,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(ranges: &[(u64, u64, MappingKind)]) -> Space {
        let mapping = |(start, end, kind): &(u64, u64, MappingKind)| Mapping {
            start: *start,
            end: *end,
            protection: 3,
            kind: *kind,
            flags: Vec::new(),
            name: None,
        };
        let file = FileRef {
            path: b"/bin/true".to_vec(),
            size: 1,
            modified_ns: 0,
            mode: 0o100_755,
            inode: 1,
            device: 0,
            handle: None,
            served: None,
            carried: None,
            volume: None,
            is_outside: false,
        };
        Space {
            layout: [0; 11],
            auxv: Vec::new(),
            exe: file.clone(),
            files: vec![file],
            mappings: ranges.iter().map(mapping).collect(),
            future_locks: 0,
            vdso_hash: [0; 32],
        }
    }

    #[test]
    fn overlapping_mappings_and_unknown_files_are_refused() {
        let (anonymous, file) = (MappingKind::Anonymous, |file| MappingKind::PrivateFile {
            file,
            offset: 0,
        });
        let good = [(0x1000, 0x2000, anonymous), (0x2000, 0x4000, file(0))];
        assert_eq!(space(&good).unsound(), None);
        let bad = [
            vec![(0x2000, 0x3000, anonymous), (0x1000, 0x2000, anonymous)],
            vec![(0x1000, 0x3000, anonymous), (0x2000, 0x4000, anonymous)],
            vec![(0x1000, 0x1000, anonymous)],
            vec![(0x1000, 0x2001, anonymous)],
            vec![(0x1000, 0x2000, file(1))],
        ];
        for ranges in bad {
            assert!(space(&ranges).unsound().is_some(), "{ranges:?}");
        }
    }
}
