//! The record of what is written to the files of a volume while it is copied. See docs/design/volumes.md.
//!
//! fanotify(7) tells who has written which file, and the notes of the system calls tell where. A file is compared with its copy
//! unless each of its writers has left notes that are beyond doubt.

#[cfg(test)]
mod tests;
#[cfg(test)]
mod trial;

use super::dirt::Dirt;
use super::writable::{mapped_for_writing, may_have_aio, writable_by};
use dunlin_files::local::{Inode, stat_at};
use dunlin_sys::mutex::lock;
use dunlin_sys::write_watch::WriteWatch;
use dunlin_sys::write_watch::ranges::{Change, Doubt, FileNumber, Note, RangeRecord, counts_requests};
use dunlin_sys::{holders, procfs};
use std::collections::{HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How often the kernel's queue of notes is emptied between two rounds.
const DRAIN_EVERY: Duration = Duration::from_millis(50);
/// How long a newly followed file may take to have no direct request under way, and how often we check.
const SETTLES_WITHIN: Duration = Duration::from_millis(250);
const LOOK_EVERY: Duration = Duration::from_micros(200);

pub(super) struct Record {
    watch: WriteWatch,
    /// `None` on a kernel that cannot tell ranges.
    notes: Option<Arc<Mutex<Notes>>>,
    followed: HashMap<Inode, FileNumber>,
    files: HashMap<FileNumber, Vec<Inode>>,
    /// The events since the last [`Record::take`]: a file, its writer, and whether that has only closed it.
    events: HashSet<(Inode, i32, bool)>,
    has_lost_events: bool,
    /// The doubts that no take has dealt with yet.
    doubts: HashSet<Doubt>,
    /// The processes whose mappings [`Record::find_mapped`] could not read.
    unanswered: Vec<i32>,
    /// The authors of the notes of the last take. The event of a write can come one take later.
    last_authors: HashSet<(FileNumber, i32)>,
    /// All files for which each process has had an event.
    written_by: HashMap<i32, HashSet<Inode>>,
    /// The processes that can write without a note.
    blind: HashSet<i32>,
    /// The files that can change without an event or a note, above all through a mapping.
    unseen: HashSet<Inode>,
    /// The processes that have mapped a file of the volume for writing.
    mappers: HashSet<i32>,
    /// What Linux AIO may be writing still.
    unsettled: HashMap<Inode, Dirt>,
}

/// The notes that have been read, and not taken yet.
struct Notes {
    ranges: RangeRecord,
    dirt: HashMap<FileNumber, Dirt>,
    authors: HashSet<(FileNumber, i32)>,
    mapped: HashSet<(FileNumber, i32)>,
    /// By thread: what its io_submit(2) is about to ask for.
    requested: HashMap<u32, Vec<(FileNumber, Range<u64>)>>,
    submitted: HashMap<FileNumber, Dirt>,
    has_failed: bool,
}

/// What has been written since the last take.
#[derive(Default)]
pub(super) struct Written {
    pub dirt: HashMap<Inode, Dirt>,
    /// Whether any other file may have been written too.
    pub is_incomplete: bool,
}

fn has_io_uring(process: i32) -> bool {
    let mut links = holders::descriptors(process).filter_map(|descriptor| descriptor.link().read_link().ok());
    links.any(|link| link.as_os_str() == "anon_inode:[io_uring]")
}

impl Notes {
    fn read(&mut self) {
        let mut all = Vec::new();
        self.has_failed |= self.ranges.drain(|note| all.push(note)).is_err();
        for Note {
            change,
            process,
            thread,
        } in all
        {
            match change {
                Change::Written(file, range) => {
                    self.dirt.entry(file).or_default().add(range);
                    self.authors.insert((file, process));
                }
                Change::Anywhere(file) => self.dirt.entry(file).or_default().is_unknown = true,
                Change::Mapped(file) => _ = self.mapped.insert((file, process)),
                Change::Requested(file, range) => self.requested.entry(thread).or_default().push((file, range)),
                Change::Submitted => {
                    for (file, range) in self.requested.remove(&thread).unwrap_or_default() {
                        self.submitted.entry(file).or_default().add(range);
                    }
                }
            }
        }
    }
}

impl Record {
    /// A record without ranges, of no directory yet.
    pub fn new() -> io::Result<Record> {
        Ok(Record {
            watch: WriteWatch::new().map_err(|error| io::Error::other(format!("fanotify: {error}")))?,
            notes: None,
            followed: HashMap::new(),
            files: HashMap::new(),
            events: HashSet::new(),
            has_lost_events: false,
            doubts: HashSet::new(),
            unanswered: Vec::new(),
            last_authors: HashSet::new(),
            written_by: HashMap::new(),
            blind: HashSet::new(),
            unseen: HashSet::new(),
            mappers: HashSet::new(),
            unsettled: HashMap::new(),
        })
    }

    /// Begins to note ranges with the loaded programs, for files below `top`. Without that, each written file is compared.
    pub fn note_ranges(&mut self, loaded: OwnedFd, top: &OwnedFd) -> io::Result<()> {
        let notes = Arc::new(Mutex::new(Notes {
            ranges: RangeRecord::begin(loaded)?,
            dirt: HashMap::new(),
            authors: HashSet::new(),
            mapped: HashSet::new(),
            requested: HashMap::new(),
            submitted: HashMap::new(),
            has_failed: false,
        }));
        let shared = Arc::downgrade(&notes);
        dunlin_sys::threads::spawn("ranges", move || {
            while shared.upgrade().map(|notes| lock(&notes).read()).is_some() {
                std::thread::sleep(DRAIN_EVERY);
            }
        })?;
        // A ring from before the record can be used without any call.
        // Without a count, nothing tells when an earlier request of Linux AIO has ended.
        let has_counts = counts_requests(top.as_fd());
        let with_rings =
            procfs::pids()?.filter(|process| has_io_uring(*process) || !has_counts && may_have_aio(*process));
        self.doubts.extend(with_rings.map(Doubt::Blind));
        self.notes = Some(notes);
        Ok(())
    }

    /// Has events tell of the files in a directory.
    pub fn watch_directory(&self, directory: &OwnedFd) -> io::Result<()> {
        self.watch.add(directory)
    }

    /// Has events tell of a file that can be written without a name in the volume. It must be open for reading.
    pub fn watch_file(&self, file: &OwnedFd) -> io::Result<()> {
        self.watch.add_file(file)
    }

    /// Has notes tell of a file from now on, unless they do or cannot. Returns whether that is new.
    pub fn follow(&mut self, file: Inode, opened: &OwnedFd) -> bool {
        let notes = self.notes.as_ref().filter(|_| !self.followed.contains_key(&file));
        let Some(number) = notes.and_then(|notes| lock(notes).ranges.follow(opened.as_fd())) else {
            return false;
        };
        self.followed.insert(file, number);
        self.files.entry(number).or_default().push(file);
        // An earlier request of Linux AIO has left no note, and may write after the file is read.
        if !self.await_direct_requests(opened) {
            self.unsettled.entry(file).or_default().is_unknown = true;
        }
        true
    }

    /// Returns whether those that are under way now have ended.
    fn await_direct_requests(&self, opened: &OwnedFd) -> bool {
        let deadline = Instant::now() + SETTLES_WITHIN;
        let is_busy = |notes: &Mutex<Notes>| lock(notes).ranges.has_direct_requests(opened.as_fd());
        while self.notes.as_deref().is_some_and(is_busy) {
            if Instant::now() > deadline {
                return false;
            }
            std::thread::sleep(LOOK_EVERY);
        }
        true
    }

    pub fn is_followed(&self, file: Inode) -> bool {
        self.followed.contains_key(&file)
    }

    /// Finds the files that are mapped for writing. A followed file that gets such a mapping later has a note.
    pub fn find_mapped(&mut self, is_of_volume: &dyn Fn(Inode) -> bool) -> io::Result<()> {
        for process in procfs::pids()? {
            // The round has been planned, and must be sent. The next take fails instead.
            if self.find_mapped_by(process, is_of_volume).is_err() {
                self.unanswered.push(process);
            }
        }
        Ok(())
    }

    fn find_mapped_by(&mut self, process: i32, is_of_volume: &dyn Fn(Inode) -> bool) -> io::Result<()> {
        let mapped = mapped_for_writing(process)?.into_iter();
        for file in mapped.filter(|file| is_of_volume(*file)) {
            self.unseen.insert(file);
            self.mappers.insert(process);
        }
        Ok(())
    }

    /// Whether a process may have a mapping by which it can write to the volume.
    pub fn may_map(&self, process: i32) -> bool {
        self.mappers.contains(&process) || self.blind.contains(&process) || self.written_by.contains_key(&process)
    }

    /// The files that each round must compare.
    pub fn unseen(&self) -> impl Iterator<Item = Inode> {
        self.unseen.iter().copied()
    }

    /// Empties the kernel's queue of events.
    pub fn read_events(&mut self) {
        let is_complete = self.watch.drain(|write| match stat_at(&write.file, b"") {
            Ok(stat) => _ = self.events.insert((Inode::of(&stat), write.pid, write.is_mere_close)),
            Err(_) => self.has_lost_events = true,
        });
        self.has_lost_events |= !is_complete;
    }

    /// Whoever reads the files afterwards finds all these changes in them. After an error, the next take has them.
    pub fn take(&mut self, is_of_volume: &dyn Fn(Inode) -> bool) -> io::Result<Written> {
        // A call has its event before its doubt and before its note. So a doubt finds its event, and an event its note.
        let doubts = self.notes.as_ref().map(|notes| lock(notes).ranges.take_doubts());
        self.doubts.extend(doubts.transpose()?.unwrap_or_default());
        let writable = self.examine_processes(is_of_volume)?;
        self.read_events();
        let mut written = Written {
            dirt: HashMap::new(),
            is_incomplete: std::mem::take(&mut self.has_lost_events),
        };
        let authors = self.take_notes(&mut written);

        let mut doubtful = HashSet::<Inode>::from_iter(writable.into_iter().filter(|file| self.unseen.insert(*file)));
        for &(file, process, _) in &self.events {
            self.written_by.entry(process).or_default().insert(file);
        }
        for doubt in std::mem::take(&mut self.doubts) {
            match doubt {
                Doubt::Misplaced(process) => doubtful.extend(self.written_by.get(&process).into_iter().flatten()),
                Doubt::Blind(process) => {
                    if self.blind.insert(process) {
                        doubtful.extend(self.written_by.get(&process).into_iter().flatten());
                    }
                }
                Doubt::Total => written.is_incomplete = true,
            }
        }
        for (file, process, is_mere_close) in std::mem::take(&mut self.events) {
            let author = self.followed.get(&file).map(|number| (*number, process));
            let is_explained = author.is_some_and(|author| {
                is_mere_close || authors.contains(&author) || self.last_authors.contains(&author)
            });
            doubtful.extend((!is_explained || self.blind.contains(&process)).then_some(file));
        }
        self.last_authors = authors;
        for file in doubtful {
            written.dirt.entry(file).or_default().is_unknown = true;
        }
        Ok(written)
    }

    /// The part of a take that fails if the memory of a process does not answer. Returns the files that blind processes can write.
    fn examine_processes(&mut self, is_of_volume: &dyn Fn(Inode) -> bool) -> io::Result<Vec<Inode>> {
        while let Some(&process) = self.unanswered.last() {
            self.find_mapped_by(process, is_of_volume)?;
            self.unanswered.pop();
            // It may have written through a mapping that it has ended since.
            self.doubts.insert(Doubt::Total);
        }
        let mut writable = Vec::new();
        for doubt in &self.doubts {
            if let Doubt::Blind(process) = doubt {
                writable.extend(writable_by(*process)?);
            }
        }
        writable.retain(|file| is_of_volume(*file));
        Ok(writable)
    }

    /// Returns their authors.
    fn take_notes(&mut self, written: &mut Written) -> HashSet<(FileNumber, i32)> {
        let Some(mut notes) = self.notes.as_deref().map(lock) else {
            return HashSet::new();
        };
        notes.read();
        written.is_incomplete |= std::mem::take(&mut notes.has_failed);
        let files_of = |number: FileNumber| self.files.get(&number).into_iter().flatten().copied();
        for (number, dirt) in std::mem::take(&mut notes.dirt) {
            files_of(number).for_each(|file| written.dirt.entry(file).or_default().merge(dirt.clone()));
        }
        for (number, dirt) in std::mem::take(&mut notes.submitted) {
            for file in files_of(number) {
                self.unsettled.entry(file).or_default().merge(dirt.clone());
                written.dirt.entry(file).or_default();
            }
        }
        for (number, process) in std::mem::take(&mut notes.mapped) {
            self.mappers.insert(process);
            for file in files_of(number) {
                self.unseen.insert(file);
                written.dirt.entry(file).or_default();
            }
        }
        std::mem::take(&mut notes.authors)
    }

    /// The files that Linux AIO may be writing.
    pub fn unsettled(&self) -> impl Iterator<Item = Inode> {
        self.unsettled.keys().copied()
    }

    /// What must be read of a file beside its dirt. Those ranges count again next time, unless no request is under way now.
    pub fn take_requested(&mut self, file: Inode, opened: &OwnedFd) -> Option<Dirt> {
        let requested = self.unsettled.get(&file)?;
        match lock(self.notes.as_ref()?).ranges.is_settled(opened.as_fd()) {
            true => self.unsettled.remove(&file),
            false => Some(requested.clone()),
        }
    }
}
