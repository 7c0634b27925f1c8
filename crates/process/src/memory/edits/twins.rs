//! Brings the pages that a process writes all the time up to date in their place at the destination.
//!
//! Rounds never catch up with such pages, but few of their words change. So the source keeps a *twin*: a copy of the version
//! that the destination has. Later rounds leave the page out, and the freeze sends its difference.

use super::{PageEdit, ZEROS, apply, difference};
use crate::memory::runs::{Run, addresses, are_sound, both, joined, overlaps, without};
use dunlin_sys::{PAGE, PAGE_BYTES, vmcopy};
use std::collections::BTreeMap;
use std::fs::File;

/// The most twins of one process, and the most bytes of its edits. Both add to the freeze.
const MAX_TWINS: usize = 192;
const MAX_BYTES: usize = 32 << 10;
/// A page with a longer edit is left to the pager.
const MAX_EDIT_BYTES: usize = PAGE_BYTES / 2;
/// How many pages are read at once.
const PIECE: usize = 8;

/// The twins of one process.
#[derive(Default)]
pub struct Twins {
    pages: BTreeMap<u64, Vec<u8>>,
    /// Those that no round has found written since.
    unwritten: Vec<Run>,
    /// The pages of the last round, if they are few.
    sent: Vec<Run>,
    edits: Vec<PageEdit>,
}

impl Twins {
    /// Returns the pages of the next round. The destination must have all of the last one.
    ///
    /// `collect` returns the pages that were written since its last call, and those with content that were not.
    pub fn round<E>(
        &mut self,
        memory: &File,
        collect: impl FnOnce() -> Result<(Vec<Run>, Vec<Run>), E>,
    ) -> Result<Vec<Run>, E> {
        let mut copies = BTreeMap::new();
        read(memory, &std::mem::take(&mut self.sent), |address, page| {
            drop(copies.insert(address, page.to_vec()))
        });
        let (written, unwritten) = collect()?;
        // The destination has read these between the same two collections. So it has the same content.
        copies.retain(|address, _| overlaps(&unwritten, *address, address + PAGE));
        self.unwritten = both(&self.unwritten, &unwritten);
        self.unwritten.extend(joined(copies.keys().copied()));
        self.unwritten.sort_unstable();
        self.pages.append(&mut copies);
        let next = without(&written, &joined(self.pages.keys().copied()));
        if addresses(&next).nth(MAX_TWINS - self.pages.len()).is_none() {
            self.sent.clone_from(&next);
        }
        Ok(next)
    }

    /// The parts of `regions` that differ at the destination, or may. The process must be stopped. `clean` has the pages that
    /// were not written since the last round.
    pub fn stale(&mut self, memory: &File, regions: &[Run], clean: &[Run]) -> Vec<Run> {
        let doubtful = without(&joined(self.pages.keys().copied()), &both(&self.unwritten, clean));
        let (mut same, mut edits, mut room) = (Vec::new(), Vec::new(), MAX_BYTES);
        read(memory, &both(&doubtful, regions), |address, page| {
            let twin = &self.pages[&address][..];
            if twin == page {
                return same.push(address);
            }
            let bytes = difference(twin, page);
            if bytes.len() <= room.min(MAX_EDIT_BYTES) {
                room -= bytes.len();
                edits.push(PageEdit {
                    address,
                    back: 0,
                    bytes,
                });
            }
        });
        self.edits = edits;
        without(&without(regions, &without(clean, &doubtful)), &joined(same))
    }

    /// Whether the last round had pages, and there is room for their twins.
    pub fn expects_more(&self) -> bool {
        !self.sent.is_empty()
    }

    /// The edits for some of the pages that [`Twins::stale`] has returned.
    pub fn take_edits(&mut self) -> Vec<PageEdit> {
        std::mem::take(&mut self.edits)
    }
}

/// Leaves out what cannot be read, and pages of zeros, which may be holes.
fn read(memory: &File, runs: &[Run], mut each: impl FnMut(u64, &[u8])) {
    if runs.is_empty() {
        return;
    }
    let mut buffer = [0; PIECE * PAGE_BYTES];
    for &(start, pages) in runs {
        for first in (0..pages).step_by(PIECE) {
            let piece = &mut buffer[..PIECE.min((pages - first) as usize) * PAGE_BYTES];
            if vmcopy::read(memory, start + first * PAGE, piece).is_ok() {
                let numbered = (first..)
                    .zip(piece.chunks(PAGE_BYTES))
                    .filter(|(_, page)| **page != ZEROS);
                numbered.for_each(|(number, page)| each(start + number * PAGE, page));
            }
        }
    }
}

/// Applies edits to the memory of a blank, and takes their pages out of `stale`. `regions` are the starts and ends of its
/// private anonymous memory. A page whose edit fails stays stale.
pub fn edit_in_place(memory: &File, regions: &[(u64, u64)], edits: &[PageEdit], stale: &mut Vec<Run>) {
    let pages = Vec::from_iter(edits.iter().map(|edit| (edit.address, 1)));
    if edits.len() > MAX_TWINS || !are_sound(&pages) || !are_sound(stale) {
        return;
    }
    let (mut buffer, mut done) = ([0; PIECE * PAGE_BYTES], Vec::new());
    let adjacent = edits.chunk_by(|one, next| one.address + PAGE == next.address);
    for edits in adjacent.flat_map(|run| run.chunks(PIECE)) {
        let (start, pages) = (edits[0].address, edits.len() as u64);
        let piece = &mut buffer[..edits.len() * PAGE_BYTES];
        // Through this file, a missing page is an error and no fault.
        if regions
            .iter()
            .any(|region| region.0 <= start && start + pages * PAGE <= region.1)
            && vmcopy::read(memory, start, piece).is_ok()
            && (piece.chunks_mut(PAGE_BYTES).zip(edits)).all(|(page, edit)| apply(page, &edit.bytes).is_some())
            && vmcopy::write(memory, start, piece).is_ok()
        {
            done.push((start, pages));
        }
    }
    *stale = without(stale, &done);
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{MemfdFlags, memfd_create};

    const ALL: [Run; 1] = [(0, 8)];

    fn memory() -> File {
        let file = File::from(memfd_create("twins", MemfdFlags::CLOEXEC).unwrap());
        vmcopy::write(&file, 0, &[7; 8 * PAGE_BYTES]).unwrap();
        file
    }

    fn runs(pages: &[u64]) -> Vec<Run> {
        joined(pages.iter().map(|page| page * PAGE))
    }

    #[test]
    fn a_page_with_a_twin_leaves_the_rounds_and_is_edited_or_stale() {
        let (source, copy, mut twins) = (memory(), memory(), Twins::default());
        let write = |page: u64, bytes: &[u8]| vmcopy::write(&source, page * PAGE, bytes).unwrap();
        let mut round = |written: &[u64]| {
            let collect = || Ok::<_, ()>((runs(written), without(&ALL, &runs(written))));
            twins.round(&source, collect).unwrap()
        };
        assert_eq!(round(&[0, 1, 2, 3, 4, 5]), runs(&[0, 1, 2, 3, 4, 5]));
        // Page 5 is written in every round, so nobody knows which version the destination has.
        assert_eq!(round(&[5]), runs(&[5]));
        write(0, b"before the last round");
        write(1, &[9; PAGE_BYTES]);
        assert_eq!(round(&[0, 1, 5]), runs(&[5]));
        write(2, b"after it");
        write(4, &ZEROS);
        let mut stale = twins.stale(&source, &ALL, &runs(&[0, 1, 6, 7]));
        assert_eq!(stale, runs(&[0, 1, 2, 4, 5]));
        let edits = twins.take_edits();
        edit_in_place(&copy, &[(3 * PAGE, 8 * PAGE)], &edits, &mut stale);
        assert_eq!(stale, runs(&[0, 1, 2, 4, 5]), "they are outside");
        edit_in_place(&copy, &[(0, 8 * PAGE)], &edits, &mut stale);
        assert_eq!(stale, runs(&[1, 4, 5]));
        let [original, edited] = [&source, &copy].map(|memory| {
            let mut bytes = Vec::new();
            read(memory, &without(&ALL, &stale), |_, page| bytes.extend_from_slice(page));
            bytes
        });
        assert!(original.len() == 5 * PAGE_BYTES && original == edited);
    }
}
