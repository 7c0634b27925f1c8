//! Finds the trees that a drain tries whole, before any of their processes alone.
//!
//! A child that left first would use its parent's volume over the link during the whole copy, or lose the memory that it
//! shares since its fork, or the files of its run. Most such children cannot leave alone at all, which takes several examinations to find out.

use super::Drain;
use dunlin_process::memory::forked;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::stall::{Subject, Task};
use std::collections::BTreeSet;
use std::time::Duration;

const WEIGH: Task = Task::per_call("family", Duration::from_secs(2));

impl Drain {
    /// The roots of such trees among these processes.
    pub(super) fn families(&self, all: &[Pid]) -> Vec<Pid> {
        let roots = BTreeSet::from_iter(all.iter().filter_map(|pid| self.balance.lineage(*pid).skip(1).last()));
        let has_volumes = |root| !self.moves.preflight.volumes.following(root).is_empty();
        let has_files = |root| {
            let found = self.moves.preflight.find(root);
            found.is_ok_and(|(_, host)| !self.moves.own_files.tied_to(host).is_empty())
        };
        let is_family = |root: &Pid| has_volumes(*root) || has_files(*root) || self.shares_pages(*root);
        roots.into_iter().filter(is_family).collect()
    }

    fn shares_pages(&self, root: Pid) -> bool {
        let members = self
            .moves
            .preflight
            .process_set(root, true, self.balance.asker())
            .unwrap_or_default();
        let Some(&(_, first)) = members.first() else {
            return false;
        };
        let weigh = move || forked::saved_bytes(&Vec::from_iter(members.iter().map(|it| ProcDir::process(it.1))));
        WEIGH.run(Subject::Process(first), weigh).is_ok_and(|it| it.is_some())
    }
}
