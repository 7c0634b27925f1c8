//! Sends the programs of a closed node to the others.

use super::{Drain, Leaver, Progress};
use crate::balance::{MoveTerms, Unit, decisive, first_of};
use dunlin_peers::failure::nest_failure;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, MoveReport, Obstacle};
use dunlin_proto::ids::Pid;
use dunlin_proto::load::NodeRow;
use dunlin_tasks::processes::programs;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// How often the list of processes is gone through. Programs may start others meanwhile.
const ROUNDS: usize = 4;

/// After so long without news, the next refusal is told at once. The last ones are told at the end anyway.
const SILENT_FOR: Duration = Duration::from_secs(3);

/// How often the copy of a volume is told of.
const TELL_EVERY: Duration = Duration::from_secs(1);

/// The loads of the nodes are used for so many times as long as it took to get them, which grows with their processes.
const SURVEY_SHARE: u32 = 20;
const SURVEY_LASTS: Duration = Duration::from_secs(1);
/// A program that needs more changes the loads: memory in bytes, and the part of its age for which it has run, as a divisor.
const LIGHT: (u64, u32) = (16 << 20, 50);

/// The nodes that take programs in, the least loaded first.
struct Survey {
    rows: Vec<NodeRow>,
    good_until: Instant,
}

/// Why the trees of these processes did not go to these nodes. It counts until the round ends or something leaves.
type Stayed = BTreeMap<(Pid, String), Vec<Obstacle>>;

/// How far a node is emptied.
#[derive(Clone, Copy, Default)]
pub struct Scope<'a> {
    /// How each program is moved.
    pub terms: MoveTerms,
    /// No move begins after this.
    pub deadline: Option<Instant>,
    /// Tells why a process is to stay, although it could move.
    pub keeps: Option<Keeps<'a>>,
    /// The same for a process with its descendants.
    pub keeps_tree: Option<Keeps<'a>>,
}

type Keeps<'a> = &'a (dyn Fn(Pid) -> Option<Obstacle> + Sync);

impl Drain {
    /// Sends everybody away from this node, which is closed. Returns the obstacles of those that stay; they run on. If nobody
    /// stays, it returns when the memory of all programs has left, too.
    pub(super) fn move_programs(
        &self,
        scope: Scope<'_>,
        tell: &mut dyn FnMut(Progress),
    ) -> Result<Vec<Obstacle>, Failure> {
        // The user may have followed the hints of the last attempt.
        self.balance.forget_refusals();
        let here = || programs(&self.tasks.proc, &self.tasks.hidden).map_err(nest_failure);
        let mut stuck: BTreeMap<Pid, Vec<Obstacle>> = BTreeMap::new();
        let (mut left, is_late) = (Vec::new(), || scope.deadline.is_some_and(|at| at < Instant::now()));
        let mut told_at = Instant::now();
        let (server, mut meeting) = (
            self.moves.preflight.partners.local_server().map_err(nest_failure)?,
            None::<String>,
        );
        for round in 0..ROUNDS {
            self.balance.forget_passing();
            let mut found = here()?;
            self.balance.note_wishes(&found).map_err(nest_failure)?;
            let kept = BTreeMap::from_iter(found.iter().filter_map(|pid| Some((*pid, scope.keeps_tree?(*pid)?))));
            let in_kept_tree = |pid| {
                (!kept.is_empty()).then(|| self.balance.lineage(pid).filter_map(|it| kept.get(&it)).last().cloned())?
            };
            let scope = Scope {
                keeps_tree: Some(&in_kept_tree),
                ..scope
            };
            // Children first. If those of a pipeline cannot leave alone, they take their parent along; without it, they could
            // not be moved together any more.
            found.sort_by_cached_key(|pid| std::cmp::Reverse(self.balance.depth(*pid)));
            let (mut remaining, mut survey, mut stayed) = (found.len() as u32, None, Stayed::new());
            let families = if round == 0 { self.families(&found) } else { Vec::new() };
            let turns = families
                .iter()
                .map(|it| (*it, true))
                .chain(found.iter().map(|it| (*it, false)));
            for (pid, is_family) in turns.take_while(|_| !is_late()) {
                // It may have left with its tree.
                if !self.balance.is_here(pid).map_err(nest_failure)? {
                    continue;
                }
                let is_light = !is_family && self.is_light(pid);
                survey.take_if(|it: &mut Survey| !is_light || it.good_until < Instant::now());
                let kept = in_kept_tree(pid).or_else(|| scope.keeps?(pid));
                let send = |note: &mut dyn FnMut(String)| {
                    let refused = |to: &str, why: &[Obstacle]| {
                        if told_at.elapsed() > SILENT_FOR {
                            told_at = Instant::now();
                            note(format!("{pid} has not gone to {to}: {}", first_of(why)));
                        }
                    };
                    let send =
                        || self.send_somewhere((pid, meeting.as_deref()), scope, &mut survey, &mut stayed, refused);
                    if is_family {
                        self.balance.as_tree(pid, send)
                    } else {
                        send()
                    }
                };
                match kept.map_or_else(|| self.tell_of_copies(pid, send, tell), |why| Err(vec![why])) {
                    Ok(moved) => {
                        stuck.remove(&pid);
                        stayed.clear();
                        remaining = match is_light && self.balance.unit_of(pid) == Unit::Alone && remaining > 1 {
                            true => remaining - 1,
                            false => {
                                survey = None;
                                here()?.len() as u32
                            }
                        };
                        if let Some(server) = server.filter(|_| remaining > 0 && meeting.is_none()) {
                            let to = meeting.insert(moved.to.clone());
                            tell(Progress::Note(format!(
                                "all programs go to {to}, because {server} may have clients on its own node"
                            )));
                        }
                        told_at = Instant::now();
                        tell(Progress::Left(Leaver {
                            pid,
                            to: moved.to,
                            remaining,
                            mode: moved.mode,
                        }));
                    }
                    Err(obstacles) => {
                        survey = None;
                        stuck.insert(pid, obstacles);
                    }
                }
            }
            left = here()?;
            stuck.retain(|pid, _| left.contains(pid));
            let may_pass = stuck.values().flatten().any(|obstacle| obstacle.is_passing);
            if is_late() || !may_pass && left.iter().all(|pid| stuck.contains_key(pid)) {
                break;
            }
        }
        if left.is_empty() {
            return self.wait_for_memory().map(|()| Vec::new());
        }
        let obstacles = |pid| stuck.remove(&pid).unwrap_or_else(|| vec![untried(pid, is_late())]);
        // Each process of a tree has the obstacles of the whole tree.
        let mut told = BTreeSet::new();
        let is_new = |obstacle: &Obstacle| told.insert((obstacle.pid, obstacle.to_string()));
        Ok(left.into_iter().flat_map(obstacles).filter(is_new).collect())
    }

    /// Passes on the notes of `send`, and tells meanwhile how far the volumes of a process's tree have gone ahead.
    fn tell_of_copies(
        &self,
        pid: Pid,
        send: impl FnOnce(&mut dyn FnMut(String)) -> Result<MoveReport, Vec<Obstacle>> + Send,
        tell: &mut dyn FnMut(Progress),
    ) -> Result<MoveReport, Vec<Obstacle>> {
        let (volumes, mut note) = (&self.moves.preflight.volumes, |note| tell(Progress::Note(note)));
        let following = BTreeSet::from_iter(self.balance.lineage(pid).flat_map(|it| volumes.following(it)));
        if following.is_empty() {
            return send(&mut note);
        }
        std::thread::scope(|scope| {
            let (sender, notes) = channel();
            let sending =
                std::thread::Builder::new().spawn_scoped(scope, move || send(&mut |it| drop(sender.send(it))));
            let sending =
                sending.map_err(|why| vec![obstacle(pid, "move", "a thread", why.to_string(), "try again")])?;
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

    fn survey(&self) -> Survey {
        let began = Instant::now();
        let (mut rows, _) = self.balance.other_rows();
        rows.retain(|row| !row.is_drained);
        rows.sort_by_cached_key(|row| {
            let load = decisive(row);
            (load.pressure().max(load.fullness()), row.name.clone())
        });
        let good_until = Instant::now() + SURVEY_LASTS.min(began.elapsed() * SURVEY_SHARE);
        Survey { rows, good_until }
    }

    /// Moves a process to the `preferred` node, or to the least loaded one that takes it. Returns the report, or the obstacles
    /// at the last node.
    fn send_somewhere(
        &self,
        (pid, preferred): (Pid, Option<&str>),
        scope: Scope<'_>,
        survey: &mut Option<Survey>,
        stayed: &mut Stayed,
        mut refused: impl FnMut(&str, &[Obstacle]),
    ) -> Result<MoveReport, Vec<Obstacle>> {
        let survey = survey.get_or_insert_with(|| self.survey());
        let mut obstacles = vec![Obstacle {
            pid,
            kind: "node".into(),
            object: "every other node".into(),
            why: "none answers and takes programs in".into(),
            hint: "`dunlin nodes` shows them".into(),
            tree_hint: None,
            is_passing: false,
        }];
        survey.rows.sort_by_key(|row| Some(&*row.name) != preferred);
        for row in &survey.rows {
            let mut moved = self.send_to(pid, &row.name, scope, stayed);
            if moved.is_err() && matches!(self.balance.unit_of(pid), Unit::Tree(_)) {
                moved = self.send_to(pid, &row.name, scope, stayed);
            }
            match moved {
                Ok(report) => return Ok(report),
                Err(theirs) => obstacles = theirs,
            }
            refused(&row.name, &obstacles);
        }
        Err(obstacles)
    }

    /// Moves the unit of a process to one node. A tree is tried only once for all its processes, because an attempt can take
    /// seconds.
    fn send_to(&self, pid: Pid, to: &str, scope: Scope<'_>, stayed: &mut Stayed) -> Result<MoveReport, Vec<Obstacle>> {
        let Unit::Tree(root) = self.balance.unit_of(pid) else {
            let tell = |why: &Vec<Obstacle>| tracing::info!("{pid} does not go to {to} alone: {}", first_of(why));
            return self.balance.move_unit(pid, to, scope.terms).inspect_err(tell);
        };
        let attempt = (root, to.to_owned());
        if let Some(why) = stayed.get(&attempt) {
            return Err(why.clone());
        }
        let mut members = self
            .moves
            .preflight
            .process_set(root, true, self.balance.asker())
            .unwrap_or_default()
            .into_iter();
        // Only the first process of a run is known to have its volumes.
        let kept = |member| scope.keeps.filter(|_| self.balance.depth(member) == 1)?(member);
        if let Some(why) = members.find_map(|(member, _)| {
            self.balance
                .wish_of(member)
                .or_else(|| kept(member))
                .or_else(|| scope.keeps_tree?(member))
        }) {
            let tied = obstacle(
                root,
                "sharing",
                format_args!("process {}", why.pid),
                "it cannot leave without that process, which stays",
                why.hint.clone(),
            );
            let all = Vec::from_iter((why.pid != root).then_some(tied).into_iter().chain([why]));
            return Err(stayed.entry(attempt).or_insert(all).clone());
        }
        self.balance.move_unit(pid, to, scope.terms).inspect_err(|why| {
            tracing::info!("the tree of {root} does not go to {to}: {}", first_of(why));
            stayed.insert(attempt, why.clone());
        })
    }
}

/// The obstacle of a process that no round has tried to move.
fn untried(pid: Pid, is_late: bool) -> Obstacle {
    Obstacle {
        pid,
        kind: "process".into(),
        object: pid.to_string(),
        why: match is_late {
            true => "the time for the drain is over".into(),
            false => "it was started while the node was drained".into(),
        },
        hint: "drain the node again".into(),
        tree_hint: None,
        is_passing: true,
    }
}
