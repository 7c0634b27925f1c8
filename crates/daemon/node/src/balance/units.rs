//! Finds out which processes move as one, and describes them as the rule needs them.
//!
//! A process that shares pipes or memory with relatives cannot move alone; then the whole tree may. That is found out when
//! the process is refused, and counts for a while: to examine all processes beforehand would stop each for a moment.

use super::Balance;
use dunlin_cluster::balance::Program;
use dunlin_moves::Asker;
use dunlin_peers::failure::failure;
use dunlin_proto::control::{Failure, FailureKind, Obstacle};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::load::CpuLoad;
use dunlin_sys::mutex::lock;
use dunlin_sys::stall::{Subject, Task};
use dunlin_tasks::processes::{Life, programs};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

/// How long it counts that a process was refused.
pub(super) const KNOWN_FOR: Duration = Duration::from_secs(60);
/// A process that wants less CPU than this, in thousandths of one, does not help by leaving.
const LEAST_WANTED: u32 = 20;

const EXAMINE: Task = Task::per_call("examine", Duration::from_secs(20));

/// The kind of the obstacle of `--stay`.
const WISH: &str = "wish";
/// How many ancestors are followed. Each process is older than its children, but a PID may be used again meanwhile.
const MAX_DEPTH: usize = 1000;

/// What moves as one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Unit {
    /// The process alone.
    Alone,
    /// The tree of this process.
    Tree(Pid),
    /// It cannot move.
    Stuck(Vec<Obstacle>),
}

/// What is known of how processes can move.
#[derive(Debug, Default)]
pub(super) struct Units {
    /// The processes that do not move alone.
    refused: BTreeMap<Pid, (Instant, Unit)>,
    /// The groups of programs that want to be apart.
    apart: BTreeMap<Pid, String>,
}

/// What a process did before it came to this node. It travels with the question whether the process may come.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Past {
    /// The CPU time that it had used, in milliseconds.
    pub(super) used_ms: u64,
    pub(super) age_ms: u64,
    /// How long ago it left which nodes, the last one last.
    pub(super) moves: Vec<(u64, Slot)>,
}

/// The past of a process here, as it was at a certain time.
#[derive(Debug, Clone)]
pub(super) struct History {
    pub(super) known_at: Instant,
    pub(super) past: Past,
}

impl Balance {
    /// A drained node is about to be switched off, so its programs must not take its files along.
    pub(super) fn asker(&self) -> Asker {
        if self.tasks.intake.is_closed() {
            Asker::Drain { leaves_files: false }
        } else {
            Asker::Balancer
        }
    }

    /// What moves with this process. Without a hard tie, it moves alone until that was refused.
    pub(super) fn unit_of(&self, pid: Pid) -> Unit {
        let tied = || Some(Unit::Tree(self.preflight.partners.hard_tie(pid, false)?.0));
        let unit = self.known_unit(pid).or_else(tied).unwrap_or(Unit::Alone);
        let Unit::Tree(root) = unit else { return unit };
        let members = self.preflight.process_set(root, true, self.asker()).unwrap_or_default();
        let wish = members.iter().find_map(|it| self.wish_of(it.0));
        wish.map_or(unit, |wish| Unit::Stuck(vec![wish]))
    }

    fn known_unit(&self, pid: Pid) -> Option<Unit> {
        lock(&self.units).refused.get(&pid).map(|(_, unit)| unit.clone())
    }

    /// The obstacle that the user wants a process to stay, as of the last [`Balance::note_wishes`].
    pub fn wish_of(&self, pid: Pid) -> Option<Obstacle> {
        match self.known_unit(pid)? {
            Unit::Stuck(all) => all.into_iter().find(|it| it.kind == WISH),
            Unit::Alone | Unit::Tree(_) => None,
        }
    }

    /// Has each process examined anew.
    pub fn forget_refusals(&self) {
        lock(&self.units).refused.clear();
    }

    /// The obstacles for a move of a process or its tree, with those at the destination if there is one. It fails if the
    /// process has ended, is being moved, or stalls.
    pub fn examine(&self, pid: Pid, tree: bool, to: Option<Slot>, asker: Asker) -> Result<Vec<Obstacle>, Failure> {
        let user = self.proc.users(pid).ok().flatten().map_or(u32::MAX, |(real, _)| real);
        let preflight = self.preflight.clone();
        let examine = move || preflight.examine_here(pid, to, tree, asker, &mut BTreeSet::new());
        let examined = EXAMINE.run(Subject::OfUser(user, pid.0 as u64), examine);
        examined.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            let message = format!("process {pid} cannot be examined: {error}");
            failure(FailureKind::Other, message, None)
        })?
    }

    /// Notes that a process was refused. Finds out whether the process cannot leave alone, and whether its tree can.
    pub(super) fn note_refusal(&self, pid: Pid) {
        let examine = |pid, tree| self.examine(pid, tree, None, self.asker()).unwrap_or_default();
        let obstacles = examine(pid, false);
        if obstacles.is_empty() {
            // The destination has refused it. Another one may take it.
            return;
        }
        let root = self.root_of(pid);
        let unit = match examine(root, true) {
            // A move stops a tree that keeps changing, which an examination does not.
            of_tree if of_tree != obstacles && of_tree.iter().all(|it| it.is_passing) => Unit::Tree(root),
            _ => Unit::Stuck(obstacles),
        };
        lock(&self.units).refused.insert(pid, (Instant::now(), unit));
    }

    /// The group of programs from which a process wants to be apart, as of the last [`Balance::note_wishes`].
    pub(super) fn group_of(&self, pid: Pid) -> Option<String> {
        lock(&self.units).apart.get(&pid).cloned()
    }

    /// Notes what users want: which processes should stay, with their descendants, and which should be apart.
    pub fn note_wishes(&self, pids: &[Pid]) -> io::Result<()> {
        let mut labels = self.locator.labels();
        let apart = labels
            .iter()
            .filter_map(|(pid, labels)| Some((*pid, labels.apart.clone()?)));
        lock(&self.units).apart = apart.collect();
        labels.retain(|_, labels| labels.stays || labels.is_job);
        if labels.is_empty() {
            return Ok(());
        }
        for pid in pids {
            if let Some(labels) = self.lineage(*pid).find_map(|above| labels.get(&above)) {
                let (kind, object, why) = match labels.stays {
                    true => (WISH, "--stay", "its user wants it to stay"),
                    false => (
                        "checkpoint",
                        "--checkpoint",
                        "a job moves only whole, and without the files of its node",
                    ),
                };
                let wish = Obstacle {
                    pid: *pid,
                    kind: kind.into(),
                    object: object.into(),
                    why: why.into(),
                    hint: format!("dunlin move {pid} NODE"),
                    tree_hint: None,
                    is_passing: false,
                };
                lock(&self.units)
                    .refused
                    .insert(*pid, (Instant::now(), Unit::Stuck(vec![wish])));
            }
        }
        Ok(())
    }

    /// The first ancestor on this node that is an ordinary program, or the process itself.
    fn root_of(&self, pid: Pid) -> Pid {
        self.lineage(pid).last().unwrap_or(pid)
    }

    /// How many ancestors a process has on this node.
    pub fn depth(&self, pid: Pid) -> usize {
        self.lineage(pid).count()
    }

    /// A process and its ancestors, as far as they are ordinary programs on this node.
    pub fn lineage(&self, pid: Pid) -> impl Iterator<Item = Pid> + '_ {
        let is_here = |pid: &Pid| *pid != Pid(1) && self.locator.here(*pid).is_ok_and(|here| here.is_some());
        let parent = move |pid: &Pid| {
            let life = self.proc.life(*pid).ok().flatten()?;
            Some(life.parent).filter(is_here)
        };
        std::iter::successors(Some(pid), parent).take(MAX_DEPTH)
    }

    /// The programs that could leave, each with its whole unit. With `by_memory`, also those that need no CPU.
    pub(super) fn programs(&self, by_memory: bool) -> io::Result<Vec<Program>> {
        lock(&self.units)
            .refused
            .retain(|_, (since, _)| since.elapsed() < KNOWN_FOR);
        let pids = programs(&self.proc, &self.tasks.hidden)?;
        self.note_wishes(&pids)?;
        let loads = self.tasks.meter.measure(&self.proc, &pids)?;
        let mut lives = BTreeMap::new();
        for pid in pids {
            lives.extend(self.proc.life(pid)?.map(|life| (pid, life)));
        }
        for (pid, bytes) in dunlin_tasks::lent::lacking(&self.tasks) {
            lives.entry(pid).and_modify(|life| life.memory_bytes += bytes);
        }
        let load = |pid: &Pid| loads.programs.get(pid).copied().unwrap_or_default();
        let mut busy: Vec<Pid> = lives
            .keys()
            .copied()
            .filter(|pid| by_memory || load(pid).wanted >= LEAST_WANTED)
            .collect();
        let size = |pid: &Pid| match by_memory {
            true => lives[pid].memory_bytes,
            false => lives[pid].used.as_millis() as u64,
        };
        busy.sort_by_key(|pid| std::cmp::Reverse(size(pid)));
        let mut roots: BTreeMap<Pid, bool> = BTreeMap::new();
        let talkers = match by_memory {
            true => BTreeSet::new(),
            false => self.talkers(&busy)?,
        };
        for pid in busy {
            if talkers.contains(&pid) {
                let why = "it exchanges messages with another program here all the time";
                self.verdicts.add(Some(pid), "stays", why);
                continue;
            }
            if ancestors(&lives, pid).any(|above| roots.get(&above) == Some(&true)) {
                continue;
            }
            match self.unit_of(pid) {
                Unit::Alone => drop(roots.entry(pid).or_insert(false)),
                Unit::Tree(root) => drop(roots.insert(root, true)),
                Unit::Stuck(obstacles) => {
                    self.verdicts.add(Some(pid), "cannot leave", &first_of(&obstacles));
                }
            }
        }
        let in_tree = |pid: Pid| {
            ancestors(&lives, pid)
                .skip(1)
                .any(|above| roots.get(&above) == Some(&true))
        };
        let separate = roots.iter().filter(|(root, _)| !in_tree(**root));
        let described = separate.map(|(root, is_tree)| {
            let is_member = |pid: &Pid| pid == root || *is_tree && ancestors(&lives, *pid).any(|above| above == *root);
            let members: Vec<(&Life, CpuLoad)> = lives
                .iter()
                .filter(|(pid, _)| is_member(pid))
                .map(|(pid, life)| (life, load(pid)))
                .collect();
            self.describe(*root, &members)
        });
        Ok(described.collect())
    }

    fn describe(&self, root: Pid, members: &[(&Life, CpuLoad)]) -> Program {
        let mut load = CpuLoad::default();
        members.iter().for_each(|(_, theirs)| load += *theirs);
        let history = lock(&self.histories).get(&root).cloned();
        let (past, since) = history.map_or_else(Default::default, |h| (h.past, h.known_at.elapsed()));
        let used: Duration = members.iter().map(|(life, _)| life.used).sum();
        let age = members.iter().map(|(life, _)| life.age).max().unwrap_or_default();
        Program {
            pid: root,
            wanted: load.wanted,
            waiting: load.waiting,
            threads: load.wanted.div_ceil(1000).max(1),
            used: used + Duration::from_millis(past.used_ms),
            age: age + Duration::from_millis(past.age_ms),
            memory_bytes: members.iter().map(|(life, _)| life.memory_bytes).sum(),
            moves: past
                .moves
                .iter()
                .map(|(ago, left)| (Duration::from_millis(*ago) + since, *left))
                .collect(),
        }
    }
}

/// The first obstacle as a clause.
pub fn first_of(obstacles: &[Obstacle]) -> String {
    obstacles.first().map_or_else(String::new, ToString::to_string)
}

/// A process and all above it.
fn ancestors(lives: &BTreeMap<Pid, Life>, pid: Pid) -> impl Iterator<Item = Pid> + '_ {
    std::iter::successors(Some(pid), |pid| lives.get(pid).map(|life| life.parent)).take(MAX_DEPTH)
}

/// What the node to which a program goes must know of it.
pub(super) fn past_of(program: &Program, left: Slot) -> Past {
    let moves = program.moves.iter().map(|(ago, node)| (ago.as_millis() as u64, *node));
    Past {
        used_ms: program.used.as_millis() as u64,
        age_ms: program.age.as_millis() as u64,
        moves: moves.chain([(0, left)]).collect(),
    }
}
