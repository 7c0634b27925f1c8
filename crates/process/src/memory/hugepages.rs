//! Handles private memory of explicit huge pages (MAP_HUGETLB). See hugetlbpage in the kernel's documentation.
//!
//! The content is copied, not fetched on demand, because a huge page would have to arrive as a whole. So its size is
//! limited by [`MAX_BYTES`]. Shared huge pages cannot move.

use crate::space::{Mapping, MappingKind};
use dunlin_sys::procfs::maps;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

/// The most bytes of huge pages that a process may have. All of them may travel during the freeze.
pub const MAX_BYTES: u64 = 16 << 20;
/// The reason if a process has more.
pub const TOO_LARGE: &str = "more than 16 MiB of explicit huge pages cannot be moved yet";
const NAME: &[u8] = b"/anon_hugepage (deleted)";
/// The directory in which the kernel shows the number of pages of each size.
const COUNTS: &str = "/sys/kernel/mm/hugepages";

/// Whether a mapping is private memory of huge pages.
pub fn is(mapping: &maps::Mapping) -> bool {
    mapping.name == NAME && !mapping.shared
}

/// Reads the page size of such a mapping. `link` is its entry in `/proc/PID/map_files`.
pub fn classify(link: &Path) -> io::Result<MappingKind> {
    let size = rustix::fs::statfs(link)?.f_bsize as u64;
    Ok(MappingKind::HugePages { log2: size.ilog2() })
}

/// The total size of such mappings in bytes.
pub fn total(mappings: &[Mapping]) -> u64 {
    let huge = mappings
        .iter()
        .filter(|m| matches!(m.kind, MappingKind::HugePages { .. }));
    huge.map(|m| m.end - m.start).sum()
}

/// If this node has too few free huge pages for the mappings, returns the page size in bytes, the number needed and the
/// number free.
pub fn missing(mappings: &[Mapping]) -> Option<(u64, u64, u64)> {
    let mut wanted: BTreeMap<u32, u64> = BTreeMap::new();
    for mapping in mappings {
        if let MappingKind::HugePages { log2 } = mapping.kind {
            *wanted.entry(log2).or_default() += (mapping.end - mapping.start) >> log2;
        }
    }
    let short = wanted.into_iter().map(|(log2, wanted)| (1 << log2, wanted, free(log2)));
    short.into_iter().find(|(_, wanted, free)| wanted > free)
}

/// The number of huge pages that are neither used nor reserved.
fn free(log2: u32) -> u64 {
    let dir = Path::new(COUNTS).join(format!("hugepages-{}kB", (1u64 << log2) >> 10));
    let count = |name: &str| -> u64 {
        let text = std::fs::read_to_string(dir.join(name)).unwrap_or_default();
        text.trim().parse().unwrap_or(0)
    };
    count("free_hugepages").saturating_sub(count("resv_hugepages"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_huge_pages_lacks_them() {
        let mapping = |kind| Mapping {
            start: 0x4000_0000,
            end: 0x4040_0000,
            protection: 3,
            kind,
            flags: Vec::new(),
            name: None,
        };
        // No machine supports this page size.
        let huge = mapping(MappingKind::HugePages { log2: 22 });
        assert_eq!(missing(std::slice::from_ref(&huge)), Some((4 << 20, 1, 0)));
        assert_eq!(total(&[huge, mapping(MappingKind::Anonymous)]), 4 << 20);
        assert_eq!(missing(&[mapping(MappingKind::Anonymous)]), None);
    }
}
