//! Checks whether processes could be restored on this node.

use crate::FILES_PER_PROCESS;
use crate::destination::Destination;
use crate::payload::{self, Proposal};
use dunlin_cluster::relocation::destination::DestinationEvent;
use dunlin_process::image::Plan;
use dunlin_process::machine;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_sys::cpu::Feature;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::memory_available;
use std::io;

impl Destination {
    /// Checks whether these processes could be restored here, and returns what prevents it.
    pub fn examine_plans(&self, plans: &[Plan]) -> io::Result<Vec<Obstacle>> {
        let Some(first) = plans.first() else {
            return Ok(Vec::new());
        };
        let first = plans.iter().find(|it| it.mounts.is_some()).unwrap_or(first);
        let root = self.roots.open_anew(first.file_root).and_then(|mut root| {
            first
                .mounts
                .iter()
                .try_for_each(|table| root.build_sandbox(table, &first.image.traits.rights(), Vec::new(), None))
                .map(|()| root)
        });
        let root = match root {
            Ok(root) => root,
            Err(error) => return Ok(vec![self.without_files(first, &error)]),
        };
        let files = self.files.in_root(Some(&root));
        let mut obstacles = Vec::new();
        if !self.tasks.intake.admits_moves() {
            obstacles.push(obstacle(
                first.image.lineage.pid,
                "node",
                &self.tasks.config.name,
                "it is drained, and takes no programs in",
                format!("dunlin drain {} --undo", self.tasks.config.name),
            ));
        }
        let mut readable = Default::default();
        for plan in plans {
            plan.image
                .held_files()
                .for_each(|file| self.segments.fetch_directory(&file.path));
            obstacles.extend(dunlin_checkpoint::restore::examine(plan, &files, &mut readable));
            let pid = plan.image.lineage.pid;
            let Some(host) = self.tasks.nest.host_pid(pid)? else {
                continue;
            };
            if self.tasks.hidden.kind(pid).is_some() {
                obstacles.extend(dunlin_checkpoint::restore::examine_surrogate(plan, host));
                obstacles.extend(self.tasks.surrogates.examine_fitness(&plan.image.lineage, host)?);
            } else {
                obstacles.push(obstacle(
                    pid,
                    "kernel",
                    format_args!("PID {pid}"),
                    "it is in use on the destination",
                    "this should not be; please report it",
                ));
            }
        }
        Ok(obstacles)
    }

    /// The obstacle that this node cannot show the files of a process.
    pub(super) fn without_files(&self, plan: &Plan, error: &io::Error) -> Obstacle {
        if plan.mounts.is_some() {
            let why = format!("the destination cannot make them: {error}");
            return obstacle(plan.image.lineage.pid, "file", "its mounts", why, "choose another node");
        }
        let node = self.tasks.peers.name(plan.file_root.unwrap_or(self.here));
        obstacle(
            plan.image.lineage.pid,
            "file",
            format_args!("root of {node}"),
            format!("the destination cannot show them: {error}"),
            "see `dunlin doctor` there; `dunlin move --leave-files` gives the program the files of its destination",
        )
    }

    /// Checks a proposal before anything is sent of its processes.
    pub(super) fn check_proposal(&self, id: MoveId, proposal: &[u8]) -> DestinationEvent {
        let proposal: Proposal = match payload::decode(proposal) {
            Ok(proposal) => proposal,
            Err(why) => return DestinationEvent::Failed(why.to_string().into()),
        };
        match self.obstacles_of(id, &proposal) {
            none if none.is_empty() => DestinationEvent::Accepted(Vec::new()),
            obstacles => DestinationEvent::Refused(obstacles),
        }
    }

    pub(super) fn obstacles_of(&self, id: MoveId, proposal: &Proposal) -> Vec<Obstacle> {
        let root = proposal.pids.first().copied().unwrap_or(Pid(0));
        let mut obstacles = Vec::new();
        let deciders = [Some(id.source), self.tasks.home.table(|table| table.keeper(root))];
        for node in deciders
            .into_iter()
            .flatten()
            .filter(|node| *node != self.here && !self.tasks.introductions.is_known_by(*node))
        {
            let unknown = obstacle(
                root,
                "node",
                &self.tasks.config.name,
                format!(
                    "it has just started, and {} does not know it yet",
                    self.tasks.peers.name(node)
                ),
                "try again in a moment",
            );
            obstacles.push(passing(unknown));
        }
        if dunlin_sys::critical::is_ending() {
            let (why, hint) = ("its daemon is ending", "try again in a moment");
            obstacles.push(passing(obstacle(root, "node", &self.tasks.config.name, why, hint)));
        }
        if self.tasks.peers.is_dead(id.source) {
            let returned = obstacle(
                root,
                "node",
                &self.tasks.config.name,
                format!(
                    "it does not know yet that {} has returned",
                    self.tasks.peers.name(id.source)
                ),
                "try again in a moment",
            );
            obstacles.push(passing(returned));
        }
        for pid in &proposal.pids {
            // This PID may belong to a copy whose move away is not decided, to a blank of another move, or to a process
            // whose arrival its home does not know yet.
            if let Some(other) = lock(&self.tasks.busy).get(pid).filter(|by| **by != id) {
                obstacles.push(obstacle(
                    *pid,
                    "kernel",
                    format_args!("PID {pid}"),
                    format!("the destination still has a move of it under way ({other})"),
                    "try again when that move has ended",
                ));
            }
        }
        if proposal.pids.len() > dunlin_sys::open_files::left() / FILES_PER_PROCESS {
            obstacles.push(obstacle(
                root,
                "kernel",
                format_args!("{} processes", proposal.pids.len()),
                "they need more open files than the destination's daemon may have",
                "raise the limit of that daemon (LimitNOFILE= in dunlin.service)",
            ));
        }
        // The source has compared them too, but with an earlier answer of this node.
        let is_missing = |name: &&String| Feature::named(name).is_some() && !machine::features().contains(name);
        let missing: Vec<&String> = proposal.cpu_features.iter().filter(is_missing).collect();
        if !missing.is_empty() {
            let words: Vec<&str> = missing.iter().map(|f| f.as_str()).collect();
            obstacles.push(obstacle(
                root,
                "cpu",
                words.join(" "),
                "the destination's CPU lacks features that the program may use",
                "move it to a node whose CPU has them",
            ));
        }
        let available = memory_available();
        if available.is_some_and(|bytes| bytes < proposal.resident_bytes) {
            obstacles.push(obstacle(
                root,
                "memory",
                format_args!("{} MiB", proposal.resident_bytes >> 20),
                "the destination has not so much memory left",
                "free memory there, or choose another node",
            ));
        }
        obstacles
    }
}
