//! Records what a later daemon must know of an address space if the one that serves it is killed.
//!
//! The journal is a log on a [`Tape`](dunlin_sys::tape), a memfd that another process holds too. It begins with the
//! page map and continues with the changes since. It does not say which pages have been installed: the kernel knows,
//! and refuses to install them again.
//!
//! No change is lost. The kernel writes the events of a userfaultfd(2) directly to the tape, and the program that
//! caused an event continues only after that. So a page that was dropped is never fetched, and a page that is elsewhere
//! is never forgotten.

use dunlin_cluster::page_map::{Lending, MapError, PAGE, PageMap, SHARED};
use dunlin_proto::form;
use dunlin_proto::ids::ImageId;
use dunlin_proto::pages::{ClientId, MapImage};
use dunlin_sys::pagemap::{self, Kinds, Query};
use dunlin_sys::tape::Tape;
use dunlin_sys::uffd::{Change, changes};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;

/// The log is rewritten when it is longer than this and than `TIMES_LONGER` times its length after the last rewrite.
const SHORT_BYTES: usize = 1 << 20;
const TIMES_LONGER: usize = 4;

/// One record of the log.
#[derive(Debug, Serialize, Deserialize)]
enum Record {
    /// The client in whose name the images are claimed, the whole map, and every image that waits to be released.
    Begin(u64, MapImage, Vec<ImageId>),
    Remap(u64, u64, u64),
    Remove(u64, u64),
    Unmap(u64, u64),
    /// The program forked, and the child has a journal of its own.
    Forked,
    /// No page of this image is needed any more, so the image may be gone.
    Done(ImageId),
    /// Until the next record of this kind, removed pages are lent like this.
    Lending(Option<Lending>),
}

/// Why a journal cannot be continued.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The memfd cannot be mapped, or is no tape.
    #[error("the journal of an address space: {0}")]
    Unreadable(#[from] io::Error),
    /// It never got a map, so its program has not run.
    #[error("the journal of an address space is empty")]
    Empty,
    /// The records are malformed or contradict each other.
    #[error("the journal of an address space is not sound: {0}")]
    Unsound(String),
}

impl From<MapError> for JournalError {
    fn from(error: MapError) -> Self {
        JournalError::Unsound(error.to_string())
    }
}

/// The journal of one address space.
#[derive(Debug)]
pub struct Journal {
    pub(crate) tape: Tape,
    client: ClientId,
    /// The length of the log after it was last rewritten.
    base_bytes: usize,
}

/// What a journal tells after the death of its writer.
#[derive(Debug)]
pub struct Told {
    /// The page map. Pages that were installed since its beginning may still count as elsewhere.
    pub map: PageMap,
    /// How many children were forked whose userfaultfds died with the daemon, before another process had a copy.
    pub lost_children: usize,
}

impl Journal {
    /// Starts a journal. The images are claimed in the name of `client`.
    pub fn begin(client: ClientId, map: &PageMap) -> io::Result<Journal> {
        let mut journal = Journal::empty(client)?;
        journal.rewrite(map)?;
        Ok(journal)
    }

    /// Makes a journal before its map is known. The program must not run before [`Journal::rewrite`].
    pub fn empty(client: ClientId) -> io::Result<Journal> {
        let mut tape = Tape::new()?;
        tape.reserve(PAGE as usize);
        Ok(Journal {
            tape,
            client,
            base_bytes: 0,
        })
    }

    /// Continues a journal whose writer is dead.
    pub fn take_up(memfd: OwnedFd) -> Result<(Journal, Told), JournalError> {
        let tape = Tape::open(memfd)?;
        if tape.is_empty() {
            return Err(JournalError::Empty);
        }
        let log = tape.log();
        let (landed, base) = match tape.landed() {
            Some((landed, base)) => (changes(&landed), base),
            None => (Vec::new(), log.len()),
        };
        // The last read tells its own events, and the records that follow from them may be incomplete. So ignore those
        // records.
        let before = if landed.is_empty() { log.len() } else { base };
        let mut recorded = 0;
        for record in entries(&log[before..]).flatten() {
            recorded += usize::from(matches!(record, Record::Forked));
        }
        let mut client = None;
        let mut map = PageMap::new();
        for record in entries(&log[..before]) {
            match record? {
                Record::Begin(whose, image, images) => {
                    client = Some(ClientId(whose));
                    map = PageMap::from_image(&image)?;
                    images.into_iter().for_each(|image| map.expect(image));
                }
                Record::Done(image) => {
                    map.keep_only(image, 0, u64::MAX, &[]);
                    if image.is_loan() {
                        map.forget_image(image);
                    }
                }
                Record::Lending(Some(lending)) => map.begin_lending(lending)?,
                Record::Lending(None) => map.end_lending(),
                Record::Forked => {}
                Record::Remap(from, to, len) => apply(&mut map, Change::Remap { from, to, len }),
                Record::Remove(start, end) => apply(&mut map, Change::Remove { start, end }),
                Record::Unmap(start, end) => apply(&mut map, Change::Unmap { start, end }),
            }
        }
        let forks = landed.iter().filter(|change| **change == Change::Fork).count();
        landed.into_iter().for_each(|change| apply(&mut map, change));
        let client = client.ok_or_else(|| JournalError::Unsound("it has no beginning".into()))?;
        let mut journal = Journal {
            tape,
            client,
            base_bytes: 0,
        };
        journal.rewrite(&map)?;
        let lost_children = forks.saturating_sub(recorded);
        Ok((journal, Told { map, lost_children }))
    }

    /// The client in whose name the images are claimed.
    pub fn client(&self) -> ClientId {
        self.client
    }

    /// Records a change that was read and applied to the map.
    pub(crate) fn changed(&mut self, change: Change, map: &PageMap) {
        let record = match change {
            Change::Fork => Record::Forked,
            Change::Remap { from, to, len } => Record::Remap(from, to, len),
            Change::Remove { start, end } => Record::Remove(start, end),
            Change::Unmap { start, end } => Record::Unmap(start, end),
        };
        self.note(&record, map);
    }

    /// Records that an image is of no further use. Must be called before the image is released.
    pub(crate) fn done_with(&mut self, image: ImageId, map: &PageMap) {
        self.note(&Record::Done(image), map);
    }

    /// Records that the map has begun or ended lending. The last read must have had no event.
    pub(crate) fn lending_changed(&mut self, map: &PageMap) {
        self.note(&Record::Lending(map.lending().cloned()), map);
    }

    /// Rewrites the log if it has outgrown the map. Must not be called before the last batch of events is dealt with.
    pub(crate) fn compact(&mut self, map: &PageMap) {
        if self.tape.len() > SHORT_BYTES.max(TIMES_LONGER * self.base_bytes)
            && let Err(error) = self.rewrite(map)
        {
            tracing::error!(%error, "the journal of an address space grows");
        }
    }

    /// Replaces the log by the map, which has changed otherwise than by an event.
    pub(crate) fn renew(&mut self, map: &PageMap) {
        if let Err(error) = self.rewrite(map) {
            tracing::error!(%error, "a change of an address space would be forgotten if this daemon were killed");
        }
    }

    fn note(&mut self, record: &Record, map: &PageMap) {
        if !framed(record).is_ok_and(|it| self.tape.append(&it).is_ok()) {
            self.renew(map);
        }
    }

    /// Replaces the log by a map.
    pub fn rewrite(&mut self, map: &PageMap) -> io::Result<()> {
        let begin = Record::Begin(self.client.0, map.to_image(), map.images().collect());
        let lending = map.lending().map(|it| framed(&Record::Lending(Some(it.clone()))));
        let framed = [framed(&begin)?, lending.transpose()?.unwrap_or_default()].concat();
        self.base_bytes = framed.len();
        let written = match self.tape.is_empty() {
            true => self.tape.append(&framed),
            false => self.tape.replace(&framed),
        };
        written.map_err(io::Error::other)
    }
}

impl AsFd for Journal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.tape.as_fd()
    }
}

/// Applies a change of the address space to its map.
pub(crate) fn apply(map: &mut PageMap, change: Change) {
    match change {
        Change::Fork => {}
        Change::Remap { from, to, len } => map.remap(from, to, len),
        Change::Remove { start, end } => map.remove(start, end),
        Change::Unmap { start, end } => map.unmap(start, end),
    }
}

/// Settles the private pages that are in memory according to the process's pagemap. They need not be fetched again.
pub(crate) fn settle_present(map: &mut PageMap, pagemap: &File) -> io::Result<()> {
    let private: Vec<(u64, u64)> = map.regions().filter(|(start, _)| *start < SHARED).collect();
    for (start, pages) in private {
        for range in pagemap::scan(pagemap, start, start + pages * PAGE, Query::HERE) {
            let range = range.map_err(io::Error::from)?;
            map.settle(range.start, (range.end - range.start) / PAGE);
        }
        // A program with loans is served for so long that the kernel may put its pages into swap.
        let in_swap = Query {
            all_of: Kinds::SWAPPED,
            ..Query::HERE
        };
        for range in pagemap::scan(pagemap, start, start + pages * PAGE, in_swap) {
            let range = range.map_err(io::Error::from)?;
            for page in (range.start..range.end).step_by(PAGE as usize) {
                if pagemap::entries(pagemap, page, 1)?.any(pagemap::Entry::has_content) {
                    map.settle(page, 1);
                }
            }
        }
    }
    Ok(())
}

fn framed(record: &Record) -> io::Result<Vec<u8>> {
    let bytes = form::encode(record)?;
    Ok([&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat())
}

fn entries(log: &[u8]) -> impl Iterator<Item = Result<Record, JournalError>> + '_ {
    let mut rest = log;
    std::iter::from_fn(move || {
        let (length, after) = rest.split_first_chunk::<4>()?;
        let Some((bytes, after)) = after.split_at_checked(u32::from_le_bytes(*length) as usize) else {
            rest = &[];
            return Some(Err(JournalError::Unsound("it ends in the middle".into())));
        };
        rest = after;
        Some(form::decode(bytes).map_err(|e| JournalError::Unsound(e.to_string())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::ids::Slot;

    const IMAGE: ImageId = ImageId {
        holder: Slot(3),
        nonce: 9,
    };

    fn map() -> PageMap {
        let mut map = PageMap::new();
        map.add_region(0x10_0000, 64).unwrap();
        map.back_with(0x10_0000, 64, IMAGE, 0x10_0000).unwrap();
        map
    }

    fn recover(journal: &Journal) -> (Journal, Told) {
        Journal::take_up(journal.as_fd().try_clone_to_owned().unwrap()).unwrap()
    }

    /// A message as a userfaultfd delivers it.
    fn message(kind: u8, words: [u64; 3]) -> Vec<u8> {
        let mut bytes = vec![kind, 0, 0, 0, 0, 0, 0, 0];
        words.iter().for_each(|word| bytes.extend(word.to_ne_bytes()));
        bytes
    }

    #[test]
    fn a_journal_is_empty_until_it_has_a_map() {
        let mut journal = Journal::empty(ClientId(7)).unwrap();
        let found = Journal::take_up(journal.as_fd().try_clone_to_owned().unwrap());
        assert!(matches!(found, Err(JournalError::Empty)));
        journal.rewrite(&map()).unwrap();
        assert_eq!(recover(&journal).1.map.to_image(), map().to_image());
    }

    #[test]
    fn changes_are_restored() {
        let mut map = map();
        let mut journal = Journal::begin(ClientId(7), &map).unwrap();
        for change in [
            Change::Remove {
                start: 0x10_0000,
                end: 0x10_4000,
            },
            Change::Remap {
                from: 0x11_0000,
                to: 0x90_0000,
                len: 0x2000,
            },
            Change::Unmap {
                start: 0x12_0000,
                end: 0x12_3000,
            },
        ] {
            apply(&mut map, change);
            journal.changed(change, &map);
        }
        let (mut journal, told) = recover(&journal);
        assert_eq!((journal.client(), told.lost_children), (ClientId(7), 0));
        assert_eq!(told.map.to_image(), map.to_image());
        assert_eq!(told.map.pages_away(), 64 - 4 - 3);
        journal.done_with(IMAGE, &map);
        let (_, told) = recover(&journal);
        assert!(told.map.is_drained());
        assert_eq!(
            told.map.images().collect::<Vec<_>>(),
            [IMAGE],
            "it is to be released all the same"
        );
    }

    #[test]
    fn the_last_read_counts_once_however_much_of_it_was_recorded() {
        let (reader, writer) = rustix::pipe::pipe().unwrap();
        for written in 0..=2 {
            let mut map = map();
            let mut journal = Journal::begin(ClientId(7), &map).unwrap();
            let remap = Change::Remap {
                from: 0x10_0000,
                to: 0x90_0000,
                len: 0x1000,
            };
            let messages = [message(0x14, [0x10_0000, 0x90_0000, 0x1000]), message(0x13, [99, 0, 0])];
            rustix::io::write(&writer, &messages.concat()).unwrap();
            journal.tape.land(&reader).unwrap();
            apply(&mut map, remap);
            for change in [remap, Change::Fork].into_iter().take(written) {
                journal.changed(change, &map);
            }
            let (journal, told) = recover(&journal);
            assert_eq!(told.map.to_image(), map.to_image(), "{written} written");
            assert_eq!(told.lost_children, usize::from(written < 2));
            let (_, told) = recover(&journal);
            assert_eq!((told.map.to_image(), told.lost_children), (map.to_image(), 0));
        }
    }

    #[test]
    fn a_long_journal_is_rewritten() {
        let mut map = map();
        let mut journal = Journal::begin(ClientId(7), &map).unwrap();
        for i in 0..100_000u64 {
            let start = 0x10_0000 + i % 60 * PAGE;
            let change = Change::Remove {
                start,
                end: start + PAGE,
            };
            apply(&mut map, change);
            journal.changed(change, &map);
            journal.compact(&map);
        }
        assert!(journal.tape.len() < 2 * SHORT_BYTES);
        assert_eq!(recover(&journal).1.map.to_image(), map.to_image());
    }
}
