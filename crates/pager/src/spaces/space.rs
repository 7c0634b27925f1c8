//! One address space: its events, its faults, and the installation of its pages.
//!
//! A page counts as here only after the kernel has it. If the kernel refuses a page because the address space is
//! changing, we read the events and decide again. Every thread that waits for a page is woken, by the installation of
//! the page or explicitly.

mod ahead;
mod end;
mod runs;

use super::stats::Shared;
use crate::journal::{Journal, apply};
use ahead::{STREAMS, Stream};
use dunlin_cluster::page_map::{Lending, MapError, PAGE, PageMap, Place, SHARED, Want};
use dunlin_proto::ids::ImageId;
use dunlin_sys::uffd::{Change, Event, Installed, Stop, Uffd, UffdError};
use dunlin_sys::vmcopy;
pub(super) use runs::{Run, runs};
use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// How many pages of zeros are installed around one that is needed.
const ZERO_CLUSTER: u64 = 16;
/// One address space, as its pager sees it.
pub(super) struct Space {
    pub(super) uffd: Uffd,
    pub(super) map: PageMap,
    pub(super) shared: Arc<Shared>,
    journal: Journal,
    /// The pages that threads wait for, and since when.
    waiting: BTreeMap<u64, Instant>,
    /// Whether some waiting threads may be answered without fetching anything.
    pub(super) recheck: bool,
    streams: [Stream; STREAMS],
    /// The holes of shared memory that were last filled one after the other.
    filled: Range<u64>,
    unregistered: bool,
    /// Whether an access to a missing page fails instead of waiting. The program is about to be killed.
    pub(super) is_given_up: bool,
    /// Set while the program does not run here yet. Arriving pages then overwrite earlier ones.
    pub(super) ahead: Option<File>,
    /// The pages that have arrived again and could not overwrite their earlier versions, with their images.
    outdated: BTreeMap<u64, ImageId>,
    /// The number of changes of the address space so far.
    changes: u64,
    /// A page that the kernel reported as not registered, and the value of `changes` at that time.
    refused: Option<(u64, u64)>,
}

/// How an installation of pages ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// All pages are installed, or are not needed.
    Done,
    /// The address space is changing. Read its events, then decide again.
    Changing,
    /// Memory is short. Try again a little later.
    Short,
    /// The program has ended or executed another one.
    Gone,
}

/// What is needed to answer a fault.
pub(super) enum Need {
    /// Nothing. The fault is answered, or will be when the waiting threads are checked again.
    Nothing,
    /// This page of an image. `asked` tells whether it was requested.
    Page { image: ImageId, source: u64, asked: bool },
    /// The program has ended or executed another one.
    Gone,
}

/// The events of one read from the userfaultfd.
#[derive(Default)]
pub(super) struct Batch {
    /// The pages that threads wait for.
    pub(super) faults: Vec<u64>,
    /// The userfaultfd of each forked child, with its page map.
    pub(super) children: Vec<(Uffd, PageMap)>,
    /// The number of messages in the read.
    pub(super) messages: usize,
}

impl Space {
    pub(super) fn new(uffd: Uffd, map: PageMap, shared: Arc<Shared>, journal: Journal) -> Space {
        Space {
            uffd,
            map,
            shared,
            journal,
            waiting: BTreeMap::new(),
            recheck: false,
            streams: [Stream::default(); STREAMS],
            filled: 0..0,
            unregistered: false,
            is_given_up: false,
            ahead: None,
            outdated: BTreeMap::new(),
            changes: 0,
            refused: None,
        }
    }

    /// Reads a batch of messages. Applies the changes in order, and before the faults are handled. The kernel delivers
    /// faults first, even those that follow from a change.
    pub(super) fn read_events(&mut self) -> Result<Batch, UffdError> {
        // The previous batch has been dealt with.
        self.journal.compact(&self.map);
        let mut events = Vec::new();
        let mut batch = Batch {
            messages: self.uffd.read_by(&mut self.journal.tape, &mut events)?,
            ..Batch::default()
        };
        let now = Instant::now();
        let mut faults = Vec::new();
        for event in events {
            match event {
                Event::Fault { address, .. } => faults.push(address & !(PAGE - 1)),
                Event::Fork { child } => {
                    self.changes += 1;
                    let mut map = self.map.clone();
                    // The child has the same windows, and this map still says where the pages are that they show.
                    map.take_shared();
                    batch.children.push((child, map));
                }
                Event::Remap { from, to, len } => {
                    self.change(Change::Remap { from, to, len });
                    self.wake_range(from, from.saturating_add(len));
                }
                Event::Remove { start, end } => {
                    self.change(Change::Remove { start, end });
                    self.recheck = true;
                }
                Event::Unmap { start, end } => {
                    self.change(Change::Unmap { start, end });
                    self.wake_range(start, end);
                }
            }
        }
        for page in faults {
            self.waiting.entry(page).or_insert(now);
            batch.faults.push(page);
        }
        Ok(batch)
    }

    fn change(&mut self, change: Change) {
        self.changes += 1;
        apply(&mut self.map, change);
        self.journal.changed(change, &self.map);
    }

    /// Records that another process, too, holds the descriptors of a forked child.
    pub(super) fn note_fork(&mut self) {
        self.journal.changed(Change::Fork, &self.map);
    }

    /// Takes over the shared memory that the map of another address space has kept.
    pub(super) fn keep_shared(&mut self, shared: PageMap) {
        self.map.absorb(shared);
        self.journal.renew(&self.map);
    }

    /// Records that no page of an image is needed any more.
    pub(super) fn done_with(&mut self, image: ImageId) {
        if image.is_loan() {
            self.map.forget_image(image);
        }
        self.journal.done_with(image, &self.map);
    }

    /// Whether it can take no more pages elsewhere.
    pub(super) fn is_ending(&self) -> bool {
        self.unregistered || self.is_given_up || self.ahead.is_some() || !self.uffd.is_alive()
    }

    pub(super) fn begin_lending(&mut self, lending: Lending) -> Result<(), MapError> {
        self.map.begin_lending(lending)?;
        self.journal.lending_changed(&self.map);
        Ok(())
    }

    pub(super) fn end_lending(&mut self) {
        if self.map.lending().is_some() {
            self.map.end_lending();
            self.journal.lending_changed(&self.map);
            self.shared.publish(self.map.per_image());
        }
    }

    /// Wakes the threads whose faults were read by an earlier pager, so that they fault again.
    pub(super) fn wake_all(&self) {
        // This fails only if the program is gone, and then no thread waits.
        let _ = self.uffd.wake_all();
    }

    /// Wakes the threads that wait in a range that was moved or unmapped.
    fn wake_range(&mut self, start: u64, end: u64) {
        let pages: Vec<u64> = self.waiting.range(start..end).map(|(page, _)| *page).collect();
        for page in pages {
            self.wake(page);
        }
    }

    /// Wakes the threads that wait for a page. If they still need it, they fault again.
    fn wake(&mut self, page: u64) {
        self.waiting.remove(&page);
        // This fails only if the program is gone, and then no thread waits.
        let _ = self.uffd.wake(page, PAGE);
    }

    /// Wakes the threads that wait for a page, which has arrived.
    pub(super) fn arrived(&mut self, page: u64) {
        if let Some(since) = self.waiting.get(&page) {
            self.shared.end_wait(*since);
            self.shared.faulted.fetch_add(1, Ordering::Relaxed);
        }
        self.wake(page);
    }

    /// Answers a fault with zeros or an error, or returns the page that it needs. `place` is where the page is.
    /// From it on, `not_away` pages are not elsewhere.
    pub(super) fn resolve(&mut self, page: u64, place: Place, not_away: u64) -> Result<Need, UffdError> {
        match place {
            Place::Away { .. } if self.is_given_up => self.poison(page),
            Place::Away { image, source, asked } => Ok(Need::Page { image, source, asked }),
            Place::NotAway | Place::Shared(_) => Ok(match self.zero(page, not_away)? {
                Outcome::Done => Need::Nothing,
                Outcome::Changing | Outcome::Short => {
                    self.recheck = true;
                    Need::Nothing
                }
                Outcome::Gone => Need::Gone,
            }),
        }
    }

    /// Answers a fault on a missing page by an error.
    fn poison(&mut self, page: u64) -> Result<Need, UffdError> {
        match self.uffd.poison(page, PAGE)?.stopped {
            Some(Stop::Gone) => return Ok(Need::Gone),
            Some(Stop::Changing | Stop::NoMemory) => self.recheck = true,
            Some(Stop::Exists | Stop::NotRegistered) | None => self.wake(page),
        }
        Ok(Need::Nothing)
    }

    /// The pages that threads wait for.
    pub(super) fn waiting(&self) -> impl Iterator<Item = u64> + '_ {
        self.waiting.keys().copied()
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Answers a fault on a page that is not elsewhere. The kernel knows whether the page exists; if not, it is zeros.
    fn zero(&mut self, page: u64, not_away: u64) -> Result<Outcome, UffdError> {
        let is_shared = matches!(self.map.lookup(page), Place::Shared(_));
        let first = if page == self.filled.end {
            self.filled.start
        } else {
            page
        };
        // Zeros take memory in shared memory. So only a program that goes through holes in order gets more than one page.
        let wanted = if is_shared {
            (page - first) / PAGE / 2
        } else {
            ZERO_CLUSTER
        };
        let mut pages = self.map.not_away_run(page, wanted.min(not_away)).max(1);
        loop {
            let Installed { bytes, stopped } = self.uffd.zero(page, pages * PAGE)?;
            if bytes >= PAGE {
                if let Some(since) = self.waiting.remove(&page).filter(|_| is_shared) {
                    self.shared.end_wait(since);
                    self.filled = first..page + bytes;
                }
                self.shared.zeroed.fetch_add(bytes / PAGE, Ordering::Relaxed);
                return Ok(Outcome::Done);
            }
            match stopped {
                Some(Stop::Gone) => return Ok(Outcome::Gone),
                Some(Stop::Changing) => return Ok(Outcome::Changing),
                Some(Stop::NoMemory) => return Ok(Outcome::Short),
                // The pages around the fault may extend beyond the mapping.
                Some(Stop::NotRegistered) if pages > 1 => pages = 1,
                Some(Stop::NotRegistered) if !self.is_refused_twice(page) => return Ok(Outcome::Changing),
                Some(Stop::NotRegistered | Stop::Exists) | None => {
                    self.wake(page);
                    return Ok(Outcome::Done);
                }
            }
        }
    }

    /// Whether a page is truly in no registered mapping. The kernel may answer ENOENT before we read the event that
    /// explains it. While an event is unread, it answers EAGAIN first. So ENOENT counts only if it comes twice without
    /// a change in between.
    fn is_refused_twice(&mut self, page: u64) -> bool {
        let this = Some((page, self.changes));
        let twice = self.refused == this;
        self.refused = if twice { None } else { this };
        twice
    }

    /// Installs the private pages that arrived, as far as this address space still lacks them. `data` holds the pages of
    /// `present` one after another.
    pub(super) fn install(&mut self, want: Want, present: u64, data: &[u8]) -> Result<Outcome, UffdError> {
        for target in self.map.targets(want) {
            if target.address >= SHARED {
                continue;
            }
            for Run {
                address,
                pages,
                content,
            } in runs(target, present, data)
            {
                match content.map(|data| self.copy(address, data)).transpose()? {
                    Some(Outcome::Done) => {}
                    Some(other) => return Ok(other),
                    None => {
                        self.map.settle(address, pages);
                        self.recheck = true;
                    }
                }
            }
        }
        Ok(Outcome::Done)
    }

    /// Installs pages with this content. See [`Space::install`].
    pub(super) fn copy(&mut self, address: u64, data: &[u8]) -> Result<Outcome, UffdError> {
        // How much to copy at once. It shrinks when a mapping ends inside the data.
        let mut chunk = data.len();
        let mut done = 0;
        while done < data.len() {
            let at = address + done as u64;
            let part = &data[done..(done + chunk).min(data.len())];
            let Installed { bytes, stopped } = self.uffd.copy(at, part)?;
            if bytes > 0 {
                self.settle_installed(at, bytes / PAGE);
                done += bytes as usize;
                // A partial copy does not tell why it stopped. The next copy does.
                continue;
            }
            match stopped {
                Some(Stop::Gone) => return Ok(Outcome::Gone),
                Some(Stop::Changing) => return Ok(Outcome::Changing),
                Some(Stop::NoMemory) => return Ok(Outcome::Short),
                Some(Stop::NotRegistered) if part.len() > PAGE as usize => {
                    chunk = (part.len() / PAGE as usize / 2).max(1) * PAGE as usize;
                }
                Some(Stop::NotRegistered) if !self.is_refused_twice(at) => return Ok(Outcome::Changing),
                Some(Stop::Exists) if self.ahead.is_some() => {
                    self.overwrite(at, &part[..PAGE as usize]);
                    self.settle_installed(at, 1);
                    done += PAGE as usize;
                    chunk = data.len();
                }
                // The kernel reports a removal before it drops the pages.
                Some(Stop::Exists) if self.map.lending().is_some() => return Ok(Outcome::Changing),
                // The page exists already (a guard page, for example) or can never exist, so no thread needs this copy.
                Some(Stop::NotRegistered | Stop::Exists) | None => {
                    self.map.settle(at, 1);
                    self.wake(at);
                    done += PAGE as usize;
                    chunk = data.len();
                }
            }
        }
        Ok(Outcome::Done)
    }

    /// Replaces a page that came ahead. Only a tracer could do that for a read-only page, so the freeze drops it instead.
    fn overwrite(&mut self, address: u64, page: &[u8]) {
        let written = self.ahead.as_ref().map(|memory| vmcopy::write(memory, address, page));
        if let (Some(Err(_)), Place::Away { image, .. }) = (written, self.map.lookup(address)) {
            self.outdated.insert(address, image);
        }
    }

    /// Enters the pages that are here in an earlier version as still to come.
    pub(super) fn recall_outdated(&mut self) {
        let outdated = Vec::from_iter(std::mem::take(&mut self.outdated));
        for run in outdated.chunk_by(|one, next| (one.0 + PAGE, one.1) == *next) {
            let (start, image) = run[0];
            self.map.recall(start, run.len() as u64, image);
        }
    }

    fn settle_installed(&mut self, address: u64, pages: u64) {
        self.map.settle(address, pages);
        let end = address + pages * PAGE;
        let mut faulted = 0;
        while let Some((&page, since)) = self.waiting.range(address..end).next() {
            self.shared.end_wait(*since);
            self.waiting.remove(&page);
            faulted += 1;
        }
        self.shared.faulted.fetch_add(faulted, Ordering::Relaxed);
        self.shared.pushed.fetch_add(pages - faulted, Ordering::Relaxed);
    }
}
