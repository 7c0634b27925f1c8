//! The files of a move's runs at one moment.

use super::disk::Node;
use super::messages::{EntryKind, FileEntry, MAX_BYTES, MAX_NAMES, path_of};
use dunlin_process::files::FileId;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_proto::traces::Marks;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::{Path, PathBuf};

#[derive(Default)]
pub(super) struct Findings {
    /// What follows. Each path comes after its directory.
    pub(super) entries: BTreeMap<PathBuf, Finding>,
    /// What the runs have changed, and follows only if the destination needs it, or never.
    pub(super) uncertain: BTreeMap<PathBuf, Finding>,
    /// The directories that are the runs' own.
    pub(super) trees: BTreeMap<PathBuf, Tree>,
    /// The older names that the runs have removed.
    pub(super) removed: BTreeMap<PathBuf, Pid>,
    /// What is known to be the same at the destination.
    pub(super) compared: Compared,
    /// For each run, a process of it that stays.
    pub(super) mates: BTreeMap<Pid, Pid>,
    /// See [`Written::forgettings`](dunlin_nest::wire::record::Written::forgettings).
    pub(super) forgettings: u64,
    /// The paths that the obstacles are about.
    pub(super) refused: BTreeSet<PathBuf>,
    /// The paths that stay behind without an obstacle.
    pub(super) abandoned: BTreeSet<PathBuf>,
    pub(super) obstacles: Vec<Obstacle>,
    /// The closed files in caches. They follow if they can, and are no obstacle otherwise.
    pub(super) optional: BTreeSet<PathBuf>,
    /// The further names of the files in `entries`, by their first ones.
    links: BTreeMap<PathBuf, Vec<PathBuf>>,
}

#[derive(Clone)]
pub(super) struct Finding {
    pub(super) entry: FileEntry,
    pub(super) id: FileId,
    pub(super) changed: (i64, u64),
    /// A store to a mapping changes no time of the file.
    pub(super) is_held: bool,
    /// What the run has done to it.
    pub(super) marks: Marks,
    /// Whether it follows because the comparison has found it lacking. The freeze does not look at it again.
    pub(super) is_lacked: bool,
}

/// A directory that is compared with all below it.
#[derive(Clone, Copy)]
pub(super) struct Tree {
    pub(super) run: Pid,
    pub(super) id: FileId,
    /// What the run has done to the directory itself.
    pub(super) marks: Marks,
}

/// What a comparison has covered.
#[derive(Default)]
pub(super) struct Compared {
    /// The directories whose names it has looked at, or has had reason not to.
    pub(super) directories: BTreeMap<PathBuf, FileId>,
    /// The [`Findings::uncertain`] as they were.
    pub(super) uncertain: BTreeMap<PathBuf, Finding>,
    /// The files that could have followed, but of which the destination has equal ones.
    pub(super) equal: BTreeMap<PathBuf, FileEntry>,
}

impl Findings {
    pub(super) fn bytes(&self) -> u64 {
        let each = self.entries.values().map(|finding| finding.entry.bytes());
        each.fold(0, u64::saturating_add)
    }

    pub(super) fn fit(&self) -> bool {
        self.bytes() <= MAX_BYTES && self.entries.len() <= MAX_NAMES
    }

    pub(super) fn insert(&mut self, finding: Finding) {
        let path = finding.entry.path().to_owned();
        if let EntryKind::Link(first) | EntryKind::SocketLink(first) = &finding.entry.kind {
            self.links.entry(path_of(first).into()).or_default().push(path.clone());
        }
        self.entries.insert(path, finding);
    }

    /// Has the comparison take the directories at or below this one as done.
    pub(super) fn pass_over(&mut self, top: &Path) {
        let trees = below(&self.trees, top).map(|(path, tree)| (path.clone(), tree.id));
        self.compared.directories.extend(trees);
    }

    /// The same for this directory alone.
    pub(super) fn pass_over_only(&mut self, top: &Path) {
        let tree = self.trees.get(top).map(|tree| (top.to_owned(), tree.id));
        self.compared.directories.extend(tree);
    }

    pub(super) fn drop_optional(&mut self) {
        self.entries.retain(|path, _| !self.optional.contains(path));
    }

    /// Removes a path, with all that is below it or is a further name of those. Returns the paths of what is removed.
    pub(super) fn remove(&mut self, path: &Path) -> Vec<PathBuf> {
        let named = below(&self.entries, path).map(|(path, _)| path);
        let linked = below(&self.links, path).flat_map(|(_, links)| links);
        let mut gone = Vec::from_iter(named.chain(linked).cloned());
        gone.retain(|path| self.entries.remove(path).is_some());
        gone
    }

    /// The entries in an order in which they can be made.
    pub(super) fn in_order(&self) -> impl Iterator<Item = &Finding> {
        let is_link = |finding: &&Finding| matches!(finding.entry.kind, EntryKind::Link(_));
        let all = || self.entries.values();
        all()
            .filter(move |finding| !is_link(finding))
            .chain(all().filter(is_link))
    }
}

impl Finding {
    pub(super) fn new(entry: FileEntry, node: &Node) -> Finding {
        Finding {
            entry,
            id: node.id(),
            changed: (node.stat.st_ctime, node.stat.st_ctime_nsec),
            is_held: false,
            marks: Marks::default(),
            is_lacked: false,
        }
    }

    pub(super) fn is_directory(&self) -> bool {
        matches!(self.entry.kind, EntryKind::Directory { .. })
    }

    pub(super) fn is_file(&self) -> bool {
        matches!(self.entry.kind, EntryKind::File { .. })
    }

    /// Whether it is only on the way to the run's files.
    pub(super) fn is_passage(&self) -> bool {
        self.entry.kind == EntryKind::Directory { is_own: false }
    }

    /// Whether nothing has happened to it since it was found as `earlier`. The time of a directory changes with its names.
    pub(super) fn is_as(&self, earlier: &Finding) -> bool {
        self.id == earlier.id && self.entry == earlier.entry && (self.is_directory() || self.changed == earlier.changed)
    }
}

/// The entries of a map at or below a path.
pub(super) fn below<'m, T>(map: &'m BTreeMap<PathBuf, T>, top: &'m Path) -> impl Iterator<Item = (&'m PathBuf, &'m T)> {
    let from_top = map.range::<Path, _>((Bound::Included(top), Bound::Unbounded));
    from_top.take_while(move |(path, _)| path.starts_with(top))
}
