//! Where the pages of one address space are.
//!
//! For every page of the registered regions, the map says whether it is *elsewhere*: in which image, at which address
//! there, and whether it has been requested. The map follows munmap, mremap, madvise and fork, and chooses what to
//! fetch next. Whether any other page is here or was never written is left to the kernel: `UFFDIO_ZEROPAGE` fails if
//! the page exists.
//!
//! A page keeps its address *in the image* while mremap changes its address *here*. So each region has one layer for
//! each image, and the layer knows where in the image the region begins.
//!
//! Invariants: a page is elsewhere in at most one image; a page of an image belongs to at most one address; each stored
//! count equals the number of set bits.

mod bits;
mod changes;
mod lending;
mod order;
mod requests;
mod windows;
mod wire;

#[cfg(test)]
mod tests;

pub use lending::{Lending, Lot};
pub use requests::Target;
pub use windows::SHARED;

use bits::Bits;
use dunlin_proto::ids::ImageId;
use dunlin_proto::pages::PAGE_BYTES;
use order::Order;
use std::collections::{BTreeMap, BTreeSet};

/// The page size in bytes, as a `u64` for address arithmetic.
pub const PAGE: u64 = PAGE_BYTES as u64;

/// A request to an image for up to 64 pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Want {
    /// The image to ask.
    pub image: ImageId,
    /// The address of the first page in the image.
    pub source: u64,
    /// A bitmap: bit i stands for the page i pages after `source`. Bit 0 is set.
    pub pages: u64,
}

/// Why a change was refused. The map is unchanged, except that regions may have been split.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MapError {
    /// The range is not page-aligned, is empty, or exceeds the address space.
    #[error("page map: {0:#x} + {1} pages is no range of pages")]
    NotPages(u64, u64),
    /// The new region overlaps an existing one.
    #[error("page map: {0:#x} + {1} pages overlaps a region")]
    Overlap(u64, u64),
    /// Part of the range is in no region.
    #[error("page map: {0:#x} + {1} pages is not inside the regions")]
    Outside(u64, u64),
    /// A page of an image would belong to two addresses.
    #[error("page map: {1:#x} of {0:?} is wanted at two addresses")]
    Twice(ImageId, u64),
    /// The serialized map contradicts itself.
    #[error("page map: its portable form is malformed: {0}")]
    Malformed(&'static str),
}

/// Where one page is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// Here, or never written and so read as zeros. Only the kernel knows which.
    NotAway,
    /// Elsewhere, in an image that a move left behind, or in a loan.
    Away {
        /// The image that has it.
        image: ImageId,
        /// Its address in the image.
        source: u64,
        /// Whether it has been requested.
        asked: bool,
    },
    /// In shared memory, at this shared address. The map that has the memory's pages says where it is.
    Shared(u64),
}

/// The page map of one address space.
///
/// A clone is the map of a forked child. Pages in flight stay marked as requested, because one pager serves both and
/// installs what arrives in every address space that lacks it. An address space that moves to another pager
/// [forgets](PageMap::forget_asked) its requests.
#[derive(Debug, Clone, Default)]
pub struct PageMap {
    regions: BTreeMap<u64, Region>,
    /// The address in the image where each layer begins, and the start of its region.
    by_source: BTreeMap<(ImageId, u64), u64>,
    /// The shared address that each window shows, and the window's start.
    windows: BTreeSet<(u64, u64)>,
    away: BTreeMap<ImageId, u64>,
    asked: BTreeMap<ImageId, u64>,
    order: Order,
    /// Every image that ever held a page of this map.
    images: BTreeSet<ImageId>,
    /// Set while the process drops pages that a loan has.
    lending: Option<Lending>,
}

/// Registered memory. A region stays when all its pages are here, because it has to be unregistered at the end.
#[derive(Debug, Clone, PartialEq)]
struct Region {
    pages: u64,
    layers: Vec<Layer>,
    /// Set for a window: the shared address of the first page. A window has no layers.
    shows: Option<u64>,
}

impl Region {
    fn new(pages: u64) -> Region {
        Region {
            pages,
            layers: Vec::new(),
            shows: None,
        }
    }
}

/// The part of a region that one image holds.
#[derive(Debug, Clone, PartialEq)]
struct Layer {
    image: ImageId,
    /// The address in the image of the region's first page.
    source: u64,
    away: Bits,
    /// A subset of `away`.
    asked: Bits,
}

impl PageMap {
    /// A map without regions.
    pub fn new() -> PageMap {
        PageMap::default()
    }

    /// Adds a registered region. None of its pages are elsewhere yet.
    pub fn add_region(&mut self, start: u64, pages: u64) -> Result<(), MapError> {
        let end = end_of(start, pages)?;
        let before = self.regions.range(..end).next_back();
        if before.is_some_and(|(s, r)| s + r.pages * PAGE > start) {
            return Err(MapError::Overlap(start, pages));
        }
        self.regions.insert(start, Region::new(pages));
        self.order.regions_changed();
        Ok(())
    }

    /// Adds regions for those parts of `start..end` that are in none.
    pub fn cover(&mut self, start: u64, end: u64) -> Result<(), MapError> {
        let mut from = start;
        let inside: Vec<(u64, u64)> = self
            .regions()
            .filter(|(s, pages)| *s < end && s + pages * PAGE > start)
            .collect();
        for (region, pages) in inside {
            if region > from {
                self.add_region(from, (region - from) / PAGE)?;
            }
            from = from.max(region + pages * PAGE);
        }
        if end > from {
            self.add_region(from, (end - from) / PAGE)?;
        }
        Ok(())
    }

    /// Marks the pages of a range as elsewhere, in `image`, with the first page at `source`. Pages that another image
    /// holds stay there, and windows stay as they are. Regions are split at the ends of the range. A caller that knows which pages have content names
    /// the whole region and then [keeps only](PageMap::keep_only) those.
    pub fn back_with(&mut self, start: u64, pages: u64, image: ImageId, source: u64) -> Result<(), MapError> {
        let end = end_of(start, pages)?;
        end_of(source, pages)?;
        self.images.insert(image);
        self.cut(start);
        self.cut(end);
        let starts: Vec<u64> = self.regions.range(start..end).map(|(s, _)| *s).collect();
        let covered: u64 = starts.iter().map(|s| self.regions[s].pages).sum();
        if covered != pages {
            return Err(MapError::Outside(start, pages));
        }
        for at in starts {
            self.back_region(at, image, source + (at - start))?;
        }
        Ok(())
    }

    fn back_region(&mut self, at: u64, image: ImageId, source: u64) -> Result<(), MapError> {
        let region = self.regions.get_mut(&at).expect("the caller has seen it");
        if region.shows.is_some() {
            return Ok(());
        }
        let mut away = Bits::full(region.pages);
        for layer in &region.layers {
            for (first, many) in layer.away.runs() {
                away.clear_range(first, first + many);
            }
            if layer.image == image && layer.source != source {
                return Err(MapError::Twice(image, source));
            }
        }
        let new = away.count();
        if new == 0 {
            return Ok(());
        }
        if let Some(layer) = region.layers.iter_mut().find(|l| l.image == image) {
            for (first, many) in away.runs() {
                layer.away.set_range(first, first + many);
            }
        } else {
            let pages = region.pages;
            let end = source + pages * PAGE;
            let before = self.by_source.range((image, 0)..(image, end)).next_back();
            if before.is_some_and(|((_, s), r)| s + self.regions[r].pages * PAGE > source) {
                return Err(MapError::Twice(image, source));
            }
            let asked = Bits::empty(pages);
            let region = self.regions.get_mut(&at).expect("the caller has seen it");
            region.layers.push(Layer {
                image,
                source,
                away,
                asked,
            });
            self.by_source.insert((image, source), at);
        }
        add(&mut self.away, image, new);
        Ok(())
    }

    /// Where the page at `address` is.
    pub fn lookup(&self, address: u64) -> Place {
        let Some((start, region)) = self.region_of(address) else {
            return Place::NotAway;
        };
        let page = (address - start) / PAGE;
        if let Some(at) = region.shown_at(page) {
            return Place::Shared(at);
        }
        match region.layers.iter().find(|l| l.away.get(page)) {
            None => Place::NotAway,
            Some(layer) => Place::Away {
                image: layer.image,
                source: layer.source + page * PAGE,
                asked: layer.asked.get(page),
            },
        }
    }

    /// Whether `address` is in a region that the map knows. The kernel may have registered more: stacks and mremap
    /// enlarge regions without telling us.
    pub fn is_registered(&self, address: u64) -> bool {
        self.region_of(address).is_some()
    }

    /// The number of consecutive pages from `address` on that are in the same region and not elsewhere. At most `limit`
    /// and 64.
    pub fn not_away_run(&self, address: u64, limit: u64) -> u64 {
        let Some((start, region)) = self.region_of(address) else {
            return 0;
        };
        let page = (address - start) / PAGE;
        let limit = limit.min(64).min(region.pages - page);
        let away = region.layers.iter().fold(0, |all, l| all | l.away.window(page));
        u64::from(away.trailing_zeros()).min(limit)
    }

    /// The number of pages that are elsewhere.
    pub fn pages_away(&self) -> u64 {
        self.away.values().sum()
    }

    /// Every image that this map knows, even if it holds no page any more: each waits to be released.
    pub fn images(&self) -> impl Iterator<Item = ImageId> + '_ {
        self.images.iter().copied()
    }

    /// Adds an image that holds no pages of this map but waits to be released.
    pub fn expect(&mut self, image: ImageId) {
        self.images.insert(image);
    }

    /// The number of pages in each image that holds any.
    pub fn per_image(&self) -> &BTreeMap<ImageId, u64> {
        &self.away
    }

    /// Whether no page is elsewhere.
    pub fn is_drained(&self) -> bool {
        self.away.is_empty()
    }

    /// The runs of pages that are elsewhere, as image, start and number of pages, in no particular order.
    pub fn runs_away(&self) -> impl Iterator<Item = (ImageId, u64, u64)> + '_ {
        self.regions.iter().flat_map(|(start, region)| {
            region.layers.iter().flat_map(move |layer| {
                let runs = layer.away.runs();
                runs.map(move |(first, pages)| (layer.image, start + first * PAGE, pages))
            })
        })
    }

    /// The registered regions, as start and number of pages, in ascending order.
    pub fn regions(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.regions.iter().map(|(start, region)| (*start, region.pages))
    }

    /// The ranges of an image that still matter, as address in the image and number of pages.
    pub fn sources(&self, image: ImageId) -> impl Iterator<Item = (u64, u64)> + '_ {
        let layers = self.by_source.range((image, 0)..=(image, u64::MAX));
        layers.map(|((_, source), region)| (*source, self.regions[region].pages))
    }

    fn region_of(&self, address: u64) -> Option<(u64, &Region)> {
        let (start, region) = self.regions.range(..=address).next_back()?;
        (address - start < region.pages * PAGE).then_some((*start, region))
    }
}

fn add(counts: &mut BTreeMap<ImageId, u64>, image: ImageId, more: u64) {
    if more > 0 {
        *counts.entry(image).or_default() += more;
    }
}

fn subtract(counts: &mut BTreeMap<ImageId, u64>, image: ImageId, less: u64) {
    if let Some(count) = counts.get_mut(&image) {
        *count -= less;
        if *count == 0 {
            counts.remove(&image);
        }
    }
}

fn end_of(start: u64, pages: u64) -> Result<u64, MapError> {
    const LIMIT: u64 = 1 << 57;
    let end = pages.checked_mul(PAGE).and_then(|len| len.checked_add(start));
    match end {
        Some(end) if start.is_multiple_of(PAGE) && pages > 0 && end <= LIMIT => Ok(end),
        _ => Err(MapError::NotPages(start, pages)),
    }
}
