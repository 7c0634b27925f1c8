//! Finds the pages that the pager cannot bring: guard pages, and pages that the program has written in private mappings of
//! files. The kernel would fill such a page from the file if it were missing.

use super::{MAX_LISTED_BYTES, Source};
use dunlin_process::image::Pages;
use dunlin_process::space::Mapping;
use dunlin_sys::PAGE;
use dunlin_sys::pagemap::{self, Query, Range};
use dunlin_sys::vmcopy::{self, Span};
use std::io;

/// The largest mapping of a large process that is searched for guard pages.
const MAX_GUARDED_BYTES: u64 = 64 << 20;
/// How many pages are compared at once. They stay in the CPU's cache.
const PIECE: usize = 16;

/// The result of a search in the freeze.
pub(super) struct Found {
    /// The written pages of file mappings that differ from the plan, and the addresses of those that are gone.
    pub(super) changed: Vec<Pages>,
    pub(super) dropped: Vec<u64>,
    /// The guard pages, where an access is a SIGSEGV, as first address and number of pages.
    pub(super) guards: Vec<(u64, u64)>,
}

impl Source {
    /// Reads all written pages of file mappings.
    pub(super) fn read_file_pages(&self) -> io::Result<Vec<Pages>> {
        let read = |range: Range| {
            let (address, mut bytes) = (range.start, vec![0; (range.end - range.start) as usize]);
            vmcopy::read(&self.memory, address, &mut bytes)?;
            Ok(Pages { address, bytes })
        };
        // A run of the plan must lie in one mapping.
        let copied = self.plan.image.space.mappings.iter().filter(|m| m.kind.is_copied());
        let ranges = copied.flat_map(|m| pagemap::scan(&self.pagemap, m.start, m.end, Query::CONTENT));
        ranges.map(|range| read(range?)).collect()
    }

    /// Searches the stopped process.
    pub(super) fn search_pages(&self) -> io::Result<Found> {
        let ranges = self.scan(|m| m.kind.is_copied(), Query::CONTENT)?.into_iter();
        let written: Vec<u64> = ranges
            .flat_map(|range| (range.start..range.end).step_by(PAGE as usize))
            .collect();
        let dropped = self
            .file_pages
            .keys()
            .filter(|address| written.binary_search(address).is_err());
        // The kernel walks the page table to find guard pages. So in a large process only smaller mappings are searched,
        // such as thread stacks.
        let is_small = self.plan.resident_bytes <= MAX_LISTED_BYTES;
        let is_searched = |m: &Mapping| m.kind.has_guards() && (is_small || m.end - m.start <= MAX_GUARDED_BYTES);
        let guards = self.scan(is_searched, Query::GUARDS)?.into_iter();
        Ok(Found {
            changed: self.changed(&written)?,
            dropped: dropped.copied().collect(),
            guards: guards
                .map(|range| (range.start, (range.end - range.start) / PAGE))
                .collect(),
        })
    }

    /// Those of the pages at these addresses that differ from the plan.
    fn changed(&self, written: &[u64]) -> io::Result<Vec<Pages>> {
        let (mut changed, mut buffer) = (Vec::new(), [0; PIECE * PAGE as usize]);
        for piece in written.chunks(PIECE) {
            let runs = piece.chunk_by(|one, next| one + PAGE == *next);
            let spans: Vec<Span> = runs
                .map(|run| Span {
                    address: run[0],
                    len: run.len() * PAGE as usize,
                })
                .collect();
            let gathered = vmcopy::gather(self.host, &spans, &mut buffer).unwrap_or(0) / PAGE as usize;
            for (index, (&address, page)) in piece.iter().zip(buffer.chunks_mut(PAGE as usize)).enumerate() {
                // Only the file can read a mapping without PROT_READ.
                if index >= gathered {
                    vmcopy::read(&self.memory, address, page)?;
                }
                if self.file_pages.get(&address).is_none_or(|planned| planned != page) {
                    changed.push(Pages {
                        address,
                        bytes: page.to_vec(),
                    });
                }
            }
        }
        Ok(changed)
    }

    /// Scans some mappings, with one call for adjacent ones.
    fn scan(&self, is_searched: impl Fn(&Mapping) -> bool, query: Query) -> io::Result<Vec<Range>> {
        let mappings = self.plan.image.space.mappings.iter();
        let searched: Vec<&Mapping> = mappings.filter(|m| is_searched(m)).collect();
        let runs = searched.chunk_by(|one, next| one.end == next.start);
        let found = runs.flat_map(|run| pagemap::scan(&self.pagemap, run[0].start, run[run.len() - 1].end, query));
        Ok(found.collect::<Result<_, _>>()?)
    }
}
