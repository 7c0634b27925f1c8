//! Compares the directories of a move's runs with those of the destination. What that lacks is added to the findings, and any
//! other difference is an obstacle. It changes nothing on either node.

use super::ANSWER_WITHIN;
use super::conflicts::has_writer;
use super::disk::Node;
use super::findings::{Compared, Finding, Findings, Tree};
use super::messages::{
    CompareFiles, ComparedFiles, EntryKind, FileEntry, Likeness, Listing, MAX_COMPARED, MAX_DESCRIBED_BYTES,
    MAX_HASHED_BYTES, bytes_of, path_of,
};
use super::parcel::Parcel;
use super::places::{Place, as_volume, is_document, is_home, is_open_to_others, volume_for};
use dunlin_peers::PeerError;
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_proto::traces::Marks;
use rustix::fs::FileType;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// What a freeze compares at most. A run that has done more since the last look is tried again.
const IN_FREEZE: Budget = Budget {
    names: 256,
    described_bytes: MAX_DESCRIBED_BYTES,
    hashed_bytes: 1 << 20,
};
const AHEAD: Budget = Budget {
    names: MAX_COMPARED,
    described_bytes: MAX_DESCRIBED_BYTES,
    hashed_bytes: MAX_HASHED_BYTES,
};

#[derive(Clone, Copy)]
struct Budget {
    names: usize,
    described_bytes: u64,
    hashed_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum CompareError {
    #[error("at most {MAX_COMPARED} names and {} MiB are compared with the destination's", MAX_HASHED_BYTES >> 20)]
    TooLarge,
    #[error(transparent)]
    Files(#[from] io::Error),
    #[error(transparent)]
    Peer(#[from] PeerError),
}

/// What the move has done at the destination so far.
pub(super) trait Progress {
    fn by(&self) -> MoveId;

    /// Whether it has put a copy at this path.
    fn has_placed(&self, path: &Path) -> bool;

    /// The names that it has put into this directory.
    fn names_in(&self, directory: &Path) -> Vec<Vec<u8>>;

    /// In the freeze, the last comparison.
    fn earlier(&self) -> Option<&Compared>;
}

/// A file that the destination must have as it is.
struct Item {
    finding: Finding,
    /// The directory of the run in which it was found, unless the run has changed the file itself.
    tree: Option<PathBuf>,
}

pub(super) struct Comparison<'a> {
    parcel: &'a Parcel,
    found: &'a mut Findings,
    progress: Option<&'a dyn Progress>,
    budget: Budget,
    items: Vec<Item>,
    listings: Vec<Listing>,
}

impl<'a> Comparison<'a> {
    /// It is too large only in the freeze. Before that, the size is an obstacle.
    pub(super) fn make(
        parcel: &'a Parcel,
        found: &'a mut Findings,
        to: Slot,
        progress: Option<&'a dyn Progress>,
    ) -> Result<(), CompareError> {
        let is_frozen = progress.is_some_and(|progress| progress.earlier().is_some());
        let mut comparison = Comparison {
            parcel,
            found,
            progress,
            budget: if is_frozen { IN_FREEZE } else { AHEAD },
            items: Vec::new(),
            listings: Vec::new(),
        };
        comparison.take_uncertain();
        for (top, tree) in comparison.found.trees.clone() {
            comparison.take_tree(&top, tree)?;
        }
        let verdicts = comparison.ask(to)?;
        comparison.judge(verdicts);
        Ok(())
    }

    fn earlier(&self) -> Option<&'a Compared> {
        self.progress?.earlier()
    }

    fn take_uncertain(&mut self) {
        for (path, finding) in &self.found.uncertain {
            let earlier = self.earlier().and_then(|earlier| earlier.uncertain.get(path));
            if !earlier.is_some_and(|earlier| finding.is_as(earlier)) {
                let finding = finding.clone();
                self.items.push(Item { finding, tree: None });
            }
        }
        self.found.compared.uncertain = self.found.uncertain.clone();
    }

    fn take_tree(&mut self, top: &Path, tree: Tree) -> Result<(), CompareError> {
        let covers = |compared: &Compared| compared.directories.get(top) == Some(&tree.id);
        if covers(&self.found.compared) || self.earlier().is_some_and(covers) {
            return Ok(());
        }
        let before = (self.items.len(), self.listings.len(), self.budget);
        let walked = self.parcel.runs[&tree.run].rights.lend(|| self.walk(top, tree));
        let why = match walked.map_err(io::Error::from)? {
            Ok(()) => return Ok(()),
            Err(CompareError::TooLarge) if self.earlier().is_some() => return Err(CompareError::TooLarge),
            Err(error @ CompareError::TooLarge) => format!("the run has changed something in it, and {error}"),
            Err(error) => format!("the run has changed something in it, and its user cannot read all of it: {error}"),
        };
        self.items.truncate(before.0);
        self.listings.truncate(before.1);
        self.budget = before.2;
        // Nothing below it is tried again, so that the time of a refusal does not grow with the number of its directories.
        self.found.pass_over(top);
        self.parcel.refuse_in(self.found, tree.run, (top, as_volume(top)), &why);
        Ok(())
    }

    fn walk(&mut self, top: &Path, tree: Tree) -> Result<(), CompareError> {
        let root = self.parcel.own.tasks.nest.root();
        let places = &self.parcel.runs[&tree.run].places;
        // The destination has been shown to lack a name that is newer than the listing of its directory.
        let is_in_listed = |earlier: &Compared| {
            let has = |path: &Path| earlier.directories.contains_key(path);
            !has(top) && top.parent().is_some_and(has)
        };
        let is_known_to_lack = tree.marks.has(Marks::NEW) && self.earlier().is_some_and(is_in_listed);
        let needs_listings = !is_open_to_others(top) && !is_known_to_lack;
        // Paths wait here in place of descriptors, of which a wide tree would need too many.
        let mut waiting = vec![top.to_owned()];
        while let Some(path) = waiting.pop() {
            let Some(directory) = Node::find(root, &path)?.filter(|node| node.kind() == FileType::Directory) else {
                continue;
            };
            self.found.compared.directories.insert(path.clone(), directory.id());
            if !is_home(top) {
                self.take_node(&path, &directory, (top, tree.run))?;
            }
            let mut names = BTreeSet::new();
            for name in directory.names()? {
                let name = name?;
                self.spend(1, path.as_os_str().len() as u64 + name.len() as u64)?;
                let child_path = path.join(path_of(&name));
                let child = match places.is_void(&child_path) {
                    true => None,
                    false => directory.child(&name)?,
                };
                names.insert(name);
                match child.filter(|child| child.stat.st_dev == directory.stat.st_dev || child.is_local()) {
                    // The settings and the directories in a home are those of all the user's work.
                    Some(child)
                        if is_home(top) && (child.kind() == FileType::Directory || !is_document(&child_path)) => {}
                    Some(child) if child.kind() == FileType::Directory => waiting.push(child_path),
                    Some(child) => self.take_node(&child_path, &child, (top, tree.run))?,
                    None => {}
                }
            }
            if needs_listings {
                names.extend(self.progress.iter().flat_map(|progress| progress.names_in(&path)));
                let (run, path) = (tree.run, bytes_of(&path));
                self.listings.push(Listing { run, path, names });
            }
        }
        Ok(())
    }

    fn take_node(&mut self, path: &Path, node: &Node, (top, run): (&Path, Pid)) -> Result<(), CompareError> {
        let found = &*self.found;
        let is_dealt_with = found.entries.get(path).is_some_and(|finding| !finding.is_passage())
            || found.uncertain.contains_key(path)
            || found.refused.contains(path)
            || found.abandoned.contains(path);
        let is_of_stranger = !self.parcel.runs[&run].places.users.contains(&node.stat.st_uid);
        if is_dealt_with || node.is_transient(path) || is_open_to_others(top) && is_of_stranger {
            return Ok(());
        }
        if let Some(kind) = node.kind_of_entry()? {
            let entry = node.entry(path, run, kind)?;
            self.spend(0, entry.bytes_of_attributes())?;
            self.items.push(Item {
                finding: Finding::new(entry, node),
                tree: Some(top.into()),
            });
        }
        Ok(())
    }

    fn spend(&mut self, names: usize, bytes: u64) -> Result<(), CompareError> {
        let budget = &mut self.budget;
        let left = budget
            .names
            .checked_sub(names)
            .zip(budget.described_bytes.checked_sub(bytes));
        (budget.names, budget.described_bytes) = left.ok_or(CompareError::TooLarge)?;
        Ok(())
    }

    /// Returns a verdict for each item. Files are hashed only where their sizes and times leave a doubt.
    fn ask(&mut self, to: Slot) -> Result<Vec<Likeness>, CompareError> {
        let progress = self.progress;
        let is_placed = |item: &Item| progress.is_some_and(|progress| progress.has_placed(item.finding.entry.path()));
        let mut verdicts = vec![Likeness::Outdated; self.items.len()];
        let asked = Vec::from_iter((0..self.items.len()).filter(|index| !is_placed(&self.items[*index])));
        // A move tells of its removals when it places its files.
        let removed = self.found.removed.iter().filter(|_| progress.is_none());
        let request = CompareFiles {
            entries: asked
                .iter()
                .map(|index| self.items[*index].finding.entry.clone())
                .collect(),
            removed: removed.map(|(path, run)| (*run, bytes_of(path))).collect(),
            listings: std::mem::take(&mut self.listings),
            ..CompareFiles::default()
        };
        let compared = self.send(request, to)?;
        self.parcel.refuse_surplus(self.found, compared.surplus);
        for (index, verdict) in asked.into_iter().zip(compared.verdicts) {
            verdicts[index] = verdict;
        }

        let doubtful = Vec::from_iter((0..verdicts.len()).filter(|index| verdicts[*index] == Likeness::NeedsHash));
        let entries = doubtful.iter().map(|index| &self.items[*index].finding.entry);
        if entries.clone().map(FileEntry::bytes).fold(0, u64::saturating_add) > self.budget.hashed_bytes {
            return self.earlier().map_or(Ok(verdicts), |_| Err(CompareError::TooLarge));
        }
        let request = CompareFiles {
            entries: entries.map(|entry| self.parcel.with_hash(entry.clone())).collect(),
            ..CompareFiles::default()
        };
        for (index, verdict) in doubtful.into_iter().zip(self.send(request, to)?.verdicts) {
            verdicts[index] = match verdict {
                Likeness::NeedsHash => Likeness::Unreadable,
                verdict => verdict,
            };
        }
        Ok(verdicts)
    }

    fn send(&self, mut request: CompareFiles, to: Slot) -> Result<ComparedFiles, CompareError> {
        if request.entries.is_empty() && request.listings.is_empty() && request.removed.is_empty() {
            return Ok(ComparedFiles::default());
        }
        request.by = self.progress.map(Progress::by);
        request.rights = self.parcel.rights();
        request.services = self.parcel.services();
        let compared = self.parcel.own.tasks.peers.ask_within(to, &request, ANSWER_WITHIN)?;
        match compared.verdicts.len() == request.entries.len() {
            true => Ok(compared),
            false => Err(io::Error::from(io::ErrorKind::InvalidData).into()),
        }
    }

    fn judge(&mut self, verdicts: Vec<Likeness>) {
        let mut judged = Vec::from_iter(std::mem::take(&mut self.items).into_iter().zip(verdicts));
        let of_others = self.of_other_programs(&judged);
        judged.retain(|(item, _)| !of_others.contains(item.finding.entry.path()));
        judged.sort_by(|(one, _), (other, _)| one.finding.entry.path().cmp(other.finding.entry.path()));
        let files = self.found.entries.values().filter(|finding| finding.is_file());
        let mut first_names = BTreeMap::from_iter(files.map(|finding| (finding.id, finding.entry.path.clone())));
        let mut refused: Option<PathBuf> = None;
        for (Item { mut finding, tree }, verdict) in judged {
            let (path, run) = (finding.entry.path().to_owned(), finding.entry.run);
            // What is below a refused directory is not named.
            if refused.as_ref().is_some_and(|above| path.starts_with(above)) {
                self.parcel.drop_unnamed(self.found, path);
                continue;
            }
            let difference = match (verdict, self.hindrance(&finding)) {
                (Likeness::Same, hindrance) => {
                    let equal = hindrance.is_none().then_some((path, finding.entry));
                    self.found.compared.equal.extend(equal);
                    continue;
                }
                (Likeness::Missing | Likeness::Outdated, None) => {
                    if let Some(first) = first_names.get(&finding.id) {
                        finding.entry.kind = EntryKind::Link(first.clone());
                    } else if finding.is_file() {
                        first_names.insert(finding.id, finding.entry.path.clone());
                    }
                    self.let_follow(finding);
                    continue;
                }
                (Likeness::Missing, Some(hindrance)) => format!("{hindrance}; the destination does not have it"),
                (Likeness::Outdated | Likeness::OtherContent, Some(hindrance)) => {
                    format!("{hindrance}; the destination has another version of it")
                }
                (Likeness::OtherContent, None) => "the destination has another version of it".into(),
                (Likeness::OtherAttributes, _) => "the destination has it with another owner, mode or ACL".into(),
                (Likeness::Unreadable, _) => {
                    "the run's user cannot read it to compare it with the destination's".into()
                }
                (Likeness::NeedsHash, _) => CompareError::TooLarge.to_string(),
            };
            let (why, volume) = match &tree {
                Some(top) => (
                    format!("the run has changed something in {}, and {difference}", top.display()),
                    as_volume(top),
                ),
                None if finding.is_directory() => {
                    (format!("the run has changed it, and {difference}"), as_volume(&path))
                }
                None => (format!("it has written there, and {difference}"), volume_for(&path)),
            };
            self.parcel.refuse_in(self.found, run, (&path, volume), &why);
            refused = Some(path);
        }
    }

    /// Why a file cannot follow.
    fn hindrance(&self, finding: &Finding) -> Option<&'static str> {
        let (path, places) = (finding.entry.path(), &self.parcel.runs[&finding.entry.run].places);
        match () {
            () if self.parcel.is_idle => Some("nothing follows a service between two starts"),
            () if self.found.entries.get(path).is_some_and(Finding::is_passage) => None,
            () if !finding.is_directory() && places.of(path) != Place::Follows => {
                Some("only the files in /tmp, /run, /var and its home follow it")
            }
            () if !places.users.contains(&finding.entry.owner.0) => Some("the file of another user does not follow it"),
            () => None,
        }
    }

    fn let_follow(&mut self, finding: Finding) {
        let (path, run) = (finding.entry.path().to_owned(), finding.entry.run);
        let is_passage = self.found.entries.contains_key(&path);
        if let Some(mate) = self.found.mates.get(&run).copied().filter(|_| !is_passage) {
            return self.parcel.leave_with_mate(self.found, run, &path, mate);
        }
        let finding = Finding {
            is_lacked: true,
            ..finding
        };
        if let Err(error) = self.parcel.as_user(run, || self.parcel.add(self.found, finding)) {
            let why = format!("a directory above it cannot be read: {error}");
            self.parcel.leave_out(self.found, run, &path, &why);
        }
    }

    /// The differing files in directories that are open to others, and that another process has open for writing, or that another run has taken to its new node.
    fn of_other_programs(&self, judged: &[(Item, Likeness)]) -> BTreeSet<PathBuf> {
        let mut by_run = BTreeMap::<Pid, Vec<&Path>>::new();
        let mut all = BTreeSet::new();
        for (Item { finding, tree }, verdict) in judged {
            let path = finding.entry.path();
            let is_placed = self.progress.is_some_and(|progress| progress.has_placed(path));
            if *verdict == Likeness::Same
                || is_placed
                || finding.is_directory()
                || !tree.as_deref().is_some_and(is_open_to_others)
            {
                continue;
            }
            match finding.is_file()
                && self
                    .parcel
                    .open(&finding.entry)
                    .is_ok_and(|node| has_writer(&node, &[]))
            {
                true => drop(all.insert(path.to_owned())),
                false => by_run.entry(finding.entry.run).or_default().push(path),
            }
        }
        for (run, paths) in by_run {
            let left = self
                .parcel
                .own
                .left
                .left_by_others(&paths, (run, &self.parcel.services()));
            all.extend(left.into_iter().map(Path::to_owned));
        }
        all
    }
}
