//! Finds the files that follow the processes of one move, and the obstacles among them. It changes nothing.

use super::claims::{Sorter, claims_of};
use super::comparison::{CompareError, Comparison, Progress};
use super::conflicts::{has_writer, shows_writer};
use super::disk::Node;
use super::findings::Findings;
use super::messages::MAX_NAMES;
use super::parcel::{Parcel, Records, held_paths, run_of};
use super::places::{as_volume, is_open_to_others};
use dunlin_checkpoint::capture::Source;
use dunlin_nest::tasks::descendants_of;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::holders;
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;

impl Parcel {
    /// The files of processes that run, compared with those of the node `to`. A tree may have new children, which its freeze
    /// deals with.
    pub(super) fn examine(
        &self,
        sources: &[&Source],
        to: Option<Slot>,
        progress: Option<&dyn Progress>,
    ) -> Result<Findings, CompareError> {
        self.own.roots.pass_traces()?;
        let mut found = self.find(sources, &self.records(false)?, !self.is_tree)?;
        self.check_sharers(&mut found)?;
        if let Some(to) = to {
            Comparison::make(self, &mut found, to, progress)?;
        }
        self.keep_limits(&mut found);
        self.check_writers(&mut found, sources);
        Ok(found)
    }

    /// What the records and the processes tell. With `is_all`, a process of their runs that is not among these stays here.
    pub(super) fn find(&self, sources: &[&Source], records: &Records, is_all: bool) -> io::Result<Findings> {
        let mut found = Findings::default();
        let moving = BTreeSet::from_iter(sources.iter().map(|source| source.pid));
        let stays = |pid: Pid| !moving.contains(&pid) && self.own.is_user_here(pid);
        for (&run, record) in records {
            let mut held = Vec::new();
            for source in sources.iter().filter(|source| run_of(&source.plan.image) == run) {
                let is_inside = !self.outside.contains(&source.pid);
                let paths = held_paths(&source.plan.image).into_iter();
                held.extend(paths.map(|(path, is_writable)| (path, is_writable && is_inside)));
            }
            let claims = claims_of(record, &held, stays);
            if claims.is_empty() {
                continue;
            }
            let mate = record.members.iter().copied().find(|pid| is_all && stays(*pid));
            found.mates.extend(mate.map(|mate| (run, mate)));
            found.forgettings += record.forgettings;
            let sort = || Sorter::sort(self, &mut found, run, &claims);
            self.runs[&run].rights.lend(sort)?;
        }
        Ok(found)
    }

    /// A directory that is open to others is common if another run uses it too. Any other is an obstacle, unless that run comes along.
    fn check_sharers(&self, found: &mut Findings) -> io::Result<()> {
        for (&first, run) in &self.runs {
            let trees = found.trees.iter().filter(|(_, tree)| tree.run == first);
            let trees = BTreeSet::from_iter(trees.map(|(path, _)| path.as_path()));
            for sharer in self.own.sharers(first, &trees, &run.places)? {
                let tree = sharer.tree.as_path();
                let mut members = sharer.members.iter().filter(|_| !self.runs.contains_key(&sharer.run));
                let staying = members.find(|pid| self.own.is_user_here(**pid));
                if is_open_to_others(tree) {
                    found.pass_over_only(tree);
                } else if let Some(pid) =
                    staying.filter(|_| run.places.is_carried(tree) && !found.refused.contains(tree))
                {
                    let why = format!("the run of process {pid} has changed something in it too, and stays");
                    found.pass_over(tree);
                    self.refuse_in(found, first, (tree, as_volume(tree)), &why);
                }
            }
        }
        Ok(())
    }

    fn check_writers(&self, found: &mut Findings, sources: &[&Source]) {
        let mut hosts = Vec::from_iter(sources.iter().map(|source| source.host));
        let regular = found.entries.values().filter(|finding| finding.is_file());
        let regular = Vec::from_iter(regular.take(MAX_NAMES).map(|finding| finding.entry.clone()));
        if self.is_tree && !regular.is_empty() {
            let roots = sources
                .iter()
                .filter(|source| sources.iter().all(|above| above.pid != source.plan.image.lineage.ppid));
            hosts.extend(roots.flat_map(|root| descendants_of(root.host)).map(|(_, host)| host));
        }
        // Where the kernel does not count, as on overlayfs, each file would cost a search of /proc. One for all comes first.
        let files = found.entries.values().filter(|finding| finding.is_file());
        let files = BTreeSet::from_iter(files.map(|finding| (finding.id.0, finding.id.1)));
        let is_any_shown = LazyCell::new(|| shows_writer(files, &hosts));
        let is_worth_asking = |node: &Node| holders::is_mapped(node.fd.as_fd()).is_some() || *is_any_shown;
        for entry in regular {
            if self
                .open(&entry)
                .is_ok_and(|node| is_worth_asking(&node) && has_writer(&node, &hosts))
            {
                let why = "a process that stays has it open for writing, too";
                self.leave_out(found, entry.run, entry.path(), why);
            }
        }
    }
}
