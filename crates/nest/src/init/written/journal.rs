//! Keeps the records of services over a reboot, and those of the changes by other nodes: one file for each, to which the news
//! are appended. A file is written anew when it has grown to twice its record, and once after each boot.

use super::mounts::Mounts;
use super::owners::{Owner, Owners};
use crate::shelf::Record;
use crate::wire::record::Title;
use dunlin_proto::frame;
use dunlin_proto::traces::Trace;
use rustix::fs::{self, AtFlags, Dir, Mode, OFlags};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;

/// A file may have so many more traces than twice its record.
const SLACK: usize = 1024;
/// The name under which a file is written anew.
const DRAFT: &str = "draft";

/// One frame of a file.
#[derive(Debug, Default, Serialize, Deserialize)]
struct JournalEntry {
    version: u16,
    title: Option<Title>,
    away_since_ms: Option<u64>,
    traces: Vec<Trace>,
}

impl Record for JournalEntry {
    const KIND: &'static str = "written-files";
    const VERSION: u16 = 1;
}

#[derive(Debug)]
pub struct Journals {
    directory: OwnedFd,
    files: BTreeMap<Owner, Extent>,
}

/// What a file has.
#[derive(Debug, Default)]
struct Extent {
    traces: usize,
    is_away: bool,
    /// Whether this init has written it. A power cut may have torn the end of another.
    is_sound: bool,
}

/// A change of one file.
pub struct Update(Owner, Change);

enum Change {
    Append(JournalEntry),
    Replace(JournalEntry),
    Remove,
}

impl Journals {
    pub fn new(directory: OwnedFd) -> Journals {
        let files = BTreeMap::new();
        Journals { directory, files }
    }

    /// Adds the files to the records.
    pub fn read(&mut self, owners: &mut Owners) -> io::Result<()> {
        for listed in Dir::read_from(&self.directory)? {
            let Some(owner) = listed?.file_name().to_str().ok().and_then(owner_of) else {
                continue;
            };
            let mut content = Vec::new();
            let read = self.open(&name_of(owner), OFlags::RDONLY);
            let read = read.and_then(|mut file| file.read_to_end(&mut content));
            if read.is_err() {
                owners.record(owner).overflow();
            }
            for entry in entries_of(&content) {
                if let (Owner::Service(service), Some(title)) = (owner, entry.title) {
                    owners.set_title(service, title);
                }
                let record = owners.record(owner);
                if entry.version > JournalEntry::VERSION {
                    // Its marks may mean something else.
                    record.overflow();
                    break;
                }
                entry
                    .away_since_ms
                    .into_iter()
                    .for_each(|since| record.note_away(since));
                for trace in entry.traces {
                    record.note_path(trace.path().into(), trace.marks);
                }
            }
            let record = owners.record(owner);
            record.note_read();
            record.has_news = false;
            self.files.insert(owner, Extent::default());
        }
        Ok(())
    }

    /// Takes the news of the records. It does not touch the files.
    pub fn updates(&mut self, owners: &mut Owners, mounts: &Mounts) -> Vec<Update> {
        let renews = std::mem::take(&mut owners.wants_new_journals);
        let ended = self.files.keys().filter(|owner| owners.get(**owner).is_none());
        let ended = Vec::from_iter(ended.map(|owner| Update(*owner, Change::Remove)));
        let mut updates = Vec::new();
        for (owner, title, record) in owners.lasting() {
            let known = self.files.get(&owner);
            let is_sound = known.is_some_and(|extent| extent.is_sound);
            if !record.has_news && (is_sound || !renews) {
                continue;
            }
            let kept = known.filter(|extent| extent.is_sound && extent.traces < 2 * record.len() + SLACK);
            let entry = JournalEntry {
                version: JournalEntry::VERSION,
                title: title.cloned(),
                away_since_ms: record.away_since_ms,
                traces: record.take_news(mounts, kept.is_none()),
            };
            let was_away = kept.is_some_and(|extent| extent.is_away);
            let is_void = entry.traces.is_empty() && entry.away_since_ms.is_some() == was_away;
            match kept {
                Some(_) if is_void => {}
                Some(_) => updates.push(Update(owner, Change::Append(entry))),
                None if is_void && known.is_none() => {}
                None => updates.push(Update(owner, Change::Replace(entry))),
            }
        }
        // A successor gets its file before the old one goes.
        updates.extend(ended);
        updates
    }

    /// Returns the files that are still to be synced. After an error, those that it has not written are no longer sound.
    pub fn write(&mut self, updates: Vec<Update>) -> io::Result<Vec<File>> {
        let (mut unsynced, mut failure) = (Vec::new(), None);
        for Update(owner, change) in updates {
            if failure.is_some() && matches!(change, Change::Remove) {
                continue;
            }
            match self.carry_out(owner, change) {
                Ok(file) => unsynced.push(file),
                Err(error) => {
                    self.files.insert(owner, Extent::default());
                    failure = Some(error);
                }
            }
        }
        failure.map_or(Ok(unsynced), Err)
    }

    fn carry_out(&mut self, owner: Owner, change: Change) -> io::Result<File> {
        let name = name_of(owner);
        let (entry, earlier, unsynced) = match change {
            Change::Append(entry) => {
                let mut file = self.open(&name, OFlags::WRONLY | OFlags::APPEND)?;
                file.write_all(&frame::encode(&entry)?)?;
                (entry, self.files.get(&owner).map_or(0, |extent| extent.traces), file)
            }
            Change::Replace(entry) => {
                let mut file = self.open(DRAFT, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC)?;
                file.write_all(&frame::encode(&entry)?)?;
                file.sync_all()?;
                fs::renameat(&self.directory, DRAFT, &self.directory, &name)?;
                (entry, 0, self.directory.try_clone()?.into())
            }
            Change::Remove => {
                match fs::unlinkat(&self.directory, &name, AtFlags::empty()) {
                    Ok(()) | Err(rustix::io::Errno::NOENT) => drop(self.files.remove(&owner)),
                    Err(error) => return Err(error.into()),
                }
                return Ok(self.directory.try_clone()?.into());
            }
        };
        let extent = Extent {
            traces: earlier + entry.traces.len(),
            is_away: entry.away_since_ms.is_some(),
            is_sound: true,
        };
        self.files.insert(owner, extent);
        Ok(unsynced)
    }

    fn open(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        Ok(fs::openat(&self.directory, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }
}

/// The whole frames at the start of a file.
fn entries_of(mut content: &[u8]) -> impl Iterator<Item = JournalEntry> {
    std::iter::from_fn(move || frame::take(&mut content, frame::MAX_FRAME_BYTES).ok()?)
}

fn name_of(owner: Owner) -> String {
    match owner {
        Owner::Run(run) => format!("run-{run}"),
        Owner::Service(service) => format!("service-{service:x}"),
        Owner::Remote(user) => format!("remote-{user}"),
    }
}

fn owner_of(name: &str) -> Option<Owner> {
    match name.split_once('-')? {
        ("service", number) => u64::from_str_radix(number, 16).ok().map(Owner::Service),
        ("remote", user) => user.parse().ok().map(Owner::Remote),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_proto::traces::Marks;

    #[test]
    fn a_file_that_is_torn_anywhere_keeps_its_whole_frames() {
        let entry = JournalEntry {
            traces: vec![Trace::new("/var/lib/store", Marks::VISITED)],
            ..JournalEntry::default()
        };
        let one = frame::encode(&entry).unwrap();
        let two = one.repeat(2);
        for length in 0..=two.len() {
            assert_eq!(entries_of(&two[..length]).count(), length / one.len(), "{length}");
        }
    }
}
