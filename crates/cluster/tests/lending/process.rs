//! The memory of one process: the kernel's pages, and the page map.

use dunlin_cluster::page_map::{Lending, Lot, PAGE, PageMap, Place, Want};
use dunlin_proto::ids::{ImageId, Slot};
use std::collections::BTreeMap;

pub const PAGES: u64 = 256;
/// The pages of a lot.
pub const LOT: u64 = 32;

/// The content of pages, by their addresses in an image. A content is a number, and 0 if the page was never written.
pub type Image = BTreeMap<u64, u64>;

#[derive(Clone)]
pub struct Process {
    pub node: Slot,
    pub map: PageMap,
    /// By the numbers of the pages.
    pub here: BTreeMap<u64, u64>,
    pub expected: BTreeMap<u64, u64>,
}

impl Process {
    pub fn new(node: Slot) -> Process {
        let here = BTreeMap::from_iter((0..PAGES).map(|page| (page, 1 << 32 | page)));
        let (map, expected) = (PageMap::new(), here.clone());
        Process {
            node,
            map,
            here,
            expected,
        }
    }

    /// The image that has a page, and the page's address there.
    pub fn place(&self, page: u64) -> Option<(ImageId, u64)> {
        match self.map.lookup(page * PAGE) {
            Place::Away { image, source, .. } => Some((image, source)),
            _ => None,
        }
    }

    pub fn install(&mut self, (image, source): (ImageId, u64), content: u64) {
        let targets = self.map.targets(Want {
            image,
            source,
            pages: 1,
        });
        assert_eq!(targets.len(), 1);
        assert!(self.here.insert(targets[0].address / PAGE, content).is_none());
        self.map.settle(targets[0].address, 1);
    }

    /// madvise(2) with MADV_DONTNEED.
    pub fn discard(&mut self, page: u64, pages: u64) {
        self.map.remove(page * PAGE, (page + pages) * PAGE);
        for all in [&mut self.here, &mut self.expected] {
            all.retain(|at, _| !(page..page + pages).contains(at));
        }
    }

    /// mremap(2) to a range that does not overlap.
    pub fn remap(&mut self, from: u64, to: u64, pages: u64) {
        self.map.remap(from * PAGE, to * PAGE, pages * PAGE);
        for all in [&mut self.here, &mut self.expected] {
            all.retain(|at, _| !(to..to + pages).contains(at));
            let moved = Vec::from_iter((from..from + pages).filter_map(|at| all.remove_entry(&at)));
            all.extend(moved.into_iter().map(|(at, content)| (to + at - from, content)));
        }
    }

    /// The map goes through the journal, or over the network.
    fn reread(&mut self) {
        self.map = PageMap::from_image(&self.map.to_image()).unwrap();
    }

    /// Returns the pages that have left for a loan.
    pub fn lend(&mut self, first: u64, loan: ImageId, source: u64) -> Image {
        let (start, end) = (first * PAGE, (first + LOT) * PAGE);
        let lot = Lot { start, end, source };
        if !self.map.may_lend(lot, loan) {
            return Image::new();
        }
        let (mappings, lots) = (vec![(0, PAGES * PAGE)], vec![lot]);
        let lending = Lending {
            pid: 1,
            loan,
            mappings,
            lots,
        };
        self.map.begin_lending(lending.clone()).unwrap();
        let pages = Vec::from_iter((first..first + LOT).filter_map(|at| self.here.remove_entry(&at)));
        for (page, content) in &pages {
            self.map.remove(page * PAGE, (page + 1) * PAGE);
            // The daemon is killed, and the next one goes on.
            if content % 16 == 0 {
                self.reread();
                self.map.begin_lending(lending.clone()).unwrap();
            }
        }
        self.map.end_lending();
        Image::from_iter(
            pages
                .into_iter()
                .map(|(page, content)| (source + (page - first) * PAGE, content)),
        )
    }

    /// Moves on demand. Returns the pages that stay behind in this image.
    pub fn leave(&mut self, to: Slot, image: ImageId) -> Image {
        let left = Image::from_iter(
            std::mem::take(&mut self.here)
                .into_iter()
                .map(|(page, it)| (page * PAGE, it)),
        );
        self.map.cover(0, PAGES * PAGE).unwrap();
        self.map.back_with(0, PAGES, image, 0).unwrap();
        self.reread();
        let present = Vec::from_iter(left.keys().map(|at| (*at, at + PAGE)));
        self.map.keep_only(image, 0, PAGES * PAGE, &present);
        self.node = to;
        left
    }
}
