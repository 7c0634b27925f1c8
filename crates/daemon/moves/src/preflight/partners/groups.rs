//! Applies [`dunlin_cluster::groups`] to this node: for one move, and for all groups of a drain.

use super::facts::NodeFacts;
use super::{Member, Partners};
use crate::asker::Asker;
use dunlin_cluster::groups::{Facts, Reach, group};
use dunlin_nest::tasks::has_ended;
use dunlin_process::memory::working_set::{private_bytes, shared_bytes};
use dunlin_proto::ids::Pid;
use dunlin_proto::register::Instance;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::stall::unless_stalled;
use std::collections::BTreeSet;
use std::io;

/// Processes that a drain moves as one.
#[derive(Debug, Clone)]
pub struct Group {
    /// With their PIDs on the machine, parents first. A drain's move of the first one's tree covers them all.
    pub members: Vec<Member>,
    /// Those that are the first processes of their runs.
    pub runs: Vec<Pid>,
    /// The starts of services among those runs.
    pub services: Vec<Instance>,
    /// The name of the first one's run.
    pub name: Option<String>,
    /// The first processes of the runs whose callers wait on this node.
    pub in_foreground: Vec<Pid>,
    /// Whether its processes see different mounts. A move takes one file root and one sandbox at most.
    pub has_several_roots: bool,
}

impl Group {
    /// The process that stands for the group.
    pub fn root(&self) -> Pid {
        self.members[0].0
    }

    /// The memory of its processes. Pages that they share since a fork count for each.
    pub fn memory_bytes(&self) -> u64 {
        let processes = Vec::from_iter(self.members.iter().map(|it| ProcDir::process(it.1)));
        let private = private_bytes(&processes);
        private.saturating_add(unless_stalled(self.members[0].1, move || shared_bytes(&processes)).unwrap_or(0))
    }
}

impl Partners {
    /// The groups of all programs on this node.
    pub fn groups(&self) -> io::Result<Vec<Group>> {
        let mut facts = NodeFacts::new(self);
        let mut all = Vec::from_iter(facts.runs().keys().copied());
        all.sort_by_cached_key(|it| !self.catalog.is_bound(it.0));
        let (mut groups, mut covered) = (Vec::new(), BTreeSet::new());
        for process in all {
            let Some(head) = (!covered.contains(&process)).then(|| self.head_of(process)) else {
                continue;
            };
            if !covered.contains(&head) {
                let members = group(&mut facts, head, Reach::Application)?;
                covered.extend(members.iter().copied());
                groups.push(self.describe(members));
            }
        }
        Ok(groups)
    }

    /// Each program on this node, with the first process of the run from which it stems.
    pub fn runs(&self) -> Vec<(Pid, Pid)> {
        let facts = NodeFacts::new(self);
        facts.runs().iter().map(|(member, run)| (member.0, *run)).collect()
    }

    /// The programs on this node whose runs are known to have no caller.
    pub fn detached(&self) -> BTreeSet<Pid> {
        let rows = self.catalog.rows().into_iter().filter(|row| row.is_detached);
        let first_ones = BTreeSet::from_iter(rows.map(|row| row.pid));
        let all = self.runs().into_iter().filter(|(_, first)| first_ones.contains(first));
        all.map(|(pid, _)| pid).collect()
    }

    fn describe(&self, members: Vec<Member>) -> Group {
        let runs = Vec::from_iter(members.iter().filter_map(|it| self.catalog.bound(it.0)));
        let in_foreground = runs.iter().filter(|it| !it.is_detached && it.run.origin == self.here);
        Group {
            runs: runs.iter().map(|it| it.pid).collect(),
            services: runs.iter().filter_map(|it| it.instance).collect(),
            name: self.catalog.bound(members[0].0).and_then(|it| it.labels.name),
            in_foreground: in_foreground.map(|it| it.pid).collect(),
            has_several_roots: NodeFacts::new(self).mounts(&members).len() > 1,
            members,
        }
    }

    /// The tree of a process, with all that this asker takes along.
    pub(crate) fn tree_of(&self, process: Member, asker: Asker) -> io::Result<Vec<Member>> {
        let mut facts = NodeFacts::new(self);
        facts.is_whole_run = self.catalog.is_bound(process.0);
        let reach = match asker {
            Asker::Balancer => Reach::Tree,
            Asker::User { .. }
            | Asker::Sleep {
                takes_partners: false, ..
            }
            | Asker::Checkpoint => Reach::Program,
            Asker::Drain { .. }
            | Asker::Sleep {
                takes_partners: true, ..
            } => Reach::Application,
        };
        group(&mut facts, process, reach)
    }

    /// If a process or its `tree` has a hard tie, returns the process whose tree moves in its place, and what is shared.
    pub fn hard_tie(&self, pid: Pid, tree: bool) -> Option<(Pid, &'static str)> {
        let (mut facts, reach) = (NodeFacts::new(self), if tree { Reach::Tree } else { Reach::Process });
        let members = group(&mut facts, self.find(pid)?, reach).ok()?;
        Some((members[0].0, facts.shared?))
    }

    /// The processes here of the run that began with this one, if the run has a name.
    pub(crate) fn of_named_run(&self, run: Pid) -> Vec<Pid> {
        if self.catalog.bound(run).is_none_or(|it| it.labels.name.is_none()) {
            return Vec::new();
        }
        let facts = NodeFacts::new(self);
        let own = facts
            .runs()
            .iter()
            .filter(|(member, its)| **its == run && !has_ended(member.1));
        own.map(|(member, _)| member.0).collect()
    }
}
