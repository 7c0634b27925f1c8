//! Sends the programs of a closed node to the others, in [groups](Group), and tells why some stay.

mod circles;
mod sender;

use super::{Drain, Progress};
use crate::balance::MoveTerms;
use dunlin_moves::{Asker, Group};
use dunlin_peers::failure::nest_failure;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_proto::control::{Failure, Obstacle};
use dunlin_proto::ids::{Modulus, Pid};
use dunlin_sys::mutex::lock;
use dunlin_tasks::processes::programs;
use sender::Sender;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// How often the groups are found and tried. Programs may start others meanwhile, and obstacles may pass.
const ROUNDS: usize = 4;
/// The kind of the obstacle that a run stays only because of another.
const TIED: &str = "sharing";

/// Why processes have stayed so far. Those of a group share one list.
pub(super) type Stuck = Mutex<BTreeMap<Pid, Arc<[Obstacle]>>>;

/// How far a node is emptied.
#[derive(Clone, Copy, Default)]
pub(super) struct Scope {
    /// How each program is moved.
    pub terms: MoveTerms,
    /// Whether a program leaves without the files that cannot follow it.
    pub leaves_files: bool,
    /// No move begins after this.
    pub deadline: Option<Instant>,
    /// Whether all that stays is ended afterwards.
    pub is_shutdown: bool,
}

impl Scope {
    pub(super) fn asker(self) -> Asker {
        Asker::Drain {
            leaves_files: self.leaves_files,
        }
    }

    pub(super) fn is_late(self) -> bool {
        self.deadline.is_some_and(|at| at < Instant::now())
    }
}

impl Drain {
    /// Sends everybody away from this node, which is closed. Returns the obstacles of those that stay; they run on. If nobody
    /// stays, it returns when the memory of all programs has left, too.
    pub(super) fn move_programs(
        &self,
        scope: Scope,
        stuck: &Stuck,
        tell: &mut dyn FnMut(Progress),
    ) -> Result<Vec<Obstacle>, Failure> {
        lock(stuck).clear();
        let mut sender = Sender::new(self, scope, stuck)?;
        for _ in 0..ROUNDS {
            if !sender.round(tell)? || self.is_over(scope) {
                break;
            }
        }
        match self.staying(stuck, scope.is_late())? {
            staying if staying.is_empty() => self.hand_over_memory(scope.is_shutdown),
            staying => Ok(staying),
        }
    }

    /// The processes of this node that are no surrogates.
    pub fn programs_here(&self) -> Result<Vec<Pid>, Failure> {
        programs(&self.tasks.proc, &self.tasks.hidden).map_err(nest_failure)
    }

    /// The obstacles of the programs that are still here.
    pub(super) fn staying(&self, stuck: &Stuck, is_late: bool) -> Result<Vec<Obstacle>, Failure> {
        let (here, stuck, mut told) = (self.programs_here()?, lock(stuck), BTreeSet::new());
        let (mut all, mut lists) = (Vec::new(), BTreeSet::new());
        for pid in here {
            // A child that is younger than the last attempt stays for the reasons of its parent.
            match self.balance.lineage(pid).find_map(|it| stuck.get(&it)) {
                Some(obstacles) if lists.insert(obstacles.as_ptr()) => all.extend(obstacles.iter().cloned()),
                Some(_) => {}
                None => all.push(untried(pid, is_late)),
            }
        }
        all.retain(|it| told.insert((it.pid, it.to_string())));
        Ok(all)
    }

    /// The groups of this node, whose users' wishes are known afterwards.
    pub(super) fn groups(&self) -> Result<Vec<Group>, Failure> {
        // The user may have followed the hints of the last attempt.
        self.balance.forget_refusals();
        self.balance.note_wishes(&self.programs_here()?).map_err(nest_failure)?;
        self.moves.preflight.partners.groups().map_err(nest_failure)
    }

    /// Why a group is to stay, although it might be able to move.
    pub(super) fn kept(&self, group: &Group, scope: Scope) -> Vec<Obstacle> {
        let mut all = group.members.iter();
        Vec::from_iter(all.find_map(|(pid, _)| self.keeps(*pid, scope)))
    }

    /// The same for one process.
    fn keeps(&self, pid: Pid, scope: Scope) -> Option<Obstacle> {
        self.balance
            .wish_of(pid)
            .or_else(|| scope.is_shutdown.then(|| self.tied_to_objects(pid))?)
    }

    /// Adds an obstacle for each of these runs that stays only because of another.
    pub(super) fn with_tied(&self, runs: &[Pid], mut obstacles: Vec<Obstacle>) -> Vec<Obstacle> {
        let named = BTreeSet::from_iter(obstacles.iter().flat_map(|it| self.balance.lineage(it.pid)));
        if let Some(first) = obstacles.first().filter(|_| runs.len() > 1).cloned() {
            let why = "it cannot leave without that process, which stays";
            let tied = |run: &Pid| obstacle(*run, TIED, format!("process {}", first.pid), why, &*first.hint);
            obstacles.extend(runs.iter().filter(|it| !named.contains(it)).map(tied).map(passing));
        }
        obstacles
    }

    /// Whether a refused group may only be too much for one move, because each of its processes could leave alone.
    pub(super) fn can_go_in_parts(&self, group: &Group, scope: Scope) -> bool {
        let preflight = &self.moves.preflight;
        let is_enclosed = |pid| self.balance.lineage(pid).skip(1).any(|it| preflight.needs_tree(it));
        let can_go = |pid| {
            self.balance
                .examine(pid, false, None, scope.asker())
                .is_ok_and(|all| all.is_empty())
        };
        (group.has_several_roots || preflight.has_room_for(&group.members).is_err())
            && group.members.iter().all(|(pid, _)| is_enclosed(*pid) || can_go(*pid))
    }

    /// Whether a drain has found no other obstacle than that no node takes some programs which were started here.
    pub fn lacks_only_destinations(&self, obstacles: &[Obstacle]) -> bool {
        let is_own = |pid: Pid| {
            let home = Modulus(self.tasks.config.modulus).home(pid);
            home == Some(self.tasks.peers.own()) && self.balance.is_here(pid).unwrap_or(false)
        };
        // The runs of a group stay for the obstacle of one.
        let is_lasting = |found: &Obstacle| !found.is_passing || found.kind == TIED;
        let can_move = |found: &Obstacle| !self.is_refused_here((found.pid, true), Scope::default(), obstacles);
        obstacles
            .iter()
            .all(|found| is_own(found.pid) && is_lasting(found) && can_move(found))
    }

    /// Whether one of these obstacles is of this node, so that no other destination would help.
    pub(super) fn is_refused_here(&self, (pid, tree): (Pid, bool), scope: Scope, found: &[Obstacle]) -> bool {
        let is_same = |one: &Obstacle| {
            let mut all = found.iter();
            all.any(|it| (it.pid, &it.kind, &it.object) == (one.pid, &one.kind, &one.object))
        };
        let own = self.balance.examine(pid, tree, None, scope.asker());
        own.is_ok_and(|all| all.iter().any(is_same))
    }
}

/// The obstacle of a process that no round has tried to move to the end.
fn untried(pid: Pid, is_late: bool) -> Obstacle {
    let why = match is_late {
        true => "the time for the drain is over",
        false => "it was started while the node was drained",
    };
    passing(obstacle(pid, "process", pid.to_string(), why, "drain the node again"))
}
