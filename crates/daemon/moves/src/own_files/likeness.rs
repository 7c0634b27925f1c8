//! Tells at the destination how its files differ from those that a run has at the source. It changes nothing.

use super::OwnFiles;
use super::conflicts::{is_left, leads_to, may_go};
use super::disk::Node;
use super::left::LeftList;
use super::messages::{
    CompareFiles, ComparedFiles, EntryKind, FileEntry, Likeness, Listing, MAX_COMPARED, MAX_HASHED_BYTES, MOST_NAMED,
    bytes_of, path_of,
};
use super::places::Places;
use dunlin_process::files::{content, reopen};
use dunlin_proto::ids::Pid;
use dunlin_sys::rights::Rights;
use rustix::fs::{FileType, OFlags};
use rustix::thread::CapabilitySet;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The reply to a request.
pub(super) fn compare_all(own: &OwnFiles, request: &CompareFiles) -> ComparedFiles {
    let left = own.left.of_all(request.rights.keys().copied(), &request.services);
    let mut judge = Judge::new(own, &request.rights, &left);
    let verdicts = request.entries.iter().map(|entry| judge.compare(entry)).collect();
    for (run, path) in &request.removed {
        judge.check_removed(*run, path);
    }
    for listing in &request.listings {
        judge.check_listing(listing);
    }
    let surplus = judge.surplus;
    ComparedFiles { verdicts, surplus }
}

/// Looks at files with the rights of the runs.
pub(super) struct Judge<'a> {
    root: BorrowedFd<'a>,
    rights: &'a BTreeMap<Pid, Rights>,
    left: &'a LeftList,
    places: Places,
    /// How many more names and bytes it reads.
    names_to_go: usize,
    bytes_to_go: u64,
    /// See [`ComparedFiles::surplus`].
    pub(super) surplus: Vec<(Pid, Vec<u8>)>,
}

impl<'a> Judge<'a> {
    pub(super) fn new(own: &'a OwnFiles, rights: &'a BTreeMap<Pid, Rights>, left: &'a LeftList) -> Judge<'a> {
        let user = rights.values().next().map(|rights| rights.user);
        Judge {
            root: own.tasks.nest.root(),
            rights,
            left,
            places: Places::new(own.elsewhere(), &[], user),
            names_to_go: 2 * MAX_COMPARED,
            bytes_to_go: MAX_HASHED_BYTES,
            surplus: Vec::new(),
        }
    }

    /// Notes a path that a run has removed, if it would find a file there.
    pub(super) fn check_removed(&mut self, run: Pid, path: &[u8]) {
        self.check_surplus(run, vec![path_of(path).to_owned()]);
    }

    fn check_listing(&mut self, listing: &Listing) {
        let directory = path_of(&listing.path);
        match self.children(listing.run, directory, &listing.names) {
            Ok(unlisted) => self.check_surplus(listing.run, unlisted),
            Err(_) => self.note_surplus(listing.run, directory),
        }
    }

    /// What the run has left here goes at the commit, but a directory only if all in it does.
    fn check_surplus(&mut self, run: Pid, mut paths: Vec<PathBuf>) {
        while let Some(path) = paths.pop().filter(|_| self.surplus.len() < MOST_NAMED) {
            if self.places.is_void(&path) {
                continue;
            }
            // What the user cannot look up is not there for him.
            let Ok(Some(node)) = self.as_user(run, || Node::find(self.root, &path)) else {
                continue;
            };
            let may_go = may_go(&bytes_of(&path), &node, self.left);
            if may_go && node.kind() == FileType::Directory {
                match self.children(run, &path, &BTreeSet::new()) {
                    Ok(children) => paths.extend(children),
                    Err(_) => self.note_surplus(run, &path),
                }
            } else if !may_go && !node.is_transient(&path) {
                self.note_surplus(run, &path);
            }
        }
    }

    fn note_surplus(&mut self, run: Pid, path: &Path) {
        if self.surplus.len() < MOST_NAMED {
            self.surplus.push((run, bytes_of(path)));
        }
    }

    /// The paths in a directory, apart from the `known` names. It has none unless it is one.
    fn children(&mut self, run: Pid, directory: &Path, known: &BTreeSet<Vec<u8>>) -> io::Result<Vec<PathBuf>> {
        let most = self.names_to_go;
        let names = self.as_user(run, || {
            match Node::find(self.root, directory)?.filter(|node| node.kind() == FileType::Directory) {
                Some(node) => node.names()?.take(most + 1).collect(),
                None => Ok(Vec::new()),
            }
        })?;
        self.names_to_go = most.saturating_sub(names.len());
        if names.len() > most {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let unknown = names.iter().filter(|name| !known.contains(*name));
        Ok(unknown.map(|name| directory.join(path_of(name))).collect())
    }

    fn compare(&mut self, entry: &FileEntry) -> Likeness {
        let may_hash = match entry.kind {
            EntryKind::File {
                state, hash: Some(_), ..
            } => self
                .bytes_to_go
                .checked_sub(state.size)
                .map(|left| self.bytes_to_go = left)
                .is_some(),
            _ => false,
        };
        let compared = self.as_user(entry.run, || match Node::find(self.root, entry.path())? {
            Some(node) => self.compare_with(entry, &node, may_hash),
            None => Ok(Likeness::Missing),
        });
        compared.unwrap_or(Likeness::Unreadable)
    }

    fn compare_with(&self, entry: &FileEntry, node: &Node, may_hash: bool) -> io::Result<Likeness> {
        let is_left = is_left(&entry.path, node, self.left);
        let has_same_content = match (&entry.kind, node.kind()) {
            (EntryKind::Directory { .. }, FileType::Directory) | (EntryKind::Fifo { .. }, FileType::Fifo) => true,
            (EntryKind::Symlink(target), FileType::Symlink) => leads_to(node, target),
            (EntryKind::File { state, hash, .. }, FileType::RegularFile) => match node.state() {
                own if own == *state => true,
                own if own.size != state.size => false,
                own if own.size == 0 => true,
                _ if !may_hash => return Ok(Likeness::NeedsHash),
                _ => content::hash(&reopen(&node.fd, OFlags::RDONLY)?, Duration::MAX)? == *hash,
            },
            _ => return Ok(Likeness::OtherContent),
        };
        let is_unused = || node.stat.st_uid == entry.owner.0 && node.is_empty_directory();
        let may_alter = self.rights.get(&entry.run).is_some_and(|rights| {
            rights.user == node.stat.st_uid || rights.capabilities & CapabilitySet::FOWNER.bits() != 0
        });
        Ok(match has_same_content {
            true if node.is_dressed_as(entry) => Likeness::Same,
            true if !may_alter => Likeness::OtherAttributes,
            _ if is_left || is_unused() => Likeness::Outdated,
            true => Likeness::OtherAttributes,
            false => Likeness::OtherContent,
        })
    }

    fn as_user<T>(&self, run: Pid, act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.rights.get(&run).ok_or(io::ErrorKind::InvalidInput)?.lend(act)?
    }
}
