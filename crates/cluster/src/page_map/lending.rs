//! Pages that leave a process for a loan. See docs/design/lending.md.
//!
//! Only the process can drop its pages, and the kernel reports that like the program's own madvise(2). So the map has a
//! state in which dropped pages are in a loan, and not zeros. No thread of the program may run in that state.

use super::bits::Bits;
use super::{Layer, MapError, PAGE, PageMap, add, end_of};
use dunlin_proto::ids::ImageId;
use serde::{Deserialize, Serialize};

/// A range of addresses that has a place of its own in a loan. Some of its pages are about to leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lot {
    /// The first address.
    pub start: u64,
    /// The address after the last.
    pub end: u64,
    /// The address of `start` in the loan. No earlier lot has had this part of the loan.
    pub source: u64,
}

/// What a stopped process is about to drop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lending {
    /// The PID of the process on this machine.
    pub pid: i32,
    /// The loan that takes the pages.
    pub loan: ImageId,
    /// The mappings that have the lots, as start and end.
    pub mappings: Vec<(u64, u64)>,
    /// They do not overlap.
    pub lots: Vec<Lot>,
}

impl PageMap {
    /// Whether a loan may take a lot. It has only one place for each address.
    pub fn may_lend(&self, lot: Lot, loan: ImageId) -> bool {
        let overlapping = self.regions.range(..lot.end).rev();
        let mut overlapping = overlapping.take_while(|(start, it)| **start + it.pages * PAGE > lot.start);
        overlapping.all(|(_, it)| it.shows.is_none() && it.layers.iter().all(|layer| layer.image != loan))
    }

    /// From now on, the pages of these lots that are [removed](PageMap::remove) are in the loan.
    pub fn begin_lending(&mut self, lending: Lending) -> Result<(), MapError> {
        for &(start, end) in &lending.mappings {
            self.cover(start, end)?;
        }
        for lot in &lending.lots {
            let pages = lot.end.saturating_sub(lot.start) / PAGE;
            end_of(lot.start, pages).and(end_of(lot.source, pages))?;
            self.cut(lot.start);
            self.cut(lot.end);
            // A map from a journal may not know that an earlier lot of this loan has come back. It may also have pages of this lot.
            for at in self.starts_in(*lot) {
                if self.by_source.get(&(lending.loan, lot.source + (at - lot.start))) != Some(&at) {
                    self.clear(at, 0, u64::MAX, Some(lending.loan));
                }
            }
        }
        self.images.insert(lending.loan);
        self.lending = Some(lending);
        Ok(())
    }

    /// What is being lent.
    pub fn lending(&self) -> Option<&Lending> {
        self.lending.as_ref()
    }

    /// From now on, removed pages are zeros again.
    pub fn end_lending(&mut self) {
        self.lending = None;
    }

    /// madvise: the process drops the pages of a range.
    pub fn remove(&mut self, start: u64, end: u64) {
        self.settle(start, (end - start) / PAGE);
        let Some(lending) = &self.lending else { return };
        let lots = lending.lots.iter().filter(|lot| lot.start < end && start < lot.end);
        let (loan, lots) = (lending.loan, Vec::from_iter(lots.copied()));
        for lot in lots {
            for at in self.starts_in(lot) {
                self.put_in(loan, (at, lot.source + (at - lot.start)), start, end);
            }
        }
    }

    /// Forgets an image that has no page of this map, and is released.
    pub fn forget_image(&mut self, image: ImageId) {
        self.images.remove(&image);
    }

    fn starts_in(&self, lot: Lot) -> Vec<u64> {
        self.regions.range(lot.start..lot.end).map(|it| *it.0).collect()
    }

    /// The region at `at` begins at `source` in the loan. Its pages in `start..end` are there now.
    fn put_in(&mut self, image: ImageId, (at, source): (u64, u64), start: u64, end: u64) {
        let region = self.regions.get_mut(&at).expect("the caller has seen it");
        let (from, to) = (start.saturating_sub(at) / PAGE, end.saturating_sub(at) / PAGE);
        if from >= to.min(region.pages) {
            return;
        }
        let known = region.layers.iter().position(|it| it.image == image);
        let index = known.unwrap_or_else(|| {
            region.layers.push(Layer {
                image,
                source,
                away: Bits::empty(region.pages),
                asked: Bits::empty(region.pages),
            });
            self.by_source.insert((image, source), at);
            region.layers.len() - 1
        });
        add(&mut self.away, image, region.layers[index].away.set_range(from, to));
    }
}
