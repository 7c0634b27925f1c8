//! Records what a later daemon must know of a segment if this one is killed.
//!
//! The journal is a log on a [`Tape`]. The pages that were sent and not confirmed are in a file beside it, each at its own
//! place. So are twins and their changes. Another process holds both files.

use dunlin_cluster::segment::{Entry, Held, Origin, PageRun, RunMap, Sent};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_sys::PAGE;
use dunlin_sys::segment::{SegmentMemory, punch_pages, read_pages};
use dunlin_sys::tape::Tape;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The log is rewritten when it is longer than this and than `TIMES_LONGER` times its length after the last rewrite.
const SHORT_BYTES: usize = 4 << 20;
const TIMES_LONGER: usize = 4;
/// The room in the log for the records of one page.
const BYTES_PER_PAGE: usize = 1024;
/// The page at which the twins begin in the file of kept pages. Each twin is followed by its changes.
const TWINS_AT: u64 = 1 << 44;

/// One record of the log.
#[derive(Debug, Serialize, Deserialize)]
enum Record {
    /// The state of pages on this node.
    HeldRun(PageRun, Held),
    /// So many bytes of these pages are gripped. A later daemon takes them out of the memory if this one does not.
    Gripped(PageRun, Sent, u64),
    /// The pages are kept.
    KeptRun(PageRun, Sent),
    /// Kept pages are not needed any more.
    ForgottenRun(PageRun),
    /// What the manager knows of pages.
    EntryRun(PageRun, Entry),
    /// This node manages the segment from now on.
    Manages(Origin),
    /// Another node manages it from now on.
    Follows(Slot),
    /// Whether a page has a twin from now on.
    Twin(u64, bool),
}

/// What is known of the pages of a segment.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Known {
    pub(super) held: RunMap<Held>,
    pub(super) kept: RunMap<Sent>,
    pub(super) entries: RunMap<Entry>,
    pub(super) twins: BTreeSet<u64>,
    /// The pages that are being taken out, and how many bytes of them were gripped.
    taking: Option<(PageRun, Sent, u64)>,
    /// Set if this node manages the segment.
    pub(super) origin: Option<Origin>,
    /// The manager, if it is not the first one any more.
    pub(super) manager: Option<Slot>,
}

impl Known {
    fn apply(&mut self, record: Record) {
        match record {
            Record::HeldRun(run, held) => self.held.set(run, held),
            Record::Gripped(run, sent, bytes) => self.taking = Some((run, sent, bytes)),
            Record::KeptRun(run, sent) => {
                self.taking = None;
                self.kept.set(run, sent);
            }
            Record::ForgottenRun(run) => self.kept.clear(run),
            Record::EntryRun(run, entry) => self.entries.set(run, entry),
            Record::Twin(page, true) => drop(self.twins.insert(page)),
            Record::Twin(page, false) => drop(self.twins.remove(&page)),
            Record::Manages(origin) => {
                self.entries = RunMap::default();
                self.origin = Some(origin);
            }
            Record::Follows(manager) => self.manager = Some(manager),
        }
    }
}

/// The journal of one segment.
#[derive(Debug)]
pub struct Journal {
    tape: Tape,
    pages: File,
    known: Known,
    /// The length of the log after it was last rewritten.
    base_bytes: usize,
    /// Pages that are not kept any more, and still take memory.
    forgotten: RunMap<()>,
}

impl Journal {
    /// Starts a journal for a segment of this many pages. `manager` manages it now. If `is_made_here` is set, that is this
    /// node, and all pages are here.
    pub fn begin(pages: u64, manager: Slot, is_made_here: bool) -> io::Result<Journal> {
        let mut journal = Journal::empty(pages)?;
        match is_made_here {
            true => journal.manages(Origin::Maker(manager))?,
            false => journal.follows(manager)?,
        }
        Ok(journal)
    }

    fn empty(pages: u64) -> io::Result<Journal> {
        let file = memfd_create("dunlin-kept-pages", MemfdFlags::CLOEXEC)?;
        ftruncate(&file, pages * PAGE)?;
        Ok(Journal {
            tape: Tape::with_room(pages as usize * BYTES_PER_PAGE)?,
            pages: file.into(),
            known: Known::default(),
            base_bytes: 0,
            forgotten: RunMap::default(),
        })
    }

    /// Continues a journal whose writer is dead. `tape` and `pages` are from [`Journal::parts`].
    pub fn take_up(tape: OwnedFd, pages: OwnedFd) -> io::Result<Journal> {
        let tape = Tape::open(tape)?;
        let mut known = Known::default();
        let log = tape.log();
        let mut rest = log.as_slice();
        while !rest.is_empty() {
            let record = frame::take(&mut rest, frame::MAX_FRAME_BYTES)?;
            known.apply(record.ok_or_else(|| super::message::invalid("a journal ends in the middle"))?);
        }
        Ok(Journal {
            tape,
            pages: pages.into(),
            known,
            base_bytes: log.len(),
            forgotten: RunMap::default(),
        })
    }

    /// The descriptors that another process must hold.
    pub fn parts(&self) -> [BorrowedFd<'_>; 2] {
        [self.tape.as_fd(), self.pages.as_fd()]
    }

    pub(super) fn known(&self) -> &Known {
        &self.known
    }

    pub(super) fn held(&mut self, run: PageRun, held: Held) -> io::Result<()> {
        self.note(Record::HeldRun(run, held))
    }

    pub(super) fn entry(&mut self, run: PageRun, entry: Entry) -> io::Result<()> {
        self.note(Record::EntryRun(run, entry))
    }

    /// This node manages the segment from now on, and knows no entries yet.
    pub(super) fn manages(&mut self, origin: Origin) -> io::Result<()> {
        self.note(Record::Manages(origin))
    }

    /// Another node manages the segment from now on.
    pub(super) fn follows(&mut self, manager: Slot) -> io::Result<()> {
        self.note(Record::Follows(manager))
    }

    /// The file for kept pages, where each has the place that it has in the segment.
    pub(super) fn pages(&self) -> &File {
        &self.pages
    }

    /// Takes pages out of the memory and keeps them. `bytes` is from [`SegmentMemory::grip`]. May be repeated after an error.
    pub(super) fn keep(&mut self, memory: &SegmentMemory, run: PageRun, sent: Sent, bytes: u64) -> io::Result<()> {
        self.forgotten.clear(run);
        self.note(Record::Gripped(run, sent, bytes))?;
        memory.take(run.pages(), bytes, &self.pages)?;
        self.note(Record::KeptRun(run, sent))
    }

    /// Ends a [`Journal::keep`] of an earlier daemon.
    pub(super) fn finish_keeping(&mut self, memory: &SegmentMemory) -> io::Result<()> {
        match self.known.taking.take() {
            Some((run, sent, bytes)) => self.keep(memory, run, sent, bytes),
            None => Ok(()),
        }
    }

    /// The content of kept pages.
    pub(super) fn kept(&self, run: PageRun) -> io::Result<Vec<u8>> {
        match self.known.kept.covers(run) {
            true => read_pages(&self.pages, run.pages()),
            false => Err(super::message::invalid("a page that is not kept")),
        }
    }

    /// Discards kept pages.
    pub(super) fn forget(&mut self, run: PageRun) -> io::Result<()> {
        self.note(Record::ForgottenRun(run))?;
        self.forgotten.set(run, ());
        Ok(())
    }

    /// Frees the memory of the pages that were discarded, if those are more than `spare`.
    pub(super) fn free_forgotten(&mut self, spare: u64) -> io::Result<()> {
        if self.forgotten.count() <= spare {
            return Ok(());
        }
        let forgotten = std::mem::take(&mut self.forgotten);
        forgotten
            .iter()
            .try_for_each(|(run, ())| punch_pages(&self.pages, run.pages()))
    }

    /// The pages of a run that have a twin.
    pub(super) fn twinned(&self, run: PageRun) -> Vec<u64> {
        self.known.twins.range(run.pages()).copied().collect()
    }

    pub(super) fn has_twins(&self, run: PageRun) -> bool {
        self.known.twins.range(run.pages()).next().is_some()
    }

    pub(super) fn twin(&self, page: u64) -> io::Result<Vec<u8>> {
        read_pages(&self.pages, twin_at(page)..twin_at(page) + 1)
    }

    pub(super) fn set_twin(&mut self, page: u64, content: &[u8]) -> io::Result<()> {
        self.pages.write_all_at(content, twin_at(page) * PAGE)?;
        self.note(Record::Twin(page, true))
    }

    pub(super) fn drop_twin(&mut self, page: u64) -> io::Result<()> {
        self.note(Record::Twin(page, false))?;
        punch_pages(&self.pages, twin_at(page)..twin_at(page) + 2)
    }

    /// What this node has changed in a twinned page that is elsewhere.
    pub(super) fn changes(&self, page: u64) -> io::Result<Vec<u8>> {
        read_pages(&self.pages, twin_at(page) + 1..twin_at(page) + 2)
    }

    pub(super) fn set_changes(&self, page: u64, changes: &[u8]) -> io::Result<()> {
        self.pages.write_all_at(changes, (twin_at(page) + 1) * PAGE)
    }

    fn note(&mut self, record: Record) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(256);
        frame::append(&record, &mut bytes)?;
        self.known.apply(record);
        let is_long = self.tape.len() > SHORT_BYTES.max(TIMES_LONGER * self.base_bytes);
        if is_long || self.tape.append(&bytes).is_err() {
            self.rewrite()?;
        }
        Ok(())
    }

    fn rewrite(&mut self) -> io::Result<()> {
        let Known {
            held,
            kept,
            entries,
            twins,
            taking,
            origin,
            manager,
        } = self.known.clone();
        let first = origin.into_iter().map(Record::Manages);
        let first = first.chain(manager.into_iter().map(Record::Follows));
        let first = first.chain(twins.into_iter().map(|page| Record::Twin(page, true)));
        let held = held.iter().map(|(run, held)| Record::HeldRun(run, *held));
        let kept = kept.iter().map(|(run, sent)| Record::KeptRun(run, *sent));
        let entries = entries.iter().map(|(run, entry)| Record::EntryRun(run, entry.clone()));
        let taking = taking.map(|(run, sent, bytes)| Record::Gripped(run, sent, bytes));
        let mut log = Vec::new();
        for record in first.chain(held).chain(kept).chain(entries).chain(taking) {
            frame::append(&record, &mut log)?;
        }
        self.base_bytes = log.len();
        self.tape.replace(&log).map_err(io::Error::other)
    }
}

fn twin_at(page: u64) -> u64 {
    TWINS_AT + 2 * page
}

#[cfg(test)]
mod tests;
