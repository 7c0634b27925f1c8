//! The drain: sends everything away that this node has for others, and names what cannot go. See docs/design/daemon.md.
//!
//! It moves the [`programs`], with a [`recall`] of those that share objects with them. All else leaves by the
//! [`evacuation`] of the subsystems, which it knows only as [`Subsystem`]s. Then it reports what is [`remaining`], and
//! the [`dependencies`] of other nodes' processes. The [`mark`] keeps the node closed. A dry run only tells the [`plan`].
//! Any node can ask for its [`state`]. A [`shutdown`] drains too, and a reboot has the programs [return](returning).

mod borrowers;
mod dependencies;
mod destinations;
mod evacuation;
pub mod mark;
mod plan;
mod programs;
mod recall;
mod remaining;
mod returning;
mod services;
mod shutdown;
mod state;

use crate::balance::{Balance, MoveTerms};
use dunlin_moves::{MoveOutcome, MovesSubsystem};
use dunlin_peers::events::What;
use dunlin_peers::failure::{failure, nest_failure};
use dunlin_peers::patience::Patience;
use dunlin_peers::timers;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{DrainRequest, Failure, FailureKind, MoveMode, Obstacle, PlannedGroup};
use dunlin_proto::ids::Pid;
use dunlin_proto::problem::Problem;
use dunlin_tasks::Tasks;
use dunlin_tasks::lifecycle::{Phase, Subsystem};
use programs::{Scope, Stuck};
use recall::Recalled;
use remaining::SEGMENT_LINGERS;
use std::io;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

/// The phases for a node without programs.
const WITHOUT_PROGRAMS: [Phase; 3] = [Phase::Objects, Phase::Memory, Phase::Roles];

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
    /// What a dry run has found.
    Planned(PlannedGroup),
    /// A sentence for people.
    Note(String),
    /// What matters to whoever switches the node off.
    Warning(Problem),
}

/// Empties this node, and opens it again.
pub struct Drain {
    tasks: Arc<Tasks>,
    moves: Arc<MovesSubsystem>,
    /// Knows the loads of the nodes, and which processes move as one.
    balance: Arc<Balance>,
    subsystems: Vec<Arc<dyn Subsystem>>,
    history: Mutex<state::History>,
}

impl Drain {
    /// Closes the node if it has the mark.
    pub fn new(
        tasks: Arc<Tasks>,
        moves: Arc<MovesSubsystem>,
        balance: Arc<Balance>,
        subsystems: Vec<Arc<dyn Subsystem>>,
    ) -> io::Result<Arc<Drain>> {
        tasks.intake.set_drained(mark::read(&tasks.config)?);
        Ok(Arc::new(Drain {
            tasks,
            moves,
            balance,
            subsystems,
            history: Mutex::default(),
        }))
    }

    /// `dunlin drain`. Returns the obstacles of what stays, or still depends on this node. `tell` returns whether the caller
    /// listens. The node is emptied even if it does not.
    pub fn on_request(
        self: &Arc<Self>,
        request: &DrainRequest,
        tell: &mut dyn FnMut(Progress) -> bool,
    ) -> Result<Vec<Obstacle>, Failure> {
        let (mode, max_pause_ms, leaves_files) = (request.mode, request.max_pause_ms, request.leaves_files);
        let within = request.timeout_s.map(|seconds| Duration::from_secs(seconds.into()));
        let scope = Scope {
            terms: MoveTerms { mode, max_pause_ms },
            leaves_files,
            deadline: within.map(|within| Instant::now() + within),
            is_shutdown: false,
        };
        if request.is_dry_run {
            return self.plan(scope, tell);
        }
        // Only a program that runs can leave.
        for pid in self.moves.sleepers.all() {
            match self.moves.sleepers.wake(pid) {
                Err(MoveOutcome::Refused(obstacles)) => return Ok(obstacles),
                Err(MoveOutcome::Failed(failure)) => return Err(failure),
                Ok(_) | Err(MoveOutcome::Moved(_)) => {}
            }
        }
        self.empty(scope, &mut |progress| _ = tell(progress))
    }

    /// The drain of a node whose last programs have fallen asleep. They and their volumes stay.
    pub fn around_sleepers(self: &Arc<Self>) -> Result<Vec<Obstacle>, Failure> {
        self.empty(Scope::default(), &mut log_progress)
    }

    fn empty(self: &Arc<Self>, scope: Scope, tell: &mut dyn FnMut(Progress)) -> Result<Vec<Obstacle>, Failure> {
        self.recording(|| {
            self.set_mark(true)?;
            let stuck = Arc::<Stuck>::default();
            let ended = self.run_until_deadline(scope, &stuck, tell);
            ended.unwrap_or_else(|| self.out_of_time(&stuck))
        })
    }

    /// Whether no further move may begin, because the time is over or the drain has been undone.
    fn is_over(&self, scope: Scope) -> bool {
        scope.is_late() || !self.tasks.intake.is_drained()
    }

    /// Fails if the node takes programs in again.
    fn check_not_undone(&self) -> Result<(), Failure> {
        let why = format!("the drain of {} has been undone", self.tasks.config.name);
        let hint = "`dunlin ps` shows which programs have left before that";
        let undone = || failure(FailureKind::Other, why, Some(hint));
        self.tasks.intake.is_drained().then_some(()).ok_or_else(undone)
    }

    /// `None` if the deadline comes first. The drain then ends after its present step.
    fn run_until_deadline(
        self: &Arc<Self>,
        scope: Scope,
        stuck: &Arc<Stuck>,
        tell: &mut dyn FnMut(Progress),
    ) -> Option<Result<Vec<Obstacle>, Failure>> {
        let Some(deadline) = scope.deadline else {
            return Some(self.run(scope, stuck, tell));
        };
        let (this, stuck, (send, news)) = (self.clone(), stuck.clone(), mpsc::channel());
        let work = move || {
            let result = this.run(scope, &stuck, &mut |it| drop(send.send(ControlFlow::Continue(it))));
            let _ = send.send(ControlFlow::Break(result));
        };
        if let Err(error) = timers::spawn("drain", work) {
            return Some(Err(nest_failure(error)));
        }
        loop {
            match news
                .recv_timeout(deadline.saturating_duration_since(Instant::now()))
                .ok()?
            {
                ControlFlow::Continue(progress) => tell(progress),
                ControlFlow::Break(result) => return Some(result),
            }
        }
    }

    /// The result of a drain at its `--timeout`.
    fn out_of_time(&self, stuck: &Stuck) -> Result<Vec<Obstacle>, Failure> {
        let (name, why) = (
            &self.tasks.config.name,
            "its time is over; a move or a copy that has begun goes on",
        );
        let late = obstacle(Pid(0), "drain", format!("of {name}"), why, "drain the node again");
        Ok([self.staying(stuck, true)?, vec![late]].concat())
    }

    fn run(&self, scope: Scope, stuck: &Stuck, tell: &mut dyn FnMut(Progress)) -> Result<Vec<Obstacle>, Failure> {
        // The machine goes off at the deadline of a shutdown.
        let _patience = (!scope.is_shutdown).then(Patience::lasting);
        if let Err(why) = self.publish_mark() {
            let name = &self.tasks.config.name;
            tell(Progress::Note(format!(
                "{name} keeps its roles, because no vote is possible: {}",
                why.message
            )));
        }
        let left = || scope.deadline.map(|at| at.saturating_duration_since(Instant::now()));
        // A shutdown would end the recalled processes at its deadline. So they leave in the first half of its time.
        let halfway = left().map(|left| Instant::now() + left / 2);
        let recalled = Recalled::for_relays(self, scope.terms, left().map(|left| left / 8), tell);
        let was_relayed = !recalled.is_empty();
        let deadline = if was_relayed { halfway } else { scope.deadline };
        let staying = self.move_programs(Scope { deadline, ..scope }, stuck, tell);
        recalled.send_back(self, tell);
        let mut staying = staying?;
        if !staying.is_empty() && deadline != scope.deadline {
            staying = self.move_programs(scope, stuck, tell)?;
        }
        // A program that has just left may have called a server that was still here.
        if !scope.is_shutdown && !self.is_over(scope) && !was_relayed && !staying.is_empty() {
            let recalled = Recalled::for_relays(self, scope.terms, left().map(|left| left / 8), tell);
            let again = (!recalled.is_empty()).then(|| self.move_programs(scope, stuck, tell));
            recalled.send_back(self, tell);
            staying = again.unwrap_or(Ok(staying))?;
        }
        self.check_not_undone()?;
        // The caller may have opened the node again since.
        if scope.is_late() && !scope.is_shutdown {
            return self.out_of_time(stuck);
        }
        if !scope.is_shutdown {
            staying.extend(self.hand_over_services(scope, tell)?);
        }
        staying.extend(self.evacuate(&[Phase::AfterPrograms], scope.deadline, tell)?);
        self.check_not_undone()?;
        if !staying.is_empty() {
            return Ok(staying);
        }
        self.evacuate(&WITHOUT_PROGRAMS, scope.deadline, tell)?;
        let mut found = self.settled_needs();
        // Only the obstacles of segments are passing.
        if left().is_none_or(|left| left > 2 * SEGMENT_LINGERS)
            && found
                .as_ref()
                .is_ok_and(|all| !all.is_empty() && all.iter().all(|it| it.is_passing))
        {
            let recalled = Recalled::for_segments(self, scope.terms, tell);
            // The segments end meanwhile.
            let _ = self.settled_needs();
            recalled.send_back(self, tell);
            found = self.settled_needs();
        }
        let found = found.map_err(|mut failure| {
            failure.hint =
                Some("programs there may still depend on this node; drain it again when that one answers".into());
            failure
        })?;
        self.warnings().into_iter().map(Progress::Warning).for_each(tell);
        if found.is_empty() {
            self.tasks.events.record(&What::Drained);
        }
        Ok(found)
    }
}

fn log_progress(progress: Progress) {
    match progress {
        Progress::Left(_) | Progress::Planned(_) => {}
        Progress::Note(note) => tracing::info!("{note}"),
        Progress::Warning(warning) => tracing::info!("warning: {warning}"),
    }
}
