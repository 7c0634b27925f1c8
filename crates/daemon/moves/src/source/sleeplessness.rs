//! Which processes sleep together, and what keeps them from it although they could move: each tie to something that would not wait.

use crate::asker::Asker;
use crate::outcome::MoveOutcome;
use crate::source::Mover;
use dunlin_nest::tasks::has_ended;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::image::Plan;
use dunlin_process::obstacle::obstacle;
use dunlin_process::space::MappingKind;
use dunlin_proto::control::{Obstacle, RunRow};
use dunlin_proto::ids::{Modulus, Pid};
use dunlin_runs::catalog::Catalog;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// The register has an entry for each.
const MAX_FOREIGN_IDS: usize = 1024;
const STOP_IT: &str = "move it to another node, or stop it";
const SLEEPS_ONLY: &str = "such a program can only sleep, by `dunlin hibernate`";
pub(super) const NAME_BOTH: &str = "name both programs, or use --all";

/// The runs that may fall asleep with the one that is asked for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Bedfellows {
    /// Any run, because the machine is about to reboot. They wake by themselves after that.
    All,
    /// Those with these first processes, if they are of this user. Root, who is `None`, may name all.
    Named(BTreeSet<Pid>, Option<u32>),
}

impl Bedfellows {
    /// Who has asked, if that is not root.
    pub(crate) fn user(&self) -> Option<u32> {
        match self {
            Bedfellows::All => None,
            Bedfellows::Named(_, user) => *user,
        }
    }
}

impl Mover {
    /// The processes that sleep with this one. A program that has not been named never does: its clients would wait in vain.
    pub(super) fn sleeping_set(
        &self,
        catalog: &Catalog,
        pid: Pid,
        fellows: &Bedfellows,
    ) -> Result<(Asker, Vec<(Pid, i32)>), MoveOutcome> {
        let stranger = |members: &[(Pid, i32)]| {
            // An earlier list would lack a member that has just woken or arrived.
            let run_of = BTreeMap::from_iter(self.preflight.partners.runs());
            let is_first = |run: &Pid| members.iter().any(|(member, _)| member == run);
            let is_named = |run: &Pid| match fellows {
                Bedfellows::All => *run == pid || catalog.bound(*run).is_some_and(|row| row.run.origin == self.here),
                Bedfellows::Named(named, _) => *run == pid || named.contains(run),
            };
            members.iter().find_map(|(member, host)| match run_of.get(member) {
                Some(run) => (!is_first(run) || !is_named(run)).then_some(*run),
                // A process that is still waking or arriving has no run yet, so nobody has named it.
                None => (!has_ended(*host)).then_some(*member),
            })
        };
        let mut obstacles = Vec::new();
        for takes_partners in [true, false] {
            let user = fellows.user();
            let asker = Asker::Sleep { takes_partners, user };
            let members = self.preflight.process_set(pid, true, asker)?;
            let Some(run) = stranger(&members) else {
                asker.permit(&members).map_err(MoveOutcome::Refused)?;
                return Ok((asker, members));
            };
            let why = "its processes cannot be parted from those of this program";
            obstacles = vec![obstacle(pid, "run", run, why, NAME_BOTH)];
        }
        Err(MoveOutcome::Refused(obstacles))
    }

    /// The processes of the run with this first process, unless they are tied to those of another.
    pub(crate) fn lone_set(&self, first: Pid) -> Result<Vec<(Pid, i32)>, MoveOutcome> {
        let members = self.preflight.process_set(first, true, Asker::Checkpoint)?;
        let runs = self.preflight.partners.runs();
        let is_stranger = |(pid, run): &&(Pid, Pid)| *run != first && members.iter().any(|(member, _)| member == pid);
        let sharers = self.preflight.volumes.tied_to(&members).0;
        let other = runs.iter().find(is_stranger).map(|(_, run)| *run);
        let Some(other) = other.or(sharers.into_iter().find(|run| *run != first)) else {
            return Ok(members);
        };
        let why = "it shares a pipe, memory or a volume with this program, and would not be rolled back with it";
        Err(MoveOutcome::Refused(vec![obstacle(
            first,
            "run",
            other,
            why,
            "stop that run",
        )]))
    }

    /// The obstacles that need no examination. `rows` are those of the members' runs.
    pub(crate) fn sleepless_runs(&self, members: &[(Pid, i32)], rows: &[RunRow], runs_on: bool) -> Vec<Obstacle> {
        let (volumes, mut all) = (&self.preflight.volumes, Vec::new());
        for row in rows {
            let because = |why, hint| obstacle(row.pid, "run", row.pid, why, hint);
            if !row.is_detached {
                all.push(because("its caller waits for it", "start it with `dunlin run -d`"));
            }
            if !row.volumes.iter().all(|id| volumes.is_plain(*id)) {
                all.push(because("one of its volumes is on another node", STOP_IT));
            }
        }
        let has_container = rows.iter().any(|row| volumes.container_of(row.pid).is_some());
        // A child that is ending has no mounts any more.
        let of_files = members
            .iter()
            .filter(|(_, host)| !has_ended(*host))
            .find_map(|(pid, _)| {
                let is_own = self.files.are_own(*pid);
                let (why, hint) = match self.files.lender(*pid) {
                    Some(node) => (format!("it has the files of {node}"), format!("move it back to {node}")),
                    None if has_container && (is_own || rows.len() > 1) => {
                        ("a container is saved alone".into(), STOP_IT.into())
                    }
                    None if runs_on && !is_own && !has_container => {
                        ("it has mounts of its own".into(), SLEEPS_ONLY.into())
                    }
                    None => return None,
                };
                Some(obstacle(*pid, "file", "/", why, hint))
            });
        all.extend(of_files);
        all
    }

    /// The obstacles of frozen processes. `ids` are the numbers of each one that must be kept free.
    pub(super) fn sleepless_processes(
        &self,
        plans: &[&Plan],
        ids: &[Vec<Pid>],
        runs_on: bool,
    ) -> io::Result<Vec<Obstacle>> {
        let members = BTreeSet::from_iter(plans.iter().map(|plan| plan.image.lineage.pid));
        let is_outside = |pid: &Pid| pid.0 > 1 && !members.contains(pid);
        let is_foreign = |id: &&Pid| Modulus(self.tasks.config.modulus).home(**id) != Some(self.here);
        let mut all = Vec::new();
        let foreign = BTreeSet::from_iter(ids.iter().flatten().filter(is_foreign));
        if let Some(id) = foreign.iter().nth(MAX_FOREIGN_IDS) {
            let why = format!("other nodes keep at most {MAX_FOREIGN_IDS} of its PIDs free");
            all.push(obstacle(
                plans[0].image.lineage.pid,
                "kernel",
                format_args!("PID {id}"),
                why,
                STOP_IT,
            ));
        }
        for plan in plans {
            let (image, lineage) = (&plan.image, &plan.image.lineage);
            let pid = lineage.pid;
            let mut add = |kind, object: String, why| all.push(obstacle(pid, kind, object, why, STOP_IT));
            let relatives = lineage.relatives.iter().filter(|it| !it.ended).map(|it| it.pid);
            let children = lineage.children.iter().filter(|it| it.ended.is_none()).map(|it| it.pid);
            let is_no_child = |watched: &Pid| lineage.children.iter().all(|it| it.pid != *watched);
            let watched = image.files.processes().filter(is_no_child);
            if let Some(other) = relatives.chain(children).chain(watched).find(is_outside) {
                add("family", format!("process {other}"), "that relative would not be saved");
            }
            if runs_on && lineage.terminal.is_some() {
                add(
                    "terminal",
                    format!("of process {pid}"),
                    "the terminal of a run is not rolled back",
                );
            }
            if runs_on && let Some(objects) = self.tasks.nest.shared_objects(pid)? {
                add("ipc", objects, "that is not rolled back");
            }
            if self.ipc.uses_other_nodes(pid) {
                add("ipc", "a System V object".into(), "another node has it");
            }
            let why = "it belongs to the cluster, or to a process that would not be saved";
            if let Some(mapping) = image
                .space
                .mappings
                .iter()
                .find(|it| matches!(it.kind, MappingKind::Segment { .. }))
            {
                add("memory", format!("at {:#x}", mapping.start), why);
            }
            if let Some(file) = image.held_files().find(|file| file.served.is_some()) {
                let path = file.as_path().display().to_string();
                add("file", path, "it is a file of another node, or of another container");
            }
            for descriptor in &image.files.table {
                use DescriptionKind::{Queue, Relayed, Segment, Served};
                let is_foreign = image.files.at(descriptor.number).is_some_and(|it| match &it.kind {
                    Served(_) | Relayed(_) | Segment(_) => true,
                    Queue(open) => runs_on || open.queue.origin != self.here,
                    _ => false,
                });
                if is_foreign {
                    add("descriptor", format!("fd {}", descriptor.number), why);
                }
            }
        }
        Ok(all)
    }
}
