//! Sends the programs of a closed node to the others, one [group](Group) at a time.

use super::destinations::{Survey, no_node};
use super::{Drain, Leaver, Progress};
use crate::balance::{MoveTerms, first_of};
use dunlin_moves::{Asker, Group};
use dunlin_peers::failure::nest_failure;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_proto::control::{Failure, MoveReport, Obstacle};
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_tasks::processes::programs;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How often the groups are found and tried. Programs may start others meanwhile, and obstacles may pass.
const ROUNDS: usize = 4;

/// After so long without news, the next refusal is told at once. The last ones are told at the end anyway.
const SILENT_FOR: Duration = Duration::from_secs(3);

/// How often the copy of a volume is told of.
const TELL_EVERY: Duration = Duration::from_secs(1);

/// A process that needs more changes the loads: memory in bytes, and the part of its age for which it has run, as a divisor.
const LIGHT: (u64, u32) = (16 << 20, 50);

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

/// What the moves of one drain know of each other.
struct Sender<'a> {
    drain: &'a Drain,
    scope: Scope,
    stuck: &'a Stuck,
    survey: Option<Survey>,
    /// A program that others may call on its own node. All go to the node of the first move then, the `meeting`.
    server: Option<Pid>,
    meeting: Option<String>,
    remaining: u32,
    told_at: Instant,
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
        let mut sender = Sender {
            drain: self,
            scope,
            stuck,
            survey: None,
            server: self.moves.preflight.partners.local_server().map_err(nest_failure)?,
            meeting: None,
            remaining: 0,
            told_at: Instant::now(),
        };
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

    pub(super) fn programs_here(&self) -> Result<Vec<Pid>, Failure> {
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
            let tied = |run: &Pid| obstacle(*run, "sharing", format!("process {}", first.pid), why, &*first.hint);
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

    /// Whether one of these obstacles is of this node, so that no other destination would help.
    pub(super) fn is_refused_here(&self, (pid, tree): (Pid, bool), scope: Scope, found: &[Obstacle]) -> bool {
        let is_same = |one: &Obstacle| {
            let mut all = found.iter();
            all.any(|it| (it.pid, &it.kind, &it.object) == (one.pid, &one.kind, &one.object))
        };
        let own = self.balance.examine(pid, tree, None, scope.asker());
        own.is_ok_and(|all| all.iter().any(is_same))
    }

    /// Passes on the notes of `send`, and tells meanwhile how far the volumes of these processes have gone ahead.
    fn tell_of_copies(
        &self,
        members: &[Pid],
        send: impl FnOnce(&mut dyn FnMut(String)) -> Result<Vec<MoveReport>, Vec<Obstacle>> + Send,
        tell: &mut dyn FnMut(Progress),
    ) -> Result<Vec<MoveReport>, Vec<Obstacle>> {
        let (volumes, mut note) = (&self.moves.preflight.volumes, |note| tell(Progress::Note(note)));
        let following = BTreeSet::from_iter(members.iter().flat_map(|it| volumes.following(*it)));
        if following.is_empty() {
            return send(&mut note);
        }
        std::thread::scope(|scope| {
            let (sender, notes) = channel();
            let sending =
                std::thread::Builder::new().spawn_scoped(scope, move || send(&mut |it| drop(sender.send(it))));
            let sending =
                sending.map_err(|why| vec![obstacle(members[0], "move", "a thread", why.to_string(), "try again")])?;
            loop {
                match notes.recv_timeout(TELL_EVERY) {
                    Ok(text) => note(text),
                    Err(RecvTimeoutError::Timeout) => following
                        .iter()
                        .filter_map(|it| volumes.progress_of(*it))
                        .for_each(&mut note),
                    Err(RecvTimeoutError::Disconnected) => break,
                }
            }
            sending.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn is_light(&self, pid: Pid) -> bool {
        let life = self.tasks.proc.life(pid).ok().flatten();
        life.is_some_and(|life| life.memory_bytes < LIGHT.0 && life.used * LIGHT.1 <= life.age)
    }
}

impl Sender<'_> {
    /// Tries each group once. Returns whether another round could move more.
    fn round(&mut self, tell: &mut dyn FnMut(Progress)) -> Result<bool, Failure> {
        let (drain, scope, mut pieces) = (self.drain, self.scope, Vec::new());
        let groups = drain.groups()?;
        self.remaining = drain.programs_here()?.len() as u32;
        for group in groups.iter().take_while(|_| !drain.is_over(scope)) {
            let members = Vec::from_iter(group.members.iter().map(|it| it.0));
            if !drain.balance.is_here(group.root()).map_err(nest_failure)? {
                continue;
            }
            let kept = drain.kept(group, scope);
            let is_kept = !kept.is_empty();
            let has_left = !self.is_settled(&members, |_| true) && self.attempt(&members, Some(group), kept, tell);
            if !has_left && members.len() > 1 && !is_kept && drain.can_go_in_parts(group, scope) {
                pieces.extend(members);
            }
        }
        // Children go first, because a parent that has left could not take them along any more.
        pieces.sort_by_cached_key(|pid| Reverse(drain.balance.depth(*pid)));
        for pid in pieces.into_iter().take_while(|_| !drain.is_over(scope)) {
            if drain.balance.is_here(pid).map_err(nest_failure)? && !self.is_settled(&[pid], |it| it == pid) {
                let kept = drain.keeps(pid, scope);
                self.attempt(&[pid], None, Vec::from_iter(kept), tell);
            }
        }
        let is_open = |pid: &Pid| !self.is_settled(&Vec::from_iter(drain.balance.lineage(*pid)), |_| true);
        Ok(drain.programs_here()?.iter().any(is_open))
    }

    /// Whether one of these processes has met an obstacle that does not pass by itself. The process that has that obstacle
    /// must count, and must not have ended.
    fn is_settled(&self, members: &[Pid], counts: impl Fn(Pid) -> bool) -> bool {
        let (stuck, is_here) = (lock(self.stuck), |pid| self.drain.balance.is_here(pid).unwrap_or(true));
        let mut obstacles = members.iter().filter_map(|pid| stuck.get(pid)).flat_map(|it| it.iter());
        obstacles.any(|it| !it.is_passing && counts(it.pid) && is_here(it.pid))
    }

    /// Moves the first of these processes, alone or with its group, unless it is `kept`. Returns whether it has left.
    fn attempt(
        &mut self,
        members: &[Pid],
        group: Option<&Group>,
        kept: Vec<Obstacle>,
        tell: &mut dyn FnMut(Progress),
    ) -> bool {
        let (drain, pid) = (self.drain, members[0]);
        let is_light = members.len() == 1 && drain.is_light(pid);
        self.survey.take_if(|it| !is_light || it.is_old());
        let send = |note: &mut dyn FnMut(String)| self.send_somewhere(pid, group.is_some(), note);
        let sent = match kept.is_empty() {
            true => drain.tell_of_copies(members, send, tell),
            false => Err(kept),
        };
        self.survey.take_if(|_| !is_light || sent.is_err());
        let reports = match sent {
            Ok(reports) => reports,
            Err(obstacles) => {
                let obstacles = drain.with_tied(group.map_or(&[], |it| &it.runs), obstacles);
                let (mut stuck, obstacles) = (lock(self.stuck), Arc::<[Obstacle]>::from(obstacles));
                stuck.extend(members.iter().map(|pid| (*pid, obstacles.clone())));
                return false;
            }
        };
        let (to, mode) = (reports[0].to.clone(), reports[0].mode);
        drain.note_new_files(group.map_or(&[], |it| &it.services), &to);
        self.remaining = match is_light && reports.len() == 1 && self.remaining > 1 {
            true => self.remaining - 1,
            false => drain.programs_here().map_or(0, |it| it.len() as u32),
        };
        if let Some(server) = self.server.filter(|_| self.remaining > 0 && self.meeting.is_none()) {
            self.meeting = Some(to.clone());
            tell(Progress::Note(format!(
                "all programs go to {to}, because {server} may have clients on its own node"
            )));
        }
        self.told_at = Instant::now();
        tell(Progress::Left(Leaver {
            pid,
            to,
            remaining: self.remaining,
            mode,
        }));
        true
    }

    /// Moves a process to the first node that takes it. Returns the reports, or the obstacles at the last node.
    fn send_somewhere(
        &mut self,
        pid: Pid,
        tree: bool,
        note: &mut dyn FnMut(String),
    ) -> Result<Vec<MoveReport>, Vec<Obstacle>> {
        let (drain, scope) = (self.drain, self.scope);
        let survey = self.survey.get_or_insert_with(|| drain.survey());
        let preferred = drain.preferred(pid, self.meeting.as_deref());
        let (mut obstacles, nodes) = (vec![no_node(pid)], survey.in_order(preferred.as_deref()));
        for (tried, to) in nodes.iter().enumerate() {
            if tried > 0
                && (drain.is_over(scope) || tried == 1 && drain.is_refused_here((pid, tree), scope, &obstacles))
            {
                break;
            }
            match drain.balance.move_process(pid, tree, to, scope.terms, scope.asker()) {
                Ok(reports) => return Ok(reports),
                Err(theirs) => obstacles = theirs,
            }
            let what = if tree { "the group of" } else { "process" };
            tracing::info!("{what} {pid} does not go to {to}: {}", first_of(&obstacles));
            if self.told_at.elapsed() > SILENT_FOR {
                self.told_at = Instant::now();
                note(format!("{pid} has not gone to {to}: {}", first_of(&obstacles)));
            }
        }
        Err(obstacles)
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
