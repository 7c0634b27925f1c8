//! Finds out how the address space has changed since the plan.

use super::{MAX_LISTED_BYTES, Source};
use dunlin_process::memory::listing::{self, Listing};
use dunlin_process::memory::space::{self, Update};
use dunlin_process::space::Space;
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{self, Mapping};
use dunlin_sys::procfs::stat::Layout;
use std::borrow::Cow;
use std::io;

/// A list of mappings that is newer than the plan.
pub(super) struct Relisted {
    listing: Listing,
    update: Option<Update>,
    /// The content of `maps` that has exactly these mappings, if it is known.
    text: Option<Vec<u8>>,
    /// The layout and the auxiliary vector of the stopped process.
    frame: Option<(Layout, Vec<u8>)>,
}

fn are_listed(now: &[Mapping], listing: &Listing) -> bool {
    now.iter().eq(listing.iter().map(|(mapping, _)| mapping))
}

fn read_frame(dir: &ProcDir) -> io::Result<(Layout, Vec<u8>)> {
    Ok((dir.stat()?.layout, dir.bytes("auxv")?))
}

impl Source {
    /// Lists the mappings again shortly before the freeze. After a long pre-copy, some are new or have other flags.
    pub fn relist(&mut self) -> io::Result<()> {
        let text = self.dir.bytes("maps")?;
        let now = maps::parse(&text)?;
        let listing = self.lister.list(self.host, &now)?;
        self.relisted = Some(Relisted {
            update: self.compare(&listing),
            text: are_listed(&now, &listing).then_some(text),
            listing,
            frame: None,
        });
        Ok(())
    }

    fn compare(&self, now: &Listing) -> Option<Update> {
        Update::compare(&self.plan.image.space, &self.listing, now)
    }

    pub(super) fn latest_listing(&self) -> &Listing {
        self.relisted.as_ref().map_or(&self.listing, |it| &it.listing)
    }

    /// Lists the mappings of the stopped process, whose `maps` has this text.
    pub(super) fn list_stopped(&mut self, text: &[u8]) -> io::Result<()> {
        // `smaps` is too slow for each freeze of a large process.
        let is_small = self.plan.resident_bytes <= MAX_LISTED_BYTES;
        let has_new_flags = self.lister.has_new_flags(self.host).unwrap_or(is_small);
        if has_new_flags || self.relisted.as_ref().is_none_or(|it| it.text.as_deref() != Some(text)) {
            let now = maps::parse(text)?;
            if has_new_flags || !are_listed(&now, self.latest_listing()) {
                let listing = if is_small {
                    self.lister.list(self.host, &now)?
                } else {
                    let known = self.lister.list_by_numbers(self.host, &now)?;
                    known.unwrap_or_else(|| listing::relist(self.host, now, self.latest_listing()))
                };
                self.relisted = Some(Relisted {
                    update: self.compare(&listing),
                    listing,
                    text: None,
                    frame: None,
                });
            }
        }
        if let Some(relisted) = &mut self.relisted {
            relisted.frame = Some(read_frame(&self.dir)?);
        }
        Ok(())
    }

    /// The address space of [that list](Source::list_stopped), unless it is as in the plan.
    pub(super) fn changed_space(
        &mut self,
        brk: u64,
        around: &Surroundings<'_>,
        obstacles: &mut Vec<Obstacle>,
    ) -> io::Result<Option<Space>> {
        let (dir, planned) = (&self.dir, &self.plan.image.space);
        // The old list is freed with the source, after the freeze.
        let (update, frame) = match &mut self.relisted {
            None if brk == planned.layout[5] => return Ok(None),
            None => (Update::compare(planned, &self.listing, &self.listing), None),
            Some(relisted) => {
                std::mem::swap(&mut self.listing, &mut relisted.listing);
                (relisted.update.take(), relisted.frame.take())
            }
        };
        let (layout, auxv) = frame.map_or_else(|| read_frame(dir), Ok)?;
        let (files, segment) = ((&around.files, &around.mappings), |memory| around.segment(memory));
        Ok(
            match update.and_then(|it| it.apply(dir, files, &segment, planned, (layout, brk, &auxv))) {
                Some(Cow::Borrowed(_)) => None,
                Some(Cow::Owned(space)) => Some(space),
                None => {
                    let hole = self.foothold.range();
                    Some(space::read(
                        self.pid,
                        dir,
                        files,
                        &segment,
                        hole,
                        layout,
                        brk,
                        &self.listing,
                        obstacles,
                    )?)
                }
            },
        )
    }
}
