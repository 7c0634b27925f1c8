//! Serves shared memory that several address spaces of a family show.
//!
//! A page of shared memory is installed once, in one of the address spaces that show it, and is there for all. The map of
//! one address space, the *keeper* of the memory, says where its pages are; the maps of the others only have windows. See
//! [`SHARED`]. When the process of the keeper ends, another one takes over.

use super::Family;
use crate::spaces::Finish;
use crate::spaces::space::{Need, Outcome, Run, runs};
use dunlin_cluster::page_map::{PAGE, PageMap, Place, SHARED, Want};
use dunlin_proto::ids::ImageId;
use dunlin_sys::uffd::UffdError;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// What a thread that waits for a page needs, and whose map says so: the index of the address space, and the page's
/// address in its map.
pub(super) struct Needed {
    pub(super) need: Need,
    pub(super) keeper: usize,
    pub(super) at: u64,
}

impl Family {
    /// Answers a fault if it needs no page from elsewhere. Otherwise returns the page.
    pub(super) fn needed(&mut self, index: usize, page: u64) -> Result<Needed, UffdError> {
        let space = &mut self.spaces[index];
        let place = space.map.lookup(page);
        let (keeper, at, place) = match place {
            Place::Shared(at) => match self.spaces.iter().position(|space| space.map.is_registered(at)) {
                Some(keeper) => (keeper, at, self.spaces[keeper].map.lookup(at)),
                None if self.is_parted => return Ok(Needed::nothing(index, page)),
                // All its pages are here, so its keeper is not served any more.
                None => (index, page, place),
            },
            Place::NotAway if space.map.has_windows() && !space.map.is_registered(page) => {
                match self.is_hole_in_shared(index, page)? {
                    true => return Ok(Needed::nothing(index, page)),
                    false => (index, page, place),
                }
            }
            Place::NotAway | Place::Away { .. } => (index, page, place),
        };
        let not_away = self.spaces[keeper]
            .map
            .not_away_run(at, if self.slowed.is_some() { 1 } else { 64 });
        let need = self.spaces[index].resolve(page, place, not_away)?;
        Ok(Needed { need, keeper, at })
    }

    /// Whether a page outside all regions belongs to a window that the program has enlarged by mremap(2), and may be
    /// elsewhere. The thread then waits until all shared memory is here.
    fn is_hole_in_shared(&self, index: usize, page: u64) -> Result<bool, UffdError> {
        if shared_away(self.spaces.iter().map(|space| &space.map)).is_empty() {
            return Ok(false);
        }
        self.spaces[index].uffd.is_shared_hole(page)
    }

    /// Installs the pages of shared memory that arrived. Returns [`Outcome::Done`], or why that must be repeated.
    pub(super) fn install_shared(&mut self, want: Want, present: u64, data: &[u8]) -> Outcome {
        for keeper in 0..self.spaces.len() {
            let targets = self.spaces[keeper].map.targets(want);
            for target in targets.into_iter().filter(|target| target.address >= SHARED) {
                for run in runs(target, present, data) {
                    match self.install_run(keeper, &run) {
                        Outcome::Done => {}
                        other => return other,
                    }
                }
            }
        }
        Outcome::Done
    }

    fn install_run(&mut self, keeper: usize, run: &Run<'_>) -> Outcome {
        let Some(content) = run.content else {
            self.spaces[keeper].map.settle(run.address, run.pages);
            self.recheck_windows();
            return Outcome::Done;
        };
        let mut done = 0;
        while done < run.pages {
            let at = run.address + done * PAGE;
            let mut places = self.spaces.iter().enumerate();
            let place = places.find_map(|(index, space)| Some((index, space.map.places_of(at).next()?)));
            let pages = match place {
                Some((index, (address, shown))) => {
                    let pages = shown.min(run.pages - done);
                    let content = &content[(done * PAGE) as usize..][..(pages * PAGE) as usize];
                    match self.spaces[index].copy(address, content) {
                        Ok(Outcome::Done) => {}
                        Ok(Outcome::Gone) => {
                            self.finish(index, Finish::Gone);
                            return Outcome::Changing;
                        }
                        Ok(other) => return other,
                        Err(error) => {
                            self.abandon(index, &error);
                            return Outcome::Changing;
                        }
                    }
                    pages
                }
                None => match self.backing.install(at, &content[(done * PAGE) as usize..]) {
                    Ok(()) => 1,
                    // A write to memory fails only for a lack of it.
                    Err(_) => return Outcome::Short,
                },
            };
            self.spaces[keeper].map.settle(at, pages);
            self.arrived_for(at, pages);
            done += pages;
        }
        Outcome::Done
    }

    /// Wakes all threads that wait for these pages of shared memory.
    fn arrived_for(&mut self, at: u64, pages: u64) {
        let range = at..at + pages * PAGE;
        for space in self.spaces.iter_mut().filter(|space| space.map.has_windows()) {
            let shown = |page: &u64| matches!(space.map.lookup(*page), Place::Shared(at) if range.contains(&at));
            let waiting: Vec<u64> = space.waiting().filter(shown).collect();
            waiting.into_iter().for_each(|page| space.arrived(page));
        }
    }

    /// Looks again at all threads that wait for shared memory.
    pub(super) fn recheck_windows(&mut self) {
        for space in &mut self.spaces {
            space.recheck |= space.map.has_windows() && space.has_waiting();
        }
    }

    /// Gives the shared memory that the map of a finished address space has kept to another one that shows it.
    pub(super) fn pass_on_shared(&mut self, map: &mut PageMap) {
        let shared = map.take_shared();
        let heir = self.spaces.iter_mut().find(|space| space.map.has_windows());
        if !shared.is_drained()
            && let Some(heir) = heir
        {
            heir.keep_shared(shared);
        }
    }

    /// The runs of pages that a program lacks: image, first address and number of pages.
    pub(super) fn missing(&self, index: usize) -> Vec<(ImageId, u64, u64)> {
        let map = &self.spaces[index].map;
        let mut missing: Vec<_> = map.runs_away().filter(|(_, start, _)| *start < SHARED).collect();
        let shared = self.spaces.iter().flat_map(|space| space.map.runs_away());
        for (image, at, pages) in shared.filter(|(_, at, _)| *at >= SHARED) {
            for (start, shown, from) in map.windows() {
                let (first, last) = (at.max(from), (at + pages * PAGE).min(from + shown * PAGE));
                if first < last {
                    missing.push((image, start + (first - from), (last - first) / PAGE));
                }
            }
        }
        missing
    }
}

impl Needed {
    fn nothing(keeper: usize, at: u64) -> Needed {
        let need = Need::Nothing;
        Needed { need, keeper, at }
    }
}

/// The number of pages of a family's shared memory that are elsewhere, by image.
pub(super) fn shared_away<'a>(maps: impl Iterator<Item = &'a PageMap>) -> BTreeMap<ImageId, u64> {
    let mut all = BTreeMap::new();
    for (image, pages) in maps.flat_map(PageMap::shared_per_image) {
        *all.entry(image).or_insert(0) += pages;
    }
    all
}

/// The number of pages that a program lacks, by image. `shared` has those of its family's shared memory.
pub(super) fn away<'a>(map: &'a PageMap, shared: &BTreeMap<ImageId, u64>) -> Cow<'a, BTreeMap<ImageId, u64>> {
    if !map.has_windows() || shared.is_empty() {
        return Cow::Borrowed(map.per_image());
    }
    let (mut all, own) = (map.per_image().clone(), map.shared_per_image());
    for (image, pages) in shared {
        *all.entry(*image).or_default() += pages - own.get(image).copied().unwrap_or(0);
    }
    Cow::Owned(all)
}
