//! Makes the copies of one move at its destination, and removes them if the move is aborted.
//!
//! They have their real names from the start, because the blanks open and map them before the freeze.

use super::OwnFiles;
use super::conflicts::{self, leads_to, may_go};
use super::disk::{self, Node};
use super::left::LeftList;
use super::likeness::Judge;
use super::messages::{EntryKind, FileEntry, FilePatch, MAX_BYTES, MAX_NAMES, PlaceFiles, PlacedFiles, path_of};
use dunlin_nest::wire::record::Author;
use dunlin_peers::failure::log;
use dunlin_process::files::{Copies, FileCopy, FileId};
use dunlin_proto::ids::Pid;
use dunlin_sys::rights::Rights;
use rustix::fs::{self, FileType, Mode};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct Receiver {
    runs: BTreeMap<Pid, Rights>,
    /// What those have left here.
    left: LeftList,
    /// By their paths, so each comes after its directory.
    placed: BTreeMap<Vec<u8>, Placed>,
    /// What was here before the move, and goes at the commit because the run has deleted it.
    doomed: BTreeMap<Vec<u8>, (Pid, FileId)>,
    is_closed: bool,
}

struct Placed {
    entry: FileEntry,
    /// `None` for a name that comes with the commit.
    id: Option<FileId>,
    before: Before,
}

/// What had the path before the move.
enum Before {
    Nothing,
    /// The same as now.
    Kept,
    /// A regular file with this content, a symbolic link, or a directory.
    Replaced(FileEntry, Vec<u8>),
}

impl Receiver {
    /// The regular files that are placed.
    pub(crate) fn copies(&self) -> Copies {
        let copy = |placed: &Placed| {
            let first_name = if let EntryKind::Link(path) = &placed.entry.kind {
                self.placed.get(path)?
            } else {
                placed
            };
            let EntryKind::File { inode: original, .. } = first_name.entry.kind else {
                return None;
            };
            Some((
                placed.entry.path.clone(),
                FileCopy {
                    unnamed: None,
                    original,
                    id: placed.id?,
                },
            ))
        };
        Arc::new(self.placed.values().filter_map(copy).collect())
    }

    pub(super) fn place(&mut self, own: &OwnFiles, request: PlaceFiles) -> io::Result<PlacedFiles> {
        if self.is_closed {
            return Err(io::Error::other("the move is over"));
        }
        let (root, mut reply) = (own.tasks.nest.root(), PlacedFiles::default());
        for (run, rights) in request.rights {
            self.runs.entry(run).or_insert_with(|| {
                let left = own.left.of(run, &request.services);
                reply.left.extend(left.files.keys().map(|path| (run, path.clone())));
                self.left.files.extend(left.files);
                rights
            });
        }
        for (run, path) in request.gone.into_iter().rev() {
            self.take_away(root, run, path)?;
        }
        if !request.removed.is_empty() {
            let mut judge = Judge::new(own, &self.runs, &self.left);
            request
                .removed
                .iter()
                .for_each(|(run, path)| judge.check_removed(*run, path));
            reply.surplus = judge.surplus;
        }
        let new = request.entries.iter().map(|(entry, _)| entry);
        let all = BTreeMap::from_iter(
            self.placed
                .values()
                .map(|it| &it.entry)
                .chain(new)
                .map(|it| (&it.path, it.bytes())),
        );
        if all.len() > 2 * MAX_NAMES || all.into_values().fold(0, u64::saturating_add) > 2 * MAX_BYTES {
            return Err(io::Error::other("they are too large"));
        }
        let mut directories = Vec::new();
        for (entry, patches) in request.entries {
            let path = entry.path.clone();
            if reply
                .refusals
                .iter()
                .any(|(above, _)| entry.path().starts_with(path_of(above)))
            {
                continue;
            }
            directories.extend(matches!(entry.kind, EntryKind::Directory { .. }).then(|| path.clone()));
            if let Err(why) = self.put(root, entry, &patches) {
                reply.refusals.push((path, why.to_string()));
            }
        }
        // The mode of a directory may forbid new entries.
        for placed in directories.iter().rev().filter_map(|path| self.placed.get(path)) {
            if !matches!(placed.before, Before::Kept) {
                self.as_user(placed.entry.run, || placed.node(root)?.dress(&placed.entry))?;
            }
        }
        // This comes before the commit, because another daemon may carry that out.
        for (run, traces) in request
            .traces
            .into_iter()
            .filter(|(run, _)| self.runs.contains_key(run))
        {
            own.tasks.nest.add_traces(Author::Run(run), traces)?;
        }
        Ok(reply)
    }

    /// The processes belong to this node, and their sockets have their names.
    pub(crate) fn commit(&mut self, own: &OwnFiles) {
        let root = own.tasks.nest.root();
        for (path, (run, id)) in std::mem::take(&mut self.doomed).into_iter().rev() {
            let removed = self.as_user(run, || disk::remove(root, path_of(&path), id));
            log("removing a file that its run has deleted elsewhere", removed);
        }
        for Placed { entry, .. } in std::mem::take(&mut self.placed).into_values() {
            if let EntryKind::SocketLink(target) = &entry.kind {
                let link = || {
                    if let Some(old) = Node::find(root, entry.path())?.filter(|it| it.kind() == FileType::Socket) {
                        disk::remove(root, entry.path(), old.id())?;
                    }
                    disk::link(root, path_of(target), entry.path())
                };
                log("giving a socket a further name", self.as_user(entry.run, link));
            }
        }
    }

    /// Takes no more files. Returns whether nothing is left to undo.
    pub(super) fn close(&mut self) -> bool {
        self.is_closed = true;
        self.placed.is_empty()
    }

    /// Puts back what was here before.
    pub(super) fn undo(&mut self, own: &OwnFiles) {
        self.is_closed = true;
        for placed in std::mem::take(&mut self.placed).into_values().rev() {
            let undone = self.as_user(placed.entry.run, || placed.undo(own.tasks.nest.root()));
            log("taking back a file of an aborted move", undone);
        }
    }

    fn as_user<T>(&self, run: Pid, act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.runs.get(&run).ok_or(io::ErrorKind::InvalidInput)?.lend(act)?
    }

    fn take_away(&mut self, root: BorrowedFd<'_>, run: Pid, path: Vec<u8>) -> io::Result<()> {
        if let Some(placed) = self.placed.remove(&path) {
            self.as_user(placed.entry.run, || placed.undo(root))?;
        }
        let found = self.as_user(run, || Node::find(root, path_of(&path)));
        if let Ok(Some(node)) = found
            && may_go(&path, &node, &self.left)
        {
            self.doomed.insert(path, (run, node.id()));
        }
        Ok(())
    }

    fn put(&mut self, root: BorrowedFd<'_>, entry: FileEntry, patches: &[FilePatch]) -> io::Result<()> {
        let rights = self.runs.get(&entry.run).ok_or(io::ErrorKind::InvalidInput)?;
        self.doomed.remove(&entry.path);
        let has_changed_kind = |placed: &Placed| match (&placed.entry.kind, &entry.kind) {
            (EntryKind::File { .. }, EntryKind::File { .. }) => false,
            // One that was only passed through is checked again before it gets another mode.
            (EntryKind::Directory { .. }, EntryKind::Directory { is_own }) => {
                *is_own && matches!(placed.before, Before::Kept)
            }
            (old, new) => old != new,
        };
        if self.placed.get(&entry.path).is_some_and(has_changed_kind)
            && let Some(old) = self.placed.remove(&entry.path)
        {
            rights.lend(|| old.undo(root))??;
        }
        let placed = match self.placed.remove(&entry.path) {
            Some(placed) => Placed { entry, ..placed },
            None => {
                let found = conflicts::check(root, &entry, rights, &self.left)?;
                let is_same = |it: &Placed| found.as_ref().is_some_and(|node| it.id == Some(node.id()));
                let fits = match &entry.kind {
                    EntryKind::Link(first) => self.placed.contains_key(first),
                    EntryKind::File { .. } => !self.placed.values().any(is_same),
                    _ => true,
                };
                if !fits {
                    return Err(io::Error::other("its file has other hard links there"));
                }
                rights.lend(|| Placed::make(root, entry, found, rights.user))??
            }
        };
        let filled = rights.lend(|| placed.fill(root, patches))?;
        match filled {
            Ok(()) => drop(self.placed.insert(placed.entry.path.clone(), placed)),
            Err(_) => log(
                "taking back a file that was not filled",
                rights.lend(|| placed.undo(root))?,
            ),
        }
        filled
    }
}

impl Placed {
    /// Makes the name, unless what was `found` can have it.
    fn make(root: BorrowedFd<'_>, entry: FileEntry, found: Option<Node>, user: u32) -> io::Result<Placed> {
        let (path, private) = (entry.path(), Mode::RUSR | Mode::WUSR);
        let (directory, name) = Node::above(root, path)?;
        let before = match (&entry.kind, &found) {
            (EntryKind::Socket | EntryKind::SocketLink(_) | EntryKind::Fifo { is_open: true }, _) => {
                let (id, before) = (None, Before::Kept);
                return Ok(Placed { entry, id, before });
            }
            (EntryKind::File { .. }, Some(old)) => Before::Replaced(describe(&entry, old)?, old.read(MAX_BYTES)?),
            (EntryKind::Symlink(target), Some(old)) if !leads_to(old, target) => {
                let before = Before::Replaced(describe(&entry, old)?, Vec::new());
                disk::remove(root, path, old.id())?;
                fs::symlinkat(&target[..], &directory.fd, name).map(|()| before)?
            }
            (EntryKind::Directory { is_own: true }, Some(old)) => Before::Replaced(describe(&entry, old)?, Vec::new()),
            (_, Some(_)) => Before::Kept,
            (kind, None) => {
                match kind {
                    EntryKind::Directory { .. } => fs::mkdirat(&directory.fd, name, Mode::RWXU)?,
                    EntryKind::Symlink(target) => fs::symlinkat(&target[..], &directory.fd, name)?,
                    EntryKind::Link(target) => disk::link(root, path_of(target), path)?,
                    EntryKind::Fifo { .. } => fs::mknodat(&directory.fd, name, FileType::Fifo, private, 0)?,
                    EntryKind::File { .. } => fs::mknodat(&directory.fd, name, FileType::RegularFile, private, 0)?,
                    EntryKind::Socket | EntryKind::SocketLink(_) => {}
                }
                Before::Nothing
            }
        };
        let is_new = matches!(
            (&before, &entry.kind),
            (Before::Nothing, _) | (Before::Replaced(..), EntryKind::Symlink(_))
        );
        let node = match found.filter(|_| !is_new) {
            Some(node) => node,
            None => Node::at(root, path)?,
        };
        let is_made_by_user =
            node.stat.st_uid == user && (node.stat.st_nlink == 1 || node.kind() == FileType::Directory);
        if is_new && !is_made_by_user && !matches!(entry.kind, EntryKind::Link(_)) {
            return Err(replaced());
        }
        let id = Some(node.id());
        Ok(Placed { entry, id, before })
    }

    fn node(&self, root: BorrowedFd<'_>) -> io::Result<Node> {
        let found = Node::find(root, self.entry.path())?;
        found.filter(|it| Some(it.id()) == self.id).ok_or_else(replaced)
    }

    fn fill(&self, root: BorrowedFd<'_>, patches: &[FilePatch]) -> io::Result<()> {
        match self.entry.kind {
            EntryKind::File { state, .. } => {
                let node = self.node(root)?;
                node.write(state, patches).and_then(|()| node.dress(&self.entry))
            }
            EntryKind::Symlink(_) | EntryKind::Fifo { is_open: false } => self.node(root)?.dress(&self.entry),
            EntryKind::Directory { .. }
            | EntryKind::Fifo { is_open: true }
            | EntryKind::Socket
            | EntryKind::Link(_)
            | EntryKind::SocketLink(_) => Ok(()),
        }
    }

    fn undo(self, root: BorrowedFd<'_>) -> io::Result<()> {
        let (path, Some(id)) = (self.entry.path(), self.id) else {
            return Ok(());
        };
        match &self.before {
            Before::Kept => Ok(()),
            Before::Nothing => disk::remove(root, path, id),
            Before::Replaced(old, content) => {
                if let EntryKind::File { state, .. } = old.kind {
                    let bytes = content.clone();
                    self.node(root)?.write(state, &[FilePatch { offset: 0, bytes }])?;
                } else if let EntryKind::Symlink(target) = &old.kind {
                    let (directory, name) = Node::above(root, path)?;
                    disk::remove(root, path, id)?;
                    fs::symlinkat(&target[..], &directory.fd, name)?;
                    return Ok(fs::chownat(
                        &directory.fd,
                        name,
                        Some(fs::Uid::from_raw_unchecked(old.owner.0)),
                        None,
                        fs::AtFlags::SYMLINK_NOFOLLOW,
                    )?);
                }
                self.node(root)?.dress(old)
            }
        }
    }
}

/// The file that has the path of an entry.
fn describe(entry: &FileEntry, node: &Node) -> io::Result<FileEntry> {
    node.entry(entry.path(), entry.run, node.kind_of_entry()?.ok_or_else(replaced)?)
}

fn replaced() -> io::Error {
    io::Error::other("another file has just taken that name there")
}
