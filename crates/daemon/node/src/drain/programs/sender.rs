//! Makes the moves of a drain. Small groups leave side by side, and each other group alone. See docs/design/groups.md.

use super::circles::Circles;
use super::{Scope, Stuck};
use crate::balance::first_of;
use crate::drain::destinations::{Survey, no_node};
use crate::drain::{Drain, Leaver, Progress};
use dunlin_moves::Group;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::patience::Patience;
use dunlin_proto::control::{Failure, MoveReport, Obstacle};
use dunlin_proto::ids::Pid;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// How many moves a drain makes at a time. Each waits for the other node about half of its time, so a CPU carries two.
const MAX_MOVES: usize = 8;
const MOVES_PER_CPU: usize = 2;

/// A group that needs more memory changes the loads, and takes a share of the link.
const SMALL_BYTES: u64 = 16 << 20;
/// So does a process that has run for a larger part of its age, given as a divisor.
const SMALL_SHARE: u32 = 50;

/// After so long without news, the next refusal is told at once. The last ones are told at the end anyway.
const SILENT_FOR: Duration = Duration::from_secs(3);
/// How often the copy of a volume is told of.
const TELL_EVERY: Duration = Duration::from_secs(1);

/// What one move takes.
struct Load<'a> {
    members: Vec<Pid>,
    /// `None` for one process of a group that goes in parts.
    group: Option<&'a Group>,
    volumes: BTreeSet<VolumeId>,
    is_small: bool,
}

type Outcome = Result<Vec<MoveReport>, Vec<Obstacle>>;

/// What the thread of a move tells.
enum News {
    Refusal(String),
    /// With the first process of the load.
    End(Pid, thread::Result<Outcome>),
}

/// What the moves of one drain know of each other.
pub(super) struct Sender<'a> {
    drain: &'a Drain,
    scope: Scope,
    stuck: &'a Stuck,
    survey: Option<Survey>,
    /// A program that others may call on its own node. All go to the node of the first move then, the `meeting`.
    server: Option<Pid>,
    meeting: Option<String>,
    circles: Circles,
    remaining: u32,
    told_at: Instant,
}

/// The moves that are under way.
struct Flight<'a> {
    loads: Vec<Load<'a>>,
    sender: mpsc::Sender<News>,
    news: mpsc::Receiver<News>,
    /// The groups that have been refused.
    refused: Vec<&'a Group>,
}

impl<'a> Sender<'a> {
    pub(super) fn new(drain: &'a Drain, scope: Scope, stuck: &'a Stuck) -> Result<Sender<'a>, Failure> {
        Ok(Sender {
            drain,
            scope,
            stuck,
            survey: None,
            server: drain.moves.preflight.partners.local_server().map_err(nest_failure)?,
            meeting: None,
            circles: Circles::default(),
            remaining: 0,
            told_at: Instant::now(),
        })
    }

    /// Tries each group once. Returns whether another round could move more.
    pub(super) fn round(&mut self, tell: &mut dyn FnMut(Progress)) -> Result<bool, Failure> {
        let drain = self.drain;
        let groups = drain.groups()?;
        self.remaining = drain.programs_here()?.len() as u32;
        for group in &groups {
            self.circles
                .add(self.volumes_of(group.members.iter().map(|(pid, _)| pid)));
        }
        let whole = groups.iter().map(|group| (group.root(), Some(group)));
        let mut refused = self.send_all(whole, tell)?;
        refused.retain(|group| group.members.len() > 1 && drain.can_go_in_parts(group, self.scope));
        let mut pieces = Vec::from_iter(refused.iter().flat_map(|group| &group.members).map(|(pid, _)| *pid));
        // Children go first, because a parent that has left could not take them along any more.
        pieces.sort_by_cached_key(|pid| Reverse(drain.balance.depth(*pid)));
        self.send_all(pieces.into_iter().map(|pid| (pid, None)), tell)?;
        let is_open = |pid: &Pid| !self.is_settled(&Vec::from_iter(drain.balance.lineage(*pid)), |_| true);
        Ok(drain.programs_here()?.iter().any(is_open))
    }

    /// Moves these processes, each alone or with its group. Returns the groups that stay although their users let them go.
    fn send_all<'g>(
        &mut self,
        all: impl Iterator<Item = (Pid, Option<&'g Group>)>,
        tell: &mut dyn FnMut(Progress),
    ) -> Result<Vec<&'g Group>, Failure> {
        let drain = self.drain;
        let scope = self.scope;
        let (sender, news) = mpsc::channel();
        let mut flight = Flight {
            loads: Vec::new(),
            sender,
            news,
            refused: Vec::new(),
        };
        let most = self.most_at_once();
        thread::scope(|threads| {
            let begin_all = || {
                for (pid, group) in all {
                    let load = self.load_of(pid, group);
                    let awaits_meeting = self.server.is_some() && self.meeting.is_none();
                    let has_company = load.is_small && !awaits_meeting;
                    self.await_fewer(&mut flight, if has_company { most } else { 1 }, tell);
                    if drain.is_over(scope) {
                        break;
                    }
                    if drain.balance.is_here(pid).map_err(nest_failure)? {
                        self.begin(load, &mut flight, threads)?;
                    }
                    if !has_company {
                        self.await_fewer(&mut flight, 1, tell);
                    }
                }
                Ok(())
            };
            let begun = begin_all();
            self.await_fewer(&mut flight, 1, tell);
            begun.map(|()| flight.refused)
        })
    }

    fn most_at_once(&self) -> usize {
        let cpus = thread::available_parallelism().map_or(1, usize::from);
        // A forecast holds for a freeze that has the CPUs to itself.
        match self.scope.terms.max_pause_ms {
            Some(_) => 1,
            None => MAX_MOVES.min(MOVES_PER_CPU * cpus),
        }
    }

    fn volumes_of<'p>(&self, members: impl Iterator<Item = &'p Pid>) -> BTreeSet<VolumeId> {
        let volumes = &self.drain.moves.preflight.volumes;
        members.flat_map(|member| volumes.following(*member)).collect()
    }

    fn load_of<'g>(&self, pid: Pid, group: Option<&'g Group>) -> Load<'g> {
        let members = match group {
            Some(group) => group.members.iter().map(|(member, _)| *member).collect(),
            None => vec![pid],
        };
        let volumes = self.volumes_of(members.iter());
        let bytes_if_idle = |member: &Pid| {
            let life = self.drain.tasks.proc.life(*member).ok()??;
            (life.used * SMALL_SHARE <= life.age).then_some(life.memory_bytes)
        };
        let bytes: Option<u64> = members.iter().map(bytes_if_idle).sum();
        // The parts of a group depend on each other.
        let is_small = group.is_some() && volumes.is_empty() && bytes.is_some_and(|bytes| bytes < SMALL_BYTES);
        Load {
            members,
            group,
            volumes,
            is_small,
        }
    }

    /// Whether one of these processes has met an obstacle that does not pass by itself. The process that has that obstacle
    /// must count, and must not have ended.
    fn is_settled(&self, members: &[Pid], counts: impl Fn(Pid) -> bool) -> bool {
        let stuck = lock(self.stuck);
        let is_here = |pid| self.drain.balance.is_here(pid).unwrap_or(true);
        let lists = members.iter().filter_map(|pid| stuck.get(pid));
        let mut obstacles = lists.flat_map(|list| list.iter());
        obstacles.any(|obstacle| !obstacle.is_passing && counts(obstacle.pid) && is_here(obstacle.pid))
    }

    /// Starts the thread of a move, unless its processes are to stay.
    fn begin<'g, 'threads>(
        &mut self,
        load: Load<'g>,
        flight: &mut Flight<'g>,
        threads: &'threads thread::Scope<'threads, '_>,
    ) -> Result<(), Failure>
    where
        'a: 'threads,
    {
        let drain = self.drain;
        let scope = self.scope;
        let pid = load.members[0];
        let is_tree = load.group.is_some();
        let kept = match load.group {
            Some(group) => drain.kept(group, scope),
            None => Vec::from_iter(drain.keeps(pid, scope)),
        };
        if self.is_settled(&load.members, |other| is_tree || other == pid) {
            flight.refused.extend(load.group.filter(|_| kept.is_empty()));
            return Ok(());
        }
        if !kept.is_empty() {
            self.note_stuck(&load, kept);
            return Ok(());
        }
        self.survey.take_if(|survey| !load.is_small || survey.is_old());
        let survey = self.survey.get_or_insert_with(|| drain.survey());
        let meeting = self.meeting.as_deref().or(self.circles.node_of(&load.volumes));
        let nodes = survey.in_order(drain.preferred(pid, meeting).as_deref());
        let services = load.group.map(|group| group.services.clone()).unwrap_or_default();
        let sender = flight.sender.clone();
        let send = move || {
            let _patience = (!scope.is_shutdown).then(Patience::lasting);
            let note = |text| drop(sender.send(News::Refusal(text)));
            let outcome = catch_unwind(AssertUnwindSafe(|| {
                let reports = drain.send_somewhere((pid, is_tree), &nodes, scope, note)?;
                drain.note_new_files(&services, &reports[0].to);
                Ok(reports)
            }));
            let _ = sender.send(News::End(pid, outcome));
        };
        let thread = thread::Builder::new().name(format!("drain-{pid}"));
        thread.spawn_scoped(threads, send).map_err(nest_failure)?;
        flight.loads.push(load);
        Ok(())
    }

    /// Passes on the news of the moves until fewer than `count` are under way.
    fn await_fewer(&mut self, flight: &mut Flight<'_>, count: usize, tell: &mut dyn FnMut(Progress)) {
        while flight.loads.len() >= count {
            match flight.news.recv_timeout(TELL_EVERY) {
                Ok(News::Refusal(text)) if self.told_at.elapsed() > SILENT_FOR => {
                    self.told_at = Instant::now();
                    tell(Progress::Note(text));
                }
                Ok(News::Refusal(_)) => {}
                Ok(News::End(pid, outcome)) => {
                    let outcome = outcome.unwrap_or_else(|panic| resume_unwind(panic));
                    let place = flight.loads.iter().position(|load| load.members[0] == pid);
                    let load = flight.loads.remove(place.expect("each thread has a load"));
                    self.survey.take_if(|_| !load.is_small || outcome.is_err());
                    match outcome {
                        Ok(reports) => self.note_left(&load, &reports, tell),
                        Err(obstacles) => {
                            self.note_stuck(&load, obstacles);
                            flight.refused.extend(load.group);
                        }
                    }
                }
                Err(_) => {
                    let volumes = flight.loads.iter().flat_map(|load| &load.volumes);
                    for note in volumes.filter_map(|id| self.drain.moves.preflight.volumes.progress_of(*id)) {
                        tell(Progress::Note(note));
                    }
                }
            }
        }
    }

    fn note_stuck(&self, load: &Load<'_>, obstacles: Vec<Obstacle>) {
        let runs = load.group.map_or(&[][..], |group| &group.runs);
        let obstacles = Arc::<[Obstacle]>::from(self.drain.with_tied(runs, obstacles));
        lock(self.stuck).extend(load.members.iter().map(|pid| (*pid, obstacles.clone())));
    }

    fn note_left(&mut self, load: &Load<'_>, reports: &[MoveReport], tell: &mut dyn FnMut(Progress)) {
        let MoveReport { to, mode, .. } = &reports[0];
        self.circles.settle(&load.volumes, to);
        let count = reports.len() as u32;
        // A new count lists all processes of the node.
        self.remaining = match load.is_small && reports.len() == load.members.len() && self.remaining > count {
            true => self.remaining - count,
            false => self.drain.programs_here().map_or(0, |pids| pids.len() as u32),
        };
        if let Some(server) = self.server.filter(|_| self.remaining > 0 && self.meeting.is_none()) {
            self.meeting = Some(to.clone());
            tell(Progress::Note(format!(
                "all programs go to {to}, because {server} may have clients on its own node"
            )));
        }
        self.told_at = Instant::now();
        tell(Progress::Left(Leaver {
            pid: load.members[0],
            to: to.clone(),
            remaining: self.remaining,
            mode: *mode,
        }));
    }
}

impl Drain {
    /// Moves a process or its tree to the first node that takes it. Returns the reports, or the obstacles at the last node.
    fn send_somewhere(
        &self,
        (pid, tree): (Pid, bool),
        nodes: &[String],
        scope: Scope,
        note: impl Fn(String),
    ) -> Outcome {
        let mut obstacles = vec![no_node(pid)];
        for (tried, to) in nodes.iter().enumerate() {
            if tried > 0 && (self.is_over(scope) || tried == 1 && self.is_refused_here((pid, tree), scope, &obstacles))
            {
                break;
            }
            match self.balance.move_process(pid, tree, to, scope.terms, scope.asker()) {
                Ok(reports) => return Ok(reports),
                Err(theirs) => obstacles = theirs,
            }
            let what = if tree { "the group of" } else { "process" };
            tracing::info!("{what} {pid} does not go to {to}: {}", first_of(&obstacles));
            note(format!("{pid} has not gone to {to}: {}", first_of(&obstacles)));
        }
        Err(obstacles)
    }
}
