//! Finds out which pages a *running* program writes, so that its memory can be sent before the freeze.
//!
//! The pages are write-protected by a userfaultfd in asynchronous mode. The kernel resolves the write faults itself and
//! only records them, so the program never waits for us. A child after a fork is not tracked. A mapping that mremap(2)
//! has moved is not tracked either; the next collection notices that and counts it as written.
//!
//! A page that is reported as not written has the same content as when it was last reported. Only pages with content
//! are protected, so reserved but unused memory costs no page tables.

use super::pinned;
use super::runs::{Run, both};
use dunlin_sys::Errno;
use dunlin_sys::PAGE;
use dunlin_sys::pagemap::{self, Kinds, Query};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{self, Mapping};
use dunlin_sys::uffd::{Features, Uffd, UffdError, Watch};
use std::collections::BTreeSet;
use std::fs::File;

pub use super::pinned::{is_direct_reader, may_be_filled};

/// A scan found a mapping that is not write-protected.
const EPERM: Errno = Errno(1);
/// The mapping is registered with another userfaultfd.
const EBUSY: Errno = Errno(16);

/// Consecutive pages with content that are all written or all unwritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Content {
    /// The first address.
    pub start: u64,
    /// The number of pages.
    pub pages: u64,
    /// Whether they were written since the last collection. True for pages that are reported for the first time.
    pub written: bool,
}

fn append(all: &mut Vec<Content>, more: Content) {
    match all.last_mut() {
        Some(last) if last.written == more.written && last.start + last.pages * PAGE == more.start => {
            last.pages += more.pages;
        }
        _ => all.push(more),
    }
}

/// Why writes cannot be tracked. The program runs on as before.
#[derive(Debug, thiserror::Error)]
pub enum DirtyError {
    /// The kernel lacks the feature, or the caller lacks the permission.
    #[error("writes cannot be tracked: {0}; hint: `--mode demand` needs no tracking")]
    Unsupported(#[source] UffdError),
    /// Some pages of the program are still on another node.
    #[error("writes cannot be tracked at {0:#x}: its pages are still coming; hint: wait, or use `--mode demand`")]
    Draining(u64),
    /// The program has ended, or its mappings have changed during the scan.
    #[error("writes cannot be tracked at {start:#x}: {errno}; hint: its mappings have changed")]
    Changed {
        /// The first address of the region.
        start: u64,
        /// The error of the system call.
        errno: Errno,
    },
}

/// Tracks the writes of one program.
pub struct DirtyTracker {
    uffd: Uffd,
    pagemap: File,
    host: i32,
    /// The protected regions, as first address and number of pages.
    armed: BTreeSet<(u64, u64)>,
    /// Those that were registered since their last scan. Their marks may be those of a mapping that has moved there.
    fresh: BTreeSet<(u64, u64)>,
    may_miss_writes: bool,
}

impl DirtyTracker {
    /// `uffd` must have been made in the program, without any negotiated features. `pagemap` is its
    /// `/proc/PID/pagemap`, and `host` its PID on this machine.
    pub fn new(uffd: Uffd, pagemap: File, host: i32) -> Result<DirtyTracker, DirtyError> {
        uffd.negotiate(Features::WP_ASYNC).map_err(DirtyError::Unsupported)?;
        Ok(DirtyTracker {
            uffd,
            pagemap,
            host,
            armed: BTreeSet::new(),
            fresh: BTreeSet::new(),
            may_miss_writes: false,
        })
    }

    /// Returns all pages with content in these regions, and whether each was written since the last collection. The
    /// regions (first address, number of pages) are the present private anonymous mappings.
    ///
    /// A page that was reported earlier and is missing now was dropped, so it reads as zeros. In a new region, all
    /// pages count as written. What the program writes during a collection is reported by this one or the next.
    ///
    /// A region that the program has unmapped or is replacing is left out. It is new when it is listed again.
    pub fn collect(&mut self, regions: &[(u64, u64)]) -> Result<Vec<Content>, DirtyError> {
        let mut all = Vec::new();
        let now: BTreeSet<(u64, u64)> = regions.iter().copied().collect();
        self.armed.retain(|region| now.contains(region));
        let new: Vec<(u64, u64)> = now.difference(&self.armed).copied().collect();
        if !new.is_empty() {
            let mappings = self.mappings();
            for &(start, pages) in &new {
                self.arm(&mappings, start, pages)?;
            }
        }
        for &(start, pages) in &now {
            let mut found = self.scan(start, pages);
            // The range is the same, but another mapping is there now.
            if found == Err(EPERM) {
                self.arm(&self.mappings(), start, pages)?;
                found = self.scan(start, pages);
            }
            match found {
                Ok(content) => content.into_iter().for_each(|more| append(&mut all, more)),
                Err(_) => drop(self.armed.remove(&(start, pages))),
            }
        }
        Ok(all)
    }

    /// Like [`DirtyTracker::collect`], before the pages of a running program are read.
    ///
    /// A device writes unseen to a page that was pinned before it was protected. If such a read is not over when this
    /// returns, the program has its descriptor now.
    pub fn collect_running(&mut self, regions: &[(u64, u64)]) -> Result<Vec<Content>, DirtyError> {
        let found = self.collect(regions)?;
        self.may_miss_writes = self.may_miss_writes || pinned::may_be_filled(self.host);
        Ok(found)
    }

    /// The pages with content in these private anonymous regions that were not written since the last collection. This
    /// changes nothing, and a region may have grown or been split since then.
    pub fn unwritten(&self, regions: &[Run]) -> Result<Vec<Run>, DirtyError> {
        // A mapping that is new, or has moved, is not watched.
        let query = Query {
            all_of: Kinds::WATCHED,
            none_of: Kinds::WRITTEN | Query::ANONYMOUS_CONTENT.none_of,
            ..Query::ANONYMOUS_CONTENT
        };
        let trusted = both(regions, &Vec::from_iter(self.armed.difference(&self.fresh).copied()));
        let mut all = Vec::new();
        for adjacent in trusted.chunk_by(|(start, pages), (next, _)| start + pages * PAGE == *next) {
            let (start, pages) = (adjacent[0].0, adjacent.iter().map(|(_, pages)| pages).sum::<u64>());
            for range in pagemap::scan(&self.pagemap, start, start + pages * PAGE, query) {
                let range = range.map_err(|errno| DirtyError::Changed { start, errno })?;
                all.push((range.start, (range.end - range.start) / PAGE));
            }
        }
        Ok(all)
    }

    /// Whether a direct read may have been under way in a collection.
    pub fn may_miss_writes(&self) -> bool {
        self.may_miss_writes
    }

    /// The present mappings. A program that has ended has none.
    fn mappings(&self) -> Vec<Mapping> {
        maps::parse(&ProcDir::process(self.host).bytes("maps").unwrap_or_default()).unwrap_or_default()
    }

    /// The region may have grown since it was listed, and its mapping must not be split. One that is gone stays unprotected.
    fn arm(&mut self, mappings: &[Mapping], start: u64, pages: u64) -> Result<(), DirtyError> {
        let (from, to) = maps::uncut(mappings, (start, start + pages * PAGE));
        match self.uffd.register(from, to - from, Watch::WRITE_PROTECT) {
            Ok(()) => {
                self.armed.insert((start, pages));
                let before = self.armed.range(..(to, 0)).rev();
                self.fresh
                    .extend(before.take_while(|(start, pages)| start + pages * PAGE > from));
                Ok(())
            }
            Err(error) if error.errno() == EBUSY => Err(DirtyError::Draining(start)),
            Err(_) => {
                self.armed.remove(&(start, pages));
                Ok(())
            }
        }
    }

    fn scan(&mut self, start: u64, pages: u64) -> Result<Vec<Content>, Errno> {
        if !self.armed.contains(&(start, pages)) {
            return Err(EPERM);
        }
        // The region may have lost its tracking and regained it, so do not trust the recorded writes.
        let is_fresh = self.fresh.remove(&(start, pages));
        let query = Query {
            report: Kinds::WRITTEN,
            protect: true,
            ..Query::CONTENT
        };
        let ranges = pagemap::scan(&self.pagemap, start, start + pages * PAGE, query);
        let content = ranges.map(|range| {
            range.map(|range| Content {
                start: range.start,
                pages: (range.end - range.start) / PAGE,
                written: is_fresh || range.kinds.contains(Kinds::WRITTEN),
            })
        });
        content.collect()
    }

    /// Ends the tracking, even if another process also has the userfaultfd.
    pub fn disarm(self) {
        let mappings = self.mappings();
        for &(start, pages) in &self.armed {
            let (from, to) = maps::uncut(&mappings, (start, start + pages * PAGE));
            // This fails if the region is no longer mapped, and then it is not tracked either.
            let _ = self.uffd.unregister(from, to - from);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::OFlags;

    #[test]
    fn a_direct_reader_is_remembered_after_its_close() {
        let own = std::process::id() as i32;
        let pagemap = dunlin_sys::vmcopy::open_pagemap(own).unwrap();
        let mut tracker = DirtyTracker::new(Uffd::create().unwrap(), pagemap, own).unwrap();
        let mut round = || tracker.collect_running(&[]).map(|_| tracker.may_miss_writes()).unwrap();
        assert!(!round());
        let file = rustix::fs::open(
            "/proc/self/exe",
            OFlags::DIRECT | OFlags::CLOEXEC,
            rustix::fs::Mode::empty(),
        )
        .unwrap();
        assert!(round());
        drop(file);
        assert!(round());
    }
}
