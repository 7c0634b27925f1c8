//! An image on a disk. Its pages are stored in *extents*, which are read whole.

use crate::bits::runs;
use dunlin_sys::{PAGE, PAGE_BYTES};
use std::io;

/// How many pages an extent spans. Its address is a multiple of its size.
pub const EXTENT_PAGES: u64 = 16;
const EXTENT_BYTES: u64 = EXTENT_PAGES * PAGE;

/// The pages with content in one span of addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// The first address.
    pub start: u64,
    /// Bit i stands for the page i pages after that.
    pub pages: u64,
}

/// Returns the pages of the extent with this index, one after the other.
type Load = Box<dyn Fn(usize) -> io::Result<Vec<u8>> + Send + Sync>;

/// The extents of one image.
pub struct StoredPages {
    extents: Vec<Extent>,
    load: Load,
}

impl StoredPages {
    /// The extents must ascend.
    pub fn new(extents: Vec<Extent>, load: Load) -> StoredPages {
        StoredPages { extents, load }
    }

    /// Those that reach into a range, with their indexes.
    fn within(&self, start: u64, end: u64) -> impl Iterator<Item = (usize, Extent)> {
        let first = self
            .extents
            .partition_point(|extent| extent.start + EXTENT_BYTES <= start);
        let later = (first..).zip(self.extents[first..].iter().copied());
        later.take_while(move |(_, extent)| extent.start < end)
    }

    /// Which of the 64 pages from `start` on have content.
    pub(super) fn present(&self, start: u64) -> u64 {
        let shown = self.within(start, start + 64 * PAGE);
        shown.fold(0, |all, (_, extent)| all | extent.seen_from(start))
    }

    pub(super) fn read(&self, start: u64, pages: u64, into: &mut [u8]) -> io::Result<()> {
        let mut targets = into.as_chunks_mut::<PAGE_BYTES>().0.iter_mut();
        for (index, extent) in self.within(start, start + 64 * PAGE) {
            if extent.seen_from(start) & pages == 0 {
                continue;
            }
            let content = (self.load)(index)?;
            for (address, page) in extent.addresses().zip(content.as_chunks::<PAGE_BYTES>().0) {
                let bit = address.checked_sub(start).map(|distance| distance / PAGE);
                if bit.is_some_and(|bit| bit < 64 && pages >> bit & 1 == 1) {
                    targets.next().ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(page);
                }
            }
        }
        match targets.next() {
            None => Ok(()),
            Some(_) => Err(io::Error::other("a page is not stored")),
        }
    }

    /// The ranges with content between two addresses, as start and end.
    pub(super) fn content(&self, start: u64, end: u64) -> Vec<(u64, u64)> {
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        let addresses = self.within(start, end).flat_map(|(_, extent)| extent.addresses());
        for address in addresses.filter(|address| (start..end).contains(address)) {
            match ranges.last_mut() {
                Some((_, until)) if *until == address => *until += PAGE,
                _ => ranges.push((address, address + PAGE)),
            }
        }
        ranges
    }
}

impl Extent {
    /// Its pages as bits of a request that begins less than 64 pages before it, or within it.
    fn seen_from(self, start: u64) -> u64 {
        match self.start.checked_sub(start) {
            Some(ahead) => self.pages << (ahead / PAGE),
            None => self.pages >> ((start - self.start) / PAGE),
        }
    }

    fn addresses(self) -> impl Iterator<Item = u64> {
        runs(self.pages).flatten().map(move |page| self.start + page * PAGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each page is filled with its number.
    #[test]
    fn a_request_gets_its_pages_wherever_it_begins() {
        let has_content = |page: u64| !page.is_multiple_of(3) && page / EXTENT_PAGES != 2 && page < 200;
        let bits =
            |first: u64, count: u64| (0..count).fold(0, |all, bit| all | u64::from(has_content(first + bit)) << bit);
        let extent = |first| Extent {
            start: first * PAGE,
            pages: bits(first, EXTENT_PAGES),
        };
        let extents = Vec::from_iter((0..200).step_by(16).map(extent).filter(|extent| extent.pages != 0));
        let filled = |addresses: &mut dyn Iterator<Item = u64>| {
            Vec::from_iter(addresses.flat_map(|address| [(address / PAGE) as u8; PAGE_BYTES]))
        };
        let known = extents.clone();
        let stored = StoredPages::new(
            extents,
            Box::new(move |index| Ok(filled(&mut known[index].addresses()))),
        );
        for first in 0..210 {
            let (start, present) = (first * PAGE, bits(first, 64));
            assert_eq!(stored.present(start), present);
            let pages = present & 0xf0f0_ffff_0000_5555;
            let mut read = vec![0; pages.count_ones() as usize * PAGE_BYTES];
            stored.read(start, pages, &mut read).unwrap();
            assert!(
                read == filled(&mut Extent { start, pages }.addresses()),
                "from page {first}"
            );
            let ranges = runs(present).map(|run| (start + run.start * PAGE, start + run.end * PAGE));
            assert_eq!(stored.content(start, start + 64 * PAGE), Vec::from_iter(ranges));
        }
        assert!(stored.read(0, 1, &mut [0; PAGE_BYTES]).is_err());
    }
}
