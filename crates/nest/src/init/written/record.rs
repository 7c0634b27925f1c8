//! What one run or service has done to the files of this node.
//!
//! A name is kept with the handle of its directory, so it stays right when a directory above it is renamed. A name that has come
//! and gone leaves only a mark on its directory.

use super::mounts::{Mounts, Name, Presence};
use dunlin_proto::traces::{Marks, Trace};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A smaller record is not looked through for names that no longer exist.
const PRUNE_FROM: usize = 1024;
/// The limits of a record: all its names, and the removed names of one directory.
const MAX_NAMES: usize = 16 << 10;
const MAX_REMOVED: usize = 1024;
/// How long the paths of a journal wait for their directories, which may be on a disk that is mounted late.
const MOUNTED_WITHIN: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Default)]
pub struct Record {
    names: HashMap<Name, Entry>,
    /// The paths whose directories have no handle here.
    paths: BTreeMap<PathBuf, Entry>,
    /// How large the last pruning has left it.
    pruned_to: usize,
    /// When it was read from its journal.
    read_at: Option<Instant>,
    /// How often the names of a directory were forgotten.
    pub forgettings: u64,
    /// Since when its run has had the files of this node on another one, as a Unix time.
    pub away_since_ms: Option<u64>,
    /// Whether it has changed since [`Record::take_news`].
    pub has_news: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Entry {
    marks: Marks,
    /// When it was last added, as a Unix time. The kernel's events have none.
    at_ms: u64,
    /// Whether the last pruning has missed it, although no removal was reported.
    was_missed: bool,
    is_stored: bool,
}

/// An entry that a pruning has kept.
#[derive(Debug)]
pub struct Found {
    pub name: Option<Name>,
    pub path: PathBuf,
    pub marks: Marks,
    pub at_ms: u64,
}

/// What a pruning does with an entry.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    /// It is kept, and is told with these marks.
    Told(Marks),
    /// Its removal may still be in the kernel's queue, and would then seem to be that of an older file.
    Awaited,
    /// Only its directory is marked.
    Dropped,
}

impl Entry {
    /// Returns whether its journal lacks something.
    fn add(&mut self, marks: Marks, at_ms: u64) -> bool {
        let all = self.marks.then(marks);
        self.is_stored &= all == self.marks;
        self.marks = all;
        self.at_ms = self.at_ms.max(at_ms);
        self.was_missed = false;
        !self.is_stored
    }

    fn judge(&mut self, presence: Presence) -> Fate {
        match presence {
            // overlayfs has made these in its upper directory, in the name of the program.
            Presence::Whiteout => self.marks = Marks::REMOVED,
            Presence::CopiedUp => self.marks = Marks::ALTERED,
            Presence::Present | Presence::Absent => {}
        }
        let is_present = matches!(presence, Presence::Present | Presence::CopiedUp);
        let (marks, was_missed) = (self.marks, self.was_missed);
        self.was_missed = !is_present;
        match is_present {
            true if marks == Marks::REMOVED => Fate::Dropped,
            true => Fate::Told(marks.without(Marks::REMOVED)),
            false if marks.has(Marks::REMOVED) && !marks.has(Marks::NEW) => Fate::Told(Marks::REMOVED),
            false if marks.has(Marks::REMOVED) || was_missed => Fate::Dropped,
            false => Fate::Awaited,
        }
    }
}

impl Record {
    pub fn len(&self) -> usize {
        self.names.len() + self.paths.len()
    }

    pub fn marks_of(&self, name: &Name) -> Marks {
        self.names.get(name).map(|entry| entry.marks).unwrap_or_default()
    }

    /// Takes an event of the kernel.
    pub fn note(&mut self, name: Name, marks: Marks) {
        self.note_at(name, marks, 0);
    }

    /// Takes a path without looking at the disk.
    pub fn note_path(&mut self, path: PathBuf, marks: Marks) {
        self.has_news |= self.paths.entry(path).or_default().add(marks, unix_ms());
    }

    pub fn note_away(&mut self, since_ms: u64) {
        self.has_news |= self.away_since_ms.is_none();
        self.away_since_ms.get_or_insert(since_ms);
    }

    pub fn note_read(&mut self) {
        self.read_at = Some(Instant::now());
    }

    pub fn add(&mut self, traces: Vec<Trace>, mounts: &Mounts) {
        let now = unix_ms();
        for trace in traces {
            if !self.place(trace.path().into(), trace.marks, now, mounts) && mounts.may_have(trace.path()) {
                self.note_path(trace.path().into(), trace.marks);
            }
        }
    }

    /// Takes over all of another record.
    pub fn absorb(&mut self, other: Record) {
        for (name, entry) in other.names {
            self.note_at(name, entry.marks, entry.at_ms);
        }
        for (path, entry) in other.paths {
            self.note_path(path, entry.marks);
        }
        other.away_since_ms.into_iter().for_each(|since| self.note_away(since));
        self.read_at = self.read_at.max(other.read_at);
    }

    /// Forgets everything but that it has done so.
    pub fn overflow(&mut self) {
        self.names = HashMap::new();
        self.paths.clear();
        self.forgettings += 1;
        self.note_path("/".into(), Marks::CROWDED);
    }

    /// Drops the names that have come and gone, and returns the others.
    pub fn prune(&mut self, mounts: &Mounts) -> Vec<Found> {
        let found = self.prune_where(mounts, |_| true);
        self.pruned_to = self.len();
        found
    }

    /// What has changed since the last call, or else `all`. What a reboot would lose anyway is left out.
    pub fn take_news(&mut self, mounts: &Mounts, all: bool) -> Vec<Trace> {
        let found = self.prune_where(mounts, |entry| all || !entry.is_stored);
        let entries = self.names.values_mut().chain(self.paths.values_mut());
        entries.for_each(|entry| entry.is_stored = true);
        self.has_news = false;
        let lasting = found.into_iter().filter(|found| !mounts.is_volatile(&found.path));
        lasting.map(|found| Trace::new(found.path, found.marks)).collect()
    }

    /// The directories in which a file or a name has changed.
    pub fn directories(&mut self, mounts: &Mounts) -> BTreeSet<PathBuf> {
        // Only these can be what overlayfs has made.
        self.prune_where(mounts, |entry| entry.marks.has(Marks::RENAMED));
        let names = self.names.iter().filter(|(_, entry)| entry.marks != Marks::ALTERED);
        let directories = HashSet::<Name>::from_iter(names.map(|(name, _)| name.directory()));
        let placed = mounts.paths_of(directories).into_iter().map(|(_, path)| path);
        let unplaced = self.paths.iter().filter(|(_, entry)| entry.marks != Marks::ALTERED);
        let unplaced = unplaced.filter_map(|(path, entry)| match entry.marks.has(Marks::OF_CONTENT) {
            true => Some(path.clone()),
            false => Some(path.parent()?.to_owned()),
        });
        placed.chain(unplaced).collect()
    }

    /// Prunes a record that has doubled. If it is still too large, its fullest directories lose their names.
    pub fn keep_limits(&mut self, mounts: &Mounts) {
        if self.len() <= PRUNE_FROM.max(2 * self.pruned_to) {
            return;
        }
        self.prune(mounts);
        let is_removed = |entry: &Entry| entry.marks.has(Marks::REMOVED) && entry.was_missed;
        let mut counts = self.count_by_directory(is_removed);
        counts.retain(|_, count| *count > MAX_REMOVED);
        self.forget(counts, is_removed);
        if self.len() > MAX_NAMES {
            let mut counts = Vec::from_iter(self.count_by_directory(|_| true));
            counts.sort_by_key(|(_, count)| *count);
            let (mut fullest, mut left) = (HashMap::new(), self.len());
            while left > MAX_NAMES / 2
                && let Some((directory, count @ 2..)) = counts.pop()
            {
                left -= count - 1;
                fullest.insert(directory, count);
            }
            self.forget(fullest, |_| true);
        }
        if self.len() > MAX_NAMES {
            self.overflow();
        }
        self.pruned_to = self.len();
    }

    fn count_by_directory(&self, counts: impl Fn(&Entry) -> bool) -> HashMap<Name, usize> {
        let mut all = HashMap::new();
        for (name, entry) in &self.names {
            if counts(entry) && !name.is_directory_itself() {
                *all.entry(name.directory()).or_default() += 1;
            }
        }
        all
    }

    fn forget(&mut self, directories: HashMap<Name, usize>, which: impl Fn(&Entry) -> bool) {
        if directories.is_empty() {
            return;
        }
        let is_meant = |name: &Name| !name.is_directory_itself() && directories.contains_key(&name.directory());
        self.names.retain(|name, entry| !(which(entry) && is_meant(name)));
        self.forgettings += 1;
        for directory in directories.into_keys() {
            self.note_at(directory, Marks::CROWDED, unix_ms());
        }
    }

    fn note_at(&mut self, name: Name, marks: Marks, at_ms: u64) {
        self.has_news |= self.names.entry(name).or_default().add(marks, at_ms);
    }

    /// Gives a path its names. Returns `false` if its directory has no handle.
    fn place(&mut self, path: PathBuf, marks: Marks, at_ms: u64, mounts: &Mounts) -> bool {
        let (of_content, of_name) = (marks.only(Marks::OF_CONTENT), marks.without(Marks::OF_CONTENT));
        let mut placed = Vec::new();
        if !of_content.is_empty() {
            placed.push((mounts.directory_at(&path), of_content));
        }
        if !of_name.is_empty() {
            placed.push((mounts.name_of(&path), of_name));
        }
        if marks.has(Marks::UNRECORDED) || placed.iter().any(|(name, _)| name.is_none()) {
            return false;
        }
        for (name, marks) in placed {
            name.into_iter().for_each(|name| self.note_at(name, marks, at_ms));
        }
        true
    }

    fn prune_where(&mut self, mounts: &Mounts, which: impl Fn(&Entry) -> bool) -> Vec<Found> {
        let mut found = self.prune_paths(mounts, &which);
        let chosen = self.names.iter().filter(|(_, entry)| which(entry));
        let chosen = Vec::from_iter(chosen.map(|(name, entry)| (name.clone(), entry.marks)));
        let mut visited = HashMap::<Name, (PathBuf, u64)>::new();
        for (name, sighting) in mounts.look_at(chosen) {
            let Some(((path, presence), entry)) = sighting.zip(self.names.get_mut(&name)) else {
                self.names.remove(&name);
                continue;
            };
            let (fate, at_ms) = (entry.judge(presence), entry.at_ms);
            if let Fate::Told(marks) = fate {
                let name = Some(name);
                found.push(Found {
                    name,
                    path,
                    marks,
                    at_ms,
                });
                continue;
            }
            let directory = path.parent().unwrap_or(&path);
            let (_, latest) = visited.entry(name.directory()).or_insert_with(|| (directory.into(), 0));
            *latest = at_ms.max(*latest);
            if fate == Fate::Dropped {
                self.names.remove(&name);
            }
        }
        for (directory, (path, at_ms)) in visited {
            let known = self.names.get(&directory);
            if known.is_none_or(|entry| !entry.marks.has(Marks::VISITED) || entry.at_ms < at_ms) {
                self.note_at(directory, Marks::VISITED, at_ms);
                found.push(Found {
                    name: None,
                    path,
                    marks: Marks::VISITED,
                    at_ms,
                });
            }
        }
        found
    }

    fn prune_paths(&mut self, mounts: &Mounts, which: &impl Fn(&Entry) -> bool) -> Vec<Found> {
        let is_patient = self.read_at.is_some_and(|at| at.elapsed() < MOUNTED_WITHIN);
        let mut found = Vec::new();
        for (path, entry) in std::mem::take(&mut self.paths) {
            if which(&entry) {
                if self.place(path.clone(), entry.marks, entry.at_ms, mounts) {
                    continue;
                }
                let is_beyond_doubt = is_patient || entry.marks.has(Marks::UNRECORDED | Marks::CROWDED);
                if !is_beyond_doubt && !mounts.may_have(&path) {
                    continue;
                }
                let is_gone = entry.marks.has(Marks::REMOVED) && !entry.marks.has(Marks::NEW) && !mounts.has(&path);
                found.push(Found {
                    name: None,
                    path: path.clone(),
                    marks: match is_gone {
                        true => Marks::REMOVED,
                        false => entry.marks.without(Marks::REMOVED),
                    },
                    at_ms: entry.at_ms,
                });
            }
            self.paths.insert(path, entry);
        }
        found
    }
}

pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(changes: &[Marks]) -> Entry {
        let mut entry = Entry::default();
        changes.iter().for_each(|marks| _ = entry.add(*marks, 0));
        entry
    }

    #[test]
    fn only_the_removal_of_an_older_name_is_kept() {
        let made = Marks::ENTERED | Marks::NEW;
        let removed = Fate::Told(Marks::REMOVED);
        assert_eq!(after(&[made, Marks::REMOVED]).judge(Presence::Absent), Fate::Dropped);
        assert_eq!(
            after(&[Marks::WRITTEN, Marks::REMOVED]).judge(Presence::Absent),
            removed
        );
        assert_eq!(
            after(&[Marks::REMOVED, made, Marks::REMOVED]).judge(Presence::Absent),
            removed
        );
        assert_eq!(after(&[made]).judge(Presence::Whiteout), removed);
    }

    #[test]
    fn a_missing_name_waits_one_pruning_for_its_removal() {
        let mut entry = after(&[Marks::ENTERED | Marks::NEW]);
        assert_eq!(entry.judge(Presence::Absent), Fate::Awaited);
        assert_eq!(entry.judge(Presence::Absent), Fate::Dropped);
    }
}
