//! Finds the runs that have one directory as their own. They leave together, or each would work on a copy of its own.

use super::OwnFiles;
use super::disk::Node;
use super::messages::path_of;
use super::places::{Places, is_open_to_others};
use dunlin_nest::tasks::task;
use dunlin_nest::wire::record::{Author, Question, Writer};
use dunlin_proto::ids::Pid;
use dunlin_proto::traces::Marks;
use rustix::fs::Mode;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// Another run that uses a directory.
pub(super) struct Sharer {
    pub(super) tree: PathBuf,
    pub(super) run: Pid,
    pub(super) members: Vec<Pid>,
}

impl OwnFiles {
    /// The processes that must leave with this one, by its PID on the machine: those of its run if that has files that would
    /// follow, and those of the runs that share a directory with it.
    pub(crate) fn tied_to(&self, host: i32) -> Vec<Pid> {
        let mut tied = self.find_tied(host).unwrap_or_default();
        tied.retain(|pid| self.is_user_here(*pid));
        tied
    }

    fn find_tied(&self, host: i32) -> Option<Vec<Pid>> {
        let session = task(host).filter(|_| !self.roots.shares_all())?.session;
        let run = self.tasks.nest.founder_of(session).ok()?.unwrap_or(session);
        let places = Places::new(self.elsewhere(), &[host], self.catalog.bound(run).map(|row| row.uid));
        let question = Question {
            author: Author::Run(run),
            users: places.users.clone(),
            is_urgent: false,
        };
        let written = self.tasks.nest.written(question).ok()?;
        let traces = Vec::from_iter(written.traces.iter().filter(|trace| places.is_carried(trace.path())));
        let changed = traces
            .iter()
            .filter(|trace| trace.marks != Marks::ALTERED)
            .filter_map(|trace| match trace.marks.has(Marks::OF_CONTENT) {
                true => Some(trace.path()),
                false => trace.path().parent().filter(|_| !places.is_cache(trace.path())),
            });
        let changed = BTreeSet::from_iter(changed);
        let own = changed
            .into_iter()
            .filter_map(|directory| places.tree_of(directory).filter(|_| !self.is_sticky(directory)));
        let mut trees = BTreeSet::from_iter(own);
        let has_names = traces
            .iter()
            .any(|trace| trace.marks.has(Marks::WRITTEN | Marks::ENTERED));
        (has_names || !trees.is_empty()).then_some(())?;
        trees.retain(|tree| !is_open_to_others(tree));
        let sharers = self.sharers(run, &trees, &places).unwrap_or_default();
        Some(
            sharers
                .into_iter()
                .flat_map(|sharer| sharer.members)
                .chain(written.members)
                .collect(),
        )
    }

    /// The runs besides this one that have changed something in one of these directories, or whose own directories contain one.
    pub(super) fn sharers(&self, run: Pid, trees: &BTreeSet<&Path>, places: &Places) -> io::Result<Vec<Sharer>> {
        if trees.is_empty() {
            return Ok(Vec::new());
        }
        let mut all = Vec::new();
        for Writer {
            run: other,
            members,
            directories,
        } in self.tasks.nest.writers()?
        {
            let mut shared = BTreeSet::new();
            for directory in directories.iter().filter(|_| other != run).map(|path| path_of(path)) {
                let around = directory.ancestors().filter(|above| trees.contains(above));
                shared.extend(around.filter(|_| !places.is_void(directory)));
                if let Some(top) = places.tree_of(directory) {
                    let mut within = trees.range(top..).take_while(|tree| tree.starts_with(top)).peekable();
                    if within.peek().is_some() && !self.is_sticky(directory) {
                        shared.extend(within);
                    }
                }
            }
            all.extend(shared.into_iter().map(|tree| Sharer {
                tree: tree.to_owned(),
                run: other,
                members: members.clone(),
            }));
        }
        Ok(all)
    }

    fn is_sticky(&self, directory: &Path) -> bool {
        let node = Node::find(self.tasks.nest.root(), directory);
        matches!(node, Ok(Some(node)) if node.stat.st_mode & Mode::SVTX.bits() != 0)
    }
}
