//! Empties this node: it takes nobody in any more, and everybody is sent to other nodes.

use super::units::{Unit, first_of};
use super::{Balance, mark};
use dunlin_peers::failure::{failure, nest_failure};
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, FailureKind, MoveMode, MoveReport, Obstacle};
use dunlin_proto::ids::Pid;
use dunlin_proto::load::NodeRow;
use dunlin_tasks::processes::programs;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How often the list of processes is gone through. Programs may start others meanwhile.
const ROUNDS: usize = 4;
/// How long to wait for memory of which no page leaves this node, and how often to check.
const STALLED_AFTER: Duration = Duration::from_secs(30);
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// After so long without news, the next refusal is told at once. The last ones are told at the end anyway.
const SILENT_FOR: Duration = Duration::from_secs(3);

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

/// A program that has left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leaver {
    /// The program.
    pub pid: Pid,
    /// The name of the node where it runs now.
    pub to: String,
    /// How many processes are still here.
    pub remaining: u32,
    /// When its pages travel.
    pub mode: MoveMode,
}

/// What the caller of a drain hears before its end.
pub enum Progress {
    /// A program has left.
    Left(Leaver),
    /// A sentence for people.
    Note(String),
}

/// How far a node is emptied.
#[derive(Clone, Copy, Default)]
pub struct Scope<'a> {
    /// When the pages travel. Without it, a mode is chosen for each program.
    pub mode: Option<MoveMode>,
    /// No move begins after this.
    pub deadline: Option<Instant>,
    /// Tells why a process is to stay, although it could move.
    pub keeps: Option<Keeps<'a>>,
    /// The same for a process with its descendants.
    pub keeps_tree: Option<Keeps<'a>>,
}

type Keeps<'a> = &'a (dyn Fn(Pid) -> Option<Obstacle> + Sync);

impl Balance {
    /// Takes nobody in from now on, or takes programs in again. That also holds after a reboot.
    pub fn close(&self, is_closed: bool) -> Result<(), Failure> {
        let stored = mark::write(&self.config, is_closed);
        stored.map_err(|error| failure(FailureKind::Other, format!("the node's disk: {error}"), None))?;
        self.destination.close(is_closed);
        Ok(())
    }

    /// Sends everybody away from this node, which is closed. Returns the obstacles of those that stay; they run on. If nobody
    /// stays, it returns when the memory of all programs has left, too.
    pub fn empty(&self, scope: Scope<'_>, tell: &mut dyn FnMut(Progress)) -> Result<Vec<Obstacle>, Failure> {
        // The user may have followed the hints of the last attempt.
        self.forget_refusals();
        let here = || programs(&self.proc, &self.hidden).map_err(nest_failure);
        let mut stuck: BTreeMap<Pid, Vec<Obstacle>> = BTreeMap::new();
        let (mut left, is_late) = (Vec::new(), || scope.deadline.is_some_and(|at| at < Instant::now()));
        let mut told_at = Instant::now();
        let (server, mut meeting) = (
            self.preflight.partners.local_server().map_err(nest_failure)?,
            None::<String>,
        );
        for _ in 0..ROUNDS {
            self.forget_passing();
            let mut found = here()?;
            self.note_wishes(&found).map_err(nest_failure)?;
            let kept = BTreeMap::from_iter(found.iter().filter_map(|pid| Some((*pid, scope.keeps_tree?(*pid)?))));
            let in_kept_tree =
                |pid| (!kept.is_empty()).then(|| self.lineage(pid).filter_map(|it| kept.get(&it)).last().cloned())?;
            let scope = Scope {
                keeps_tree: Some(&in_kept_tree),
                ..scope
            };
            // Children first. If those of a pipeline cannot leave alone, they take their parent along; without it, they could
            // not be moved together any more.
            found.sort_by_cached_key(|pid| std::cmp::Reverse(self.depth(*pid)));
            let (mut remaining, mut survey, mut stayed) = (found.len() as u32, None, Stayed::new());
            for pid in found.into_iter().take_while(|_| !is_late()) {
                // It may have left with its tree.
                if self.locator.here(pid).map_err(nest_failure)?.is_none() {
                    continue;
                }
                let is_light = self.is_light(pid);
                survey.take_if(|it: &mut Survey| !is_light || it.good_until < Instant::now());
                let kept = in_kept_tree(pid).or_else(|| scope.keeps?(pid));
                let refused = |to: &str, why: &[Obstacle]| {
                    if told_at.elapsed() > SILENT_FOR {
                        told_at = Instant::now();
                        tell(Progress::Note(format!("{pid} has not gone to {to}: {}", first_of(why))));
                    }
                };
                match kept.map_or_else(
                    || self.send_somewhere((pid, meeting.as_deref()), scope, &mut survey, &mut stayed, refused),
                    |why| Err(vec![why]),
                ) {
                    Ok(moved) => {
                        stuck.remove(&pid);
                        stayed.clear();
                        remaining = match is_light && self.unit_of(pid) == Unit::Alone && remaining > 1 {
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

    /// Waits until no program on another node needs a page of this one. That includes programs that left earlier.
    fn wait_for_memory(&self) -> Result<(), Failure> {
        let look = || (self.images.status(), self.segments.pages_to_give());
        let (mut held, mut changed_at) = (look(), Instant::now());
        while !held.0.is_empty() || !held.1.is_empty() {
            if changed_at.elapsed() > STALLED_AFTER {
                let message = format!(
                    "{} has no programs, but still has memory of some: no page has left for {} s",
                    self.config.name,
                    STALLED_AFTER.as_secs()
                );
                let hint =
                    "do not switch it off; `dunlin ps` shows whose memory is elsewhere, and which nodes do not answer";
                return Err(failure(FailureKind::Other, message, Some(hint)));
            }
            std::thread::sleep(CHECK_EVERY);
            let now = look();
            if now != held {
                (held, changed_at) = (now, Instant::now());
            }
        }
        Ok(())
    }

    fn is_light(&self, pid: Pid) -> bool {
        let life = self.proc.life(pid).ok().flatten();
        life.is_some_and(|life| life.memory_bytes < LIGHT.0 && life.used * LIGHT.1 <= life.age)
    }

    fn survey(&self) -> Survey {
        let began = Instant::now();
        let (mut rows, _) = self.other_rows();
        rows.retain(|row| !row.is_drained);
        rows.sort_by_cached_key(|row| {
            let load = super::loads::decisive(row);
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
            is_passing: false,
        }];
        survey.rows.sort_by_key(|row| Some(&*row.name) != preferred);
        for row in &survey.rows {
            let mut moved = self.send_to(pid, &row.name, scope, stayed);
            if moved.is_err() && matches!(self.unit_of(pid), Unit::Tree(_)) {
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
        let Unit::Tree(root) = self.unit_of(pid) else {
            let tell = |why: &Vec<Obstacle>| tracing::info!("{pid} does not go to {to} alone: {}", first_of(why));
            return self.move_unit(pid, to, scope.mode).inspect_err(tell);
        };
        let attempt = (root, to.to_owned());
        if let Some(why) = stayed.get(&attempt) {
            return Err(why.clone());
        }
        let mut members = self
            .preflight
            .process_set(root, true, self.asker())
            .unwrap_or_default()
            .into_iter();
        // Only the first process of a run is known to have its volumes.
        let kept = |member| scope.keeps.filter(|_| self.depth(member) == 1)?(member);
        if let Some(why) = members.find_map(|(member, _)| {
            self.wish_of(member)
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
        self.move_unit(pid, to, scope.mode).inspect_err(|why| {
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
        is_passing: true,
    }
}
