//! Hashes the private memory of a process, to compare a copy with its original.

use dunlin_process::image::ThreadImage;
use dunlin_process::space::{Mapping, MappingKind};
use dunlin_process::tracee::sleep;
use dunlin_sys::pagemap::{self, Query};
use dunlin_sys::{PAGE, PAGE_BYTES, vmcopy};
use std::fs::File;
use std::io;

/// The address and hash of each private page that is not zero. A hash is the first eight bytes of BLAKE3.
pub type Digest = Vec<(u64, u64)>;

/// The memory that the kernel writes to when a thread is restored, and that is not compared: the rseq areas (see
/// `struct rseq` in the kernel's `linux/rseq.h`), and the results of the sleeps that are begun again.
pub fn kernel_areas(threads: &[ThreadImage]) -> Vec<(u64, u64)> {
    let rseq = threads
        .iter()
        .filter_map(|t| t.rseq.map(|[area, length, _]| (area, length)));
    let results = threads.iter().filter_map(|t| sleep::written(t.sleep.as_ref()?));
    rseq.chain(results).collect()
}

/// Hashes all private pages of a stopped tracee of this thread. The areas in `without` (address, length) count as zeros.
pub fn digest(memory: &File, pagemap: &File, mappings: &[Mapping], without: &[(u64, u64)]) -> io::Result<Digest> {
    let mut digest = Digest::new();
    let mut page = [0u8; PAGE_BYTES];
    for mapping in mappings {
        if mapping.kind != MappingKind::Anonymous && !mapping.kind.is_copied() {
            continue;
        }
        for range in pagemap::scan(pagemap, mapping.start, mapping.end, Query::CONTENT) {
            let range = range.map_err(io::Error::from)?;
            for address in (range.start..range.end).step_by(PAGE_BYTES) {
                vmcopy::read(memory, address, &mut page)?;
                for (area, length) in without {
                    let from = area.clamp(&address, &(address + PAGE)) - address;
                    let to = area.saturating_add(*length).clamp(address, address + PAGE) - address;
                    page[from as usize..to as usize].fill(0);
                }
                // In anonymous memory, a page of zeros equals a missing page. In a mapping of a file it does not,
                // because a missing page shows the file.
                if mapping.kind != MappingKind::Anonymous || page.iter().any(|b| *b != 0) {
                    let hash = blake3::hash(&page);
                    let word = hash.as_bytes().first_chunk::<8>().copied().unwrap_or_default();
                    digest.push((address, u64::from_le_bytes(word)));
                }
            }
        }
    }
    Ok(digest)
}
