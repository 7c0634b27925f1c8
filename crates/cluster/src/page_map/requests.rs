//! Which pages to request from which image, and where the pages that arrive belong.

use super::bits::{Bits, low_mask};
use super::order::Order;
use super::{PAGE, PageMap, Want, add, subtract};
use dunlin_proto::ids::ImageId;

/// Where pages of an image belong: a run of pages that are adjacent in the image and here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    /// The address of the first page here.
    pub address: u64,
    /// The bit of the first page in [`Want::pages`].
    pub bit: u32,
    /// The length of the run.
    pub pages: u64,
}

impl PageMap {
    /// Where these pages of an image belong. Pages that are no longer elsewhere are left out.
    pub fn targets(&self, want: Want) -> Vec<Target> {
        let mut targets = Vec::new();
        self.pieces(want, |region, page, bit, mask| {
            let region_at = &self.regions[&region];
            let layer = region_at
                .layers
                .iter()
                .find(|l| l.image == want.image)
                .expect("it is indexed");
            let mut left = layer.away.window(page) & mask;
            while left != 0 {
                let first = left.trailing_zeros();
                let many = (left >> first).trailing_ones();
                let address = region + (page + u64::from(first)) * PAGE;
                targets.push(Target {
                    address,
                    bit: bit + first,
                    pages: u64::from(many),
                });
                left &= !(low_mask(u64::from(many)) << first);
            }
        });
        targets
    }

    /// Marks pages of an image as requested, or as not requested after the connection broke.
    pub fn set_asked(&mut self, want: Want, asked: bool) {
        let mut pieces = Vec::new();
        self.pieces(want, |region, page, _, mask| pieces.push((region, page, mask)));
        for (region, page, mask) in pieces {
            let region = self.regions.get_mut(&region).expect("it is indexed");
            let layer = region
                .layers
                .iter_mut()
                .find(|l| l.image == want.image)
                .expect("it is indexed");
            if asked {
                let mask = mask & layer.away.window(page);
                add(&mut self.asked, want.image, layer.asked.set_window(page, mask));
            } else {
                subtract(&mut self.asked, want.image, layer.asked.clear_window(page, mask));
            }
        }
    }

    /// Whether any of these pages is marked as requested.
    pub fn is_asked(&self, want: Want) -> bool {
        let mut is_asked = false;
        self.pieces(want, |region, page, _, mask| {
            let mut layers = self.regions[&region].layers.iter();
            is_asked |= layers.any(|it| it.image == want.image && it.asked.window(page) & mask != 0);
        });
        is_asked
    }

    /// Marks every page as not requested.
    pub fn forget_asked(&mut self) {
        for layer in self.regions.values_mut().flat_map(|r| &mut r.layers) {
            layer.asked = Bits::empty(layer.away.len());
        }
        self.asked.clear();
        self.order = Order::default();
    }

    /// Notes a page fault at `address`, so that the pages near it are fetched first.
    pub fn faulted(&mut self, address: u64) {
        self.order.faulted(address);
    }

    /// Whether a page of this image is elsewhere and not requested.
    pub fn has_unasked(&self, image: ImageId) -> bool {
        self.asked.get(&image) < self.away.get(&image)
    }

    /// The next request to an image that `ready` accepts: first the pages around the latest faults, then region by
    /// region, small regions first. Does not mark the pages as requested.
    pub fn next(&mut self, ready: impl Fn(ImageId) -> bool) -> Option<Want> {
        if !self.away.keys().any(|image| self.has_unasked(*image) && ready(*image)) {
            return None;
        }
        let mut order = std::mem::take(&mut self.order);
        let want = order.next(self, &ready);
        self.order = order;
        want
    }

    /// A request for the unrequested pages among the `limit` pages from `address` on. It covers one layer only, so that
    /// its pages are adjacent in the image too.
    pub fn ahead(&self, address: u64, limit: u64) -> Option<Want> {
        let (start, region) = self.region_of(address)?;
        let page = (address - start) / PAGE;
        let limit = limit.min(64);
        let mut best: Option<(u64, Want)> = None;
        for layer in &region.layers {
            let window = layer.away.window(page) & !layer.asked.window(page) & low_mask(limit);
            if window == 0 {
                continue;
            }
            let first = u64::from(window.trailing_zeros());
            if best.is_none_or(|(b, _)| first < b) {
                let source = layer.source + (page + first) * PAGE;
                best = Some((
                    first,
                    Want {
                        image: layer.image,
                        source,
                        pages: window >> first,
                    },
                ));
            }
        }
        best.map(|(_, want)| want)
    }

    /// Calls `f(region, page in it, bit, mask)` for each part of `want` that lies in one region. Bit 0 of `mask` is
    /// `bit` of `want`.
    fn pieces(&self, want: Want, mut f: impl FnMut(u64, u64, u32, u64)) {
        // A pager asks each map of its family, and most have nothing of this image.
        if !self.away.contains_key(&want.image) {
            return;
        }
        let mut bit = 0;
        while bit < 64 && want.pages >> bit != 0 {
            bit += (want.pages >> bit).trailing_zeros();
            let source = want.source + u64::from(bit) * PAGE;
            let before = self.by_source.range((want.image, 0)..=(want.image, source)).next_back();
            let found = before.and_then(|((_, first), region)| {
                let page = (source - first) / PAGE;
                let left = self.regions[region].pages.checked_sub(page).filter(|left| *left > 0)?;
                Some((*region, page, left.min(64) as u32))
            });
            match found {
                None => bit += 1,
                Some((region, page, left)) => {
                    f(region, page, bit, (want.pages >> bit) & low_mask(u64::from(left)));
                    bit += left;
                }
            }
        }
    }
}
