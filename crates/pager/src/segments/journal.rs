//! Records what a later daemon must know of a segment if this one is killed.
//!
//! The journal is a log on a [`Tape`]. The pages that were sent and not confirmed are in a file beside it, each at its own
//! place. So are twins and their changes. Another process holds both files.

use dunlin_cluster::segment::{Entry, Held, Origin, Sent};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_sys::PAGE;
use dunlin_sys::segment::{Page, read_page};
use dunlin_sys::tape::Tape;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, ftruncate, memfd_create};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The log is rewritten when it is longer than this and than `TIMES_LONGER` times its length after the last rewrite.
const SHORT_BYTES: usize = 4 << 20;
const TIMES_LONGER: usize = 4;
/// The room in the log for the records of one page.
const BYTES_PER_PAGE: usize = 1024;
/// Where the twins begin in the file of kept pages. Each twin is followed by its changes.
const TWINS_AT: u64 = 1 << 56;

/// One record of the log.
#[derive(Debug, Serialize, Deserialize)]
enum Record {
    /// The state of a page on this node.
    Held(u64, Held),
    /// A page is about to be taken out of the memory.
    Taking(u64, Sent),
    /// The page is kept.
    Kept(u64),
    /// It is still in the memory.
    NotTaken,
    /// A kept page is not needed any more.
    Forgotten(u64),
    /// What the manager knows of a page.
    Entry(u64, Entry),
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
    pub(super) held: BTreeMap<u64, Held>,
    pub(super) kept: BTreeMap<u64, Sent>,
    pub(super) entries: BTreeMap<u64, Entry>,
    pub(super) twins: BTreeSet<u64>,
    /// A page that was about to be taken out when the daemon died.
    pub(super) taking: Option<(u64, Sent)>,
    /// Set if this node manages the segment.
    pub(super) origin: Option<Origin>,
    /// The manager, if it is not the first one any more.
    pub(super) manager: Option<Slot>,
}

impl Known {
    fn apply(&mut self, record: Record) {
        match record {
            Record::Held(page, held) => drop(self.held.insert(page, held)),
            Record::Taking(page, sent) => self.taking = Some((page, sent)),
            Record::Kept(page) => {
                if let Some((_, sent)) = self.taking.take_if(|(taking, _)| *taking == page) {
                    self.kept.insert(page, sent);
                }
            }
            Record::Twin(page, true) => drop(self.twins.insert(page)),
            Record::Twin(page, false) => drop(self.twins.remove(&page)),
            Record::NotTaken => self.taking = None,
            Record::Forgotten(page) => drop(self.kept.remove(&page)),
            Record::Entry(page, entry) => drop(self.entries.insert(page, entry)),
            Record::Manages(origin) => {
                self.entries.clear();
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
    forgotten: Vec<u64>,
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
            forgotten: Vec::new(),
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
            forgotten: Vec::new(),
        })
    }

    /// The descriptors that another process must hold.
    pub fn parts(&self) -> [BorrowedFd<'_>; 2] {
        [self.tape.as_fd(), self.pages.as_fd()]
    }

    pub(super) fn known(&self) -> &Known {
        &self.known
    }

    pub(super) fn held(&mut self, page: u64, held: Held) -> io::Result<()> {
        self.note(Record::Held(page, held))
    }

    pub(super) fn entry(&mut self, page: u64, entry: Entry) -> io::Result<()> {
        self.note(Record::Entry(page, entry))
    }

    /// This node manages the segment from now on, and knows no entries yet.
    pub(super) fn manages(&mut self, origin: Origin) -> io::Result<()> {
        self.note(Record::Manages(origin))
    }

    /// Another node manages the segment from now on.
    pub(super) fn follows(&mut self, manager: Slot) -> io::Result<()> {
        self.note(Record::Follows(manager))
    }

    /// Must be called before a page is taken out of the memory, to be kept.
    pub(super) fn taking(&mut self, page: u64, sent: Sent) -> io::Result<()> {
        self.forgotten.retain(|other| *other != page);
        self.note(Record::Taking(page, sent))
    }

    /// The file for kept pages, where each has the place that it has in the segment.
    pub(super) fn pages(&self) -> &File {
        &self.pages
    }

    /// The page that was taken out is in [`Journal::pages`].
    pub(super) fn keep(&mut self, page: u64) -> io::Result<()> {
        self.note(Record::Kept(page))
    }

    /// The page that was about to be taken out is still in the memory.
    pub(super) fn not_taken(&mut self) -> io::Result<()> {
        self.note(Record::NotTaken)
    }

    /// A kept page. `None` if it is not kept.
    pub(super) fn kept(&self, page: u64) -> io::Result<Option<Box<Page>>> {
        self.known
            .kept
            .contains_key(&page)
            .then(|| read_page(&self.pages, page * PAGE))
            .transpose()
    }

    /// Discards a kept page.
    pub(super) fn forget(&mut self, page: u64) -> io::Result<()> {
        if !self.known.kept.contains_key(&page) {
            return Ok(());
        }
        self.note(Record::Forgotten(page))?;
        self.forgotten.push(page);
        Ok(())
    }

    /// Frees the memory of the pages that were discarded.
    pub(super) fn free_forgotten(&mut self) -> io::Result<()> {
        let pages = std::mem::take(&mut self.forgotten);
        let mut runs = pages.chunk_by(|page, next| page + 1 == *next);
        runs.try_for_each(|run| self.punch(run[0] * PAGE, run.len() as u64))
    }

    pub(super) fn has_twin(&self, page: u64) -> bool {
        self.known.twins.contains(&page)
    }

    pub(super) fn twin(&self, page: u64) -> io::Result<Option<Box<Page>>> {
        self.has_twin(page)
            .then(|| read_page(&self.pages, twin_at(page)))
            .transpose()
    }

    pub(super) fn set_twin(&mut self, page: u64, content: &Page) -> io::Result<()> {
        self.pages.write_all_at(content, twin_at(page))?;
        self.note(Record::Twin(page, true))
    }

    pub(super) fn drop_twin(&mut self, page: u64) -> io::Result<()> {
        self.note(Record::Twin(page, false))?;
        self.punch(twin_at(page), 2)
    }

    /// What this node has changed in a twinned page that is elsewhere.
    pub(super) fn changes(&self, page: u64) -> io::Result<Box<Page>> {
        read_page(&self.pages, twin_at(page) + PAGE)
    }

    pub(super) fn set_changes(&self, page: u64, changes: &Page) -> io::Result<()> {
        self.pages.write_all_at(changes, twin_at(page) + PAGE)
    }

    fn punch(&self, offset: u64, pages: u64) -> io::Result<()> {
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(fallocate(&self.pages, hole, offset, pages * PAGE)?)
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
        let held = held.into_iter().map(|(page, held)| Record::Held(page, held));
        let kept = kept
            .into_iter()
            .flat_map(|(page, sent)| [Record::Taking(page, sent), Record::Kept(page)]);
        let entries = entries.into_iter().map(|(page, entry)| Record::Entry(page, entry));
        let taking = taking.into_iter().map(|(page, sent)| Record::Taking(page, sent));
        let mut log = Vec::new();
        for record in first.chain(held).chain(kept).chain(entries).chain(taking) {
            frame::append(&record, &mut log)?;
        }
        self.base_bytes = log.len();
        self.tape.replace(&log).map_err(io::Error::other)
    }
}

fn twin_at(page: u64) -> u64 {
    TWINS_AT + 2 * page * PAGE
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_cluster::segment::Access;
    use dunlin_sys::PAGE_BYTES;

    fn again(journal: &Journal) -> Journal {
        let [tape, pages] = journal.parts().map(|fd| fd.try_clone_to_owned().unwrap());
        Journal::take_up(tape, pages).unwrap()
    }

    #[test]
    fn pages_are_known_to_the_next_daemon() {
        let sent = Sent {
            turn: 3,
            to: Slot(2),
            has_content: true,
        };
        let held = |turn| Held {
            turn,
            access: Some(Access::Read),
            arriving: None,
            settled_from: None,
        };
        let mut journal = Journal::begin(8, Slot(1), true).unwrap();
        journal.taking(1, sent).unwrap();
        assert_eq!(again(&journal).known().taking, Some((1, sent)));
        journal.pages().write_all_at(&[9; PAGE_BYTES], PAGE).unwrap();
        journal.keep(1).unwrap();
        for turn in 0..100_000 {
            journal.held(turn % 8, held(turn)).unwrap();
        }
        assert!(journal.tape.len() <= SHORT_BYTES + 100);
        let next = again(&journal);
        assert_eq!(next.known(), journal.known());
        assert_eq!(next.kept(1).unwrap(), Some(Box::new([9; PAGE_BYTES])));
        assert_eq!((next.known().held[&7], next.known().taking), (held(99_999), None));
        journal.forget(1).unwrap();
        assert_eq!(again(&journal).kept(1).unwrap(), None);
    }
}
