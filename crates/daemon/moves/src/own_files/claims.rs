//! Turns the record of a run into findings: the names that follow it, those that it has removed, and its own directories.

use super::disk::Node;
use super::findings::{Finding, Findings, Tree};
use super::messages::{EntryKind, bytes_of, path_of};
use super::parcel::Parcel;
use super::places::{Place, as_volume, is_document, is_home, is_lock, is_per_machine};
use dunlin_nest::wire::record::Written;
use dunlin_process::files::FileId;
use dunlin_proto::ids::Pid;
use dunlin_proto::traces::Marks;
use rustix::fs::{FileType, Mode};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// How a run is known to use a path.
#[derive(Default)]
pub(super) struct Claim {
    marks: Marks,
    /// A process has it open, mapped or bound.
    is_held: bool,
    /// That process can change it.
    is_writable: bool,
    /// A process that stays, and whose run has written there too.
    rival: Option<Pid>,
}

pub(super) type Claims<'a> = BTreeMap<&'a Path, Claim>;

/// `held` are the paths that the processes have, each with whether they can change the file.
pub(super) fn claims_of<'a>(
    record: &'a Written,
    held: &'a [(PathBuf, bool)],
    stays: impl Fn(Pid) -> bool,
) -> Claims<'a> {
    let mut claims = Claims::new();
    for trace in &record.traces {
        claims.entry(trace.path()).or_default().marks |= trace.marks;
    }
    for (path, others) in &record.rivals {
        claims.entry(path_of(path)).or_default().rival = others.iter().copied().find(|pid| stays(*pid));
    }
    for (path, is_writable) in held {
        if *is_writable || claims.contains_key(path.as_path()) {
            let claim = claims.entry(path).or_default();
            claim.is_held = true;
            claim.is_writable |= *is_writable;
        }
    }
    claims
}

/// What becomes of a name.
enum Outcome {
    /// It does not matter.
    Void,
    /// It no longer exists.
    Gone,
    Follows(Finding),
    Uncertain(Finding),
}

/// Goes through the claims of one run. The thread has the rights of that run.
pub(super) struct Sorter<'a> {
    parcel: &'a Parcel,
    found: &'a mut Findings,
    run: Pid,
    first_names: BTreeMap<FileId, Vec<u8>>,
    /// The directories in which the run has changed something.
    changed: BTreeSet<&'a Path>,
    /// A name that would follow, if no process of the run stayed.
    tied: Option<&'a Path>,
}

impl<'a> Sorter<'a> {
    pub(super) fn sort(parcel: &'a Parcel, found: &'a mut Findings, run: Pid, claims: &Claims<'a>) {
        let mut sorter = Sorter {
            parcel,
            found,
            run,
            first_names: BTreeMap::new(),
            changed: BTreeSet::new(),
            tied: None,
        };
        // The name by which a socket is bound comes before its further names.
        let (held, closed) = claims.iter().partition::<Vec<_>, _>(|(_, claim)| claim.is_held);
        for (path, claim) in held.into_iter().chain(closed) {
            let is_of_machine = parcel.is_idle && is_per_machine(path);
            if parcel.runs[&run].places.of(path) != Place::Elsewhere && !is_of_machine {
                sorter.take_content(path, claim.marks);
                sorter.take_name(path, claim);
            }
        }
        sorter.find_trees(claims);
        let mate = sorter.found.mates.get(&run).copied();
        if let Some((path, mate)) = sorter.tied.zip(mate).filter(|_| sorter.found.obstacles.is_empty()) {
            parcel.leave_with_mate(sorter.found, run, path, mate);
        }
    }

    fn take_content(&mut self, directory: &'a Path, marks: Marks) {
        if !marks.has(Marks::OF_CONTENT) || self.parcel.runs[&self.run].places.is_cache(directory) {
            return;
        }
        // The temporary names in a home are mostly those of settings.
        self.changed.extend((!is_home(directory)).then_some(directory));
        let why = match () {
            () if marks.has(Marks::UNRECORDED) => "its file system does not report what a program changes there",
            () if marks.has(Marks::CROWDED) && self.tree_of(directory).is_none() => {
                "the run has changed too many names there to be recorded"
            }
            () => return,
        };
        self.parcel
            .refuse_in(self.found, self.run, (directory, as_volume(directory)), why);
    }

    fn take_name(&mut self, path: &'a Path, claim: &Claim) {
        let (run, places) = (self.run, &self.parcel.runs[&self.run].places);
        if claim.marks.without(Marks::OF_CONTENT).is_empty() && !claim.is_writable {
            return;
        }
        let is_cache = places.is_cache(path);
        let outcome = match claim.marks == Marks::REMOVED && !claim.is_held {
            true => Ok(Outcome::Gone),
            false => self.look(path, claim),
        };
        let mut changes_directory = !is_cache;
        match outcome {
            Ok(Outcome::Void) => return,
            Ok(Outcome::Gone) => {
                if claim.marks.has(Marks::REMOVED) && !is_cache {
                    self.found.removed.insert(path.into(), run);
                }
                changes_directory &= !is_lock(path, 0);
            }
            Ok(Outcome::Uncertain(_)) if is_cache => return,
            Ok(Outcome::Uncertain(finding)) => {
                changes_directory &= !finding.is_directory() || claim.marks.has(Marks::ENTERED);
                self.note_directory(path, &finding);
                self.found.uncertain.insert(path.into(), finding);
            }
            Ok(Outcome::Follows(finding)) => {
                use EntryKind::{Fifo, Socket, SocketLink};
                changes_directory &= !matches!(finding.entry.kind, Socket | SocketLink(_) | Fifo { is_open: true });
                self.note_directory(path, &finding);
                self.let_follow(path, claim, finding);
            }
            Err(_) if is_cache && !claim.is_held => return,
            Err(error) => {
                let why = format!("the run's user cannot read it: {error}");
                self.parcel.leave_out(self.found, run, path, &why);
            }
        }
        let is_of_settings = path.parent().is_some_and(is_home) && !is_document(path);
        self.changed
            .extend(path.parent().filter(|_| changes_directory && !is_of_settings));
    }

    /// A directory that was renamed has brought its old content, wherever it is now.
    fn note_directory(&mut self, path: &'a Path, finding: &Finding) {
        let places = &self.parcel.runs[&self.run].places;
        if !finding.is_directory() || !finding.marks.has(Marks::ENTERED) || places.is_cache(path) {
            return;
        }
        let is_sticky = finding.entry.mode & Mode::SVTX.bits() != 0;
        if finding.marks.has(Marks::RENAMED) || !is_sticky && places.tree_of(path).is_some() {
            let tree = Tree {
                run: self.run,
                id: finding.id,
                marks: finding.marks,
            };
            self.found.trees.insert(path.into(), tree);
        }
    }

    fn let_follow(&mut self, path: &'a Path, claim: &Claim, finding: Finding) {
        let (run, places) = (self.run, &self.parcel.runs[&self.run].places);
        let has_mate = self.found.mates.contains_key(&run);
        let is_optional = finding.is_file() && !claim.is_held && places.is_cache(path);
        self.found.optional.extend(is_optional.then(|| path.to_owned()));
        let why = match claim.rival {
            _ if is_optional && has_mate => return,
            Some(rival) if finding.is_file() => format!("the run of process {rival} has written it, too"),
            _ if has_mate && !claim.marks.is_empty() && places.of(path) == Place::Follows => {
                self.tied.get_or_insert(path);
                return self.parcel.drop_unnamed(self.found, path.into());
            }
            _ => match self.parcel.add(self.found, finding) {
                Ok(()) => return,
                Err(error) => format!("a directory above it cannot be read: {error}"),
            },
        };
        self.parcel.leave_out(self.found, run, path, &why);
    }

    fn look(&mut self, path: &Path, claim: &Claim) -> io::Result<Outcome> {
        let run = &self.parcel.runs[&self.run];
        let Some(node) = Node::find(self.parcel.own.tasks.nest.root(), path)? else {
            return Ok(Outcome::Gone);
        };
        let kind = node.kind();
        let is_regular = kind == FileType::RegularFile;
        let is_only_opened = node.stat.st_ctime < run.since;
        // A further name would depend on a file that may stay.
        let is_linked_cache = !claim.is_held && run.places.is_cache(path) && node.stat.st_nlink > 1;
        if !node.is_local() || is_regular && !claim.is_writable && (is_only_opened || is_linked_cache) {
            return Ok(Outcome::Void);
        }
        // A directory has no content of its own, and neither has a socket or a named pipe that is in use.
        let is_open_pipe = kind == FileType::Fifo && claim.is_writable;
        let has_content = !is_open_pipe && !matches!(kind, FileType::Socket | FileType::Directory);
        let may_follow = !self.parcel.is_idle && (!has_content || run.places.of(path) == Place::Follows);
        // The destination refuses a file that is open for writing, and does not come.
        let is_of_no_concern = claim.is_writable || node.is_transient(path);
        if !may_follow && is_of_no_concern
            || kind == FileType::Directory && !has_place(path, run.places.of(path), claim)
        {
            return Ok(Outcome::Void);
        }
        let is_written = claim.is_writable || claim.marks.has(Marks::WRITTEN | Marks::ENTERED);
        let follows = may_follow && (is_written || kind == FileType::Socket);
        let first_name = self.first_names.get(&node.id()).filter(|_| follows).cloned();
        let entry_kind = match (kind, first_name) {
            (FileType::RegularFile, Some(first)) => Some(EntryKind::Link(first)),
            (FileType::Socket, Some(first)) => Some(EntryKind::SocketLink(first)),
            // The file of a closed socket is of no use.
            (FileType::Socket, None) => claim.is_held.then_some(EntryKind::Socket),
            (FileType::Fifo, _) => Some(EntryKind::Fifo {
                is_open: claim.is_writable,
            }),
            _ => node.kind_of_entry()?,
        };
        let Some(entry_kind) = entry_kind else {
            return Ok(Outcome::Void);
        };
        let finding = Finding {
            is_held: claim.is_held,
            marks: claim.marks.without(Marks::OF_CONTENT | Marks::REMOVED),
            ..Finding::new(node.entry(path, self.run, entry_kind)?, &node)
        };
        if !follows {
            return Ok(Outcome::Uncertain(finding));
        }
        self.first_names.entry(node.id()).or_insert_with(|| bytes_of(path));
        Ok(Outcome::Follows(finding))
    }

    fn find_trees(&mut self, claims: &Claims<'_>) {
        for directory in std::mem::take(&mut self.changed) {
            let home = is_home(directory).then_some(directory);
            let Some(top) = home
                .or_else(|| self.tree_of(directory))
                .filter(|top| !self.found.trees.contains_key(*top))
            else {
                continue;
            };
            if let Some((id, _)) = self.directory_at(top) {
                let marks = claims.get(top).map(|claim| claim.marks).unwrap_or_default();
                let run = self.run;
                self.found.trees.insert(top.into(), Tree { run, id, marks });
            }
        }
    }

    /// Everybody may add to a directory with the sticky bit, so it is common.
    fn tree_of<'p>(&self, directory: &'p Path) -> Option<&'p Path> {
        let top = self.parcel.runs[&self.run].places.tree_of(directory)?;
        let (_, mode) = self.directory_at(directory)?;
        (mode & Mode::SVTX.bits() == 0).then_some(top)
    }

    /// Its identity and its mode.
    fn directory_at(&self, path: &Path) -> Option<(FileId, u32)> {
        if let Some(known) = self.found.entries.get(path).filter(|known| known.is_directory()) {
            return Some((known.id, known.entry.mode));
        }
        let node = Node::find(self.parcel.own.tasks.nest.root(), path).ok()??;
        (node.kind() == FileType::Directory && node.is_local()).then(|| (node.id(), node.stat.st_mode))
    }
}

/// The root directory is nobody's, and a program can make a cache again where it could not follow.
fn has_place(directory: &Path, place: Place, claim: &Claim) -> bool {
    let is_stray_cache = place == Place::Stays && directory.ends_with("__pycache__") && !claim.is_held;
    directory.parent().is_some() && !is_stray_cache
}
