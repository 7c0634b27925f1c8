//! Measures a move at its source, and reports it to the one who asked for the move.

use crate::asker::Asker;
use crate::memory::arrivals::GetPostCopy;
use crate::outcome::{MoveOutcome, Report, Reporter};
use crate::requests::GetClocks;
use crate::source::pause::dirs;
use crate::source::prepared::{Context, PreparedMove};
use dunlin_cluster::relocation::source::WhyNot;
use dunlin_peers::LOOK_WITHIN;
use dunlin_peers::events::{Program, What};
use dunlin_peers::failure::failure;
use dunlin_process::error::CaptureError;
use dunlin_process::files::Replaced;
use dunlin_process::obstacle::obstacle;
use dunlin_process::stops::{self, Stops};
use dunlin_process::suspects::Suspects;
use dunlin_proto::control::{
    Failure, FailureKind, MoveMode, MovePhase, MoveProgress, MoveReport, Quantiles, Step, Waits,
};
use dunlin_proto::ids::Pid;
use dunlin_proto::peer::PostCopy;
use dunlin_storage::roots::waits::GetFileWaits;
use dunlin_tasks::processes::forecast::Extent;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a destination may be silent after the commit until the one who asked for the move gets an answer.
const LONGEST_SILENCE: Duration = Duration::from_secs(10);

/// What the attempts at one move have in common.
pub(crate) struct MoveHistory {
    asked: Instant,
    /// Why the mode was chosen, unless the user asked for it.
    pub(super) mode_reason: Option<String>,
    /// What the process shares with others that it takes along unasked.
    pub(super) tie: Option<&'static str>,
    /// How many attempts have begun to send memory ahead.
    pub(super) pre_copies: u32,
    /// How many attempts have begun to send plans.
    pub(super) attempts: u32,
    /// Whether an attempt has found that no keeper can be made. `mode_reason` then says why.
    pub(super) is_keeperless: bool,
    /// Whether `--mode auto` sends memory ahead so that forked memory stays shared.
    pub(crate) is_for_forks: bool,
    /// Whether an attempt has met an obstacle that passes.
    pub(crate) was_hindered: bool,
    /// Whether the move is aborted in place of its commit.
    pub(super) is_trial: bool,
    /// The processes for which the mode was chosen, and when they were found.
    pub(super) found: Option<(Instant, Vec<(Pid, i32)>)>,
    /// The files that earlier attempts have found in another version on the destination.
    pub(super) replaced: Replaced,
    /// The descriptors whose obstacles count in the next look.
    pub(super) suspects: Suspects,
    /// The process, as events name it.
    program: Program,
}

impl MoveHistory {
    pub(super) fn new(program: Program, is_trial: bool) -> MoveHistory {
        MoveHistory {
            is_trial,
            program,
            asked: Instant::now(),
            mode_reason: None,
            tie: None,
            found: None,
            replaced: Replaced::new(),
            suspects: Suspects::default(),
            pre_copies: 0,
            attempts: 0,
            is_keeperless: false,
            is_for_forks: false,
            was_hindered: false,
        }
    }
}

/// The times of one attempt, and what has been reported of it.
pub(super) struct Progress<'a> {
    pub(super) history: &'a mut MoveHistory,
    pub(super) reporter: &'a Reporter,
    /// When the freeze began.
    pub(super) frozen: Option<Instant>,
    /// How the move had stopped each process before that.
    earlier_stops: BTreeMap<Pid, Stops>,
    /// When the processes ran on the destination.
    pub(super) resumed: Option<Instant>,
    /// When the last page had been fetched.
    pub(super) drained: Option<Instant>,
    /// How many bytes were sent during the freeze.
    pub(super) essence_bytes: u64,
    /// The steps of the freeze on this node.
    pub(super) steps: Vec<Step>,
    /// The outcome has been reported.
    pub(super) is_reported: bool,
    progress_at: Instant,
    /// What the freeze handles, if later forecasts can learn from it.
    extent: Option<Extent>,
    /// When the destination last answered, after the commit.
    pub(super) answered_at: Instant,
}

impl<'a> Progress<'a> {
    pub(super) fn new(history: &'a mut MoveHistory, reporter: &'a Reporter) -> Progress<'a> {
        Progress {
            history,
            reporter,
            frozen: None,
            earlier_stops: BTreeMap::new(),
            resumed: None,
            drained: None,
            essence_bytes: 0,
            steps: Vec::new(),
            is_reported: false,
            progress_at: Instant::now(),
            extent: None,
            answered_at: Instant::now(),
        }
    }

    /// Sends memory ahead. Fails if the pause would then be longer than the request allows.
    pub(super) fn approach(&mut self, context: &Context, prepared: &mut PreparedMove) -> Result<(), CaptureError> {
        let (request, processes) = (&context.request, dirs(&prepared.process_set.members));
        let are_running = !prepared.process_set.is_stopped_first;
        self.check_shutdown(context, prepared)?;
        let extent = are_running.then(|| Extent::of(&processes, request.mode != MoveMode::Demand));
        let left = prepared.send_ahead(context, self.reporter)?;
        let mut of_parts = Duration::ZERO;
        for part in &mut prepared.parts {
            of_parts += part.last_round()?;
        }
        self.check_shutdown(context, prepared)?;
        self.extent = extent.filter(|_| !request.verify && request.mode != MoveMode::Precopy);
        let Some(extent) = extent.filter(|_| request.max_pause_ms.is_some()) else {
            return Ok(());
        };
        let left = left.filter(|_| !prepared.process_set.examined().any(|source| source.reads_directly()));
        let checked = context
            .mover
            .check_pause(request, (&processes, &extent), (left, of_parts), false);
        checked.map_err(CaptureError::Obstacles)
    }

    /// Counts the stops of these processes between the request and the freeze.
    pub(super) fn count_stops(&mut self, members: &[(Pid, i32)]) {
        let mut all = stops::within(self.history.asked..self.frozen.unwrap_or_else(Instant::now));
        let of_member = |(pid, host): &(Pid, i32)| Some((*pid, all.remove(host)?));
        self.earlier_stops = members.iter().filter_map(of_member).collect();
    }

    /// Fails if a shutdown would move these processes too late.
    fn check_shutdown(&self, context: &Context, prepared: &PreparedMove) -> Result<(), CaptureError> {
        let intake = &context.mover.tasks.intake;
        let set = &prepared.process_set;
        if !intake.shuts_down() || !matches!(set.asker, Asker::Drain { .. }) {
            return Ok(());
        }
        let hint = "give `dunlin drain` before a shutdown";
        let late = || {
            vec![obstacle(
                context.request.pid,
                "drain",
                "of the shutdown",
                "its time is over",
                hint,
            )]
        };
        (!intake.ends_programs())
            .then_some(())
            .ok_or_else(|| CaptureError::Obstacles(late()))
    }

    /// Asks the destination how many pages have come, and reports that. If the destination has been silent for
    /// [`LONGEST_SILENCE`], this reports a failure instead, and the move goes on unobserved.
    pub(super) fn follow(&mut self, context: &Context) {
        const EVERY: Duration = Duration::from_millis(100);
        /// Usually the processes run before that. A question would only delay them.
        const UNTIL_RESUMED: Duration = Duration::from_secs(1);
        let has_resumed = self.resumed.is_some();
        let is_early = !has_resumed && self.answered_at.elapsed() < UNTIL_RESUMED;
        if is_early || self.progress_at.elapsed() < EVERY {
            return;
        }
        self.progress_at = Instant::now();
        let (pid, to) = (context.request.pid, context.plan.destination);
        match context.mover.tasks.peers.ask(to, &GetPostCopy { pid }) {
            Ok(post_copy) => {
                self.answered_at = Instant::now();
                let Some(post_copy) = post_copy.filter(|_| has_resumed) else {
                    return;
                };
                let _ = self.reporter.send(Report::Progress(MoveProgress {
                    pid,
                    phase: MovePhase::Drain,
                    pages_left: post_copy.pages_left,
                    pages_total: post_copy.pages_total,
                    bytes_per_second: post_copy.bytes_per_second,
                }));
            }
            Err(error) if self.answered_at.elapsed() >= LONGEST_SILENCE => {
                self.is_reported = true;
                let to = context.mover.tasks.peers.name(to);
                let message = format!("process {pid} belongs to {to} now, but {to} does not answer: {error}");
                let hint =
                    format!("the process continues when the daemon of {to} runs again; `dunlin ps` shows it then");
                let failure = failure(FailureKind::Unreachable, message, Some(&hint));
                let _ = self.reporter.send(Report::Outcome(MoveOutcome::Failed(failure)));
            }
            Err(_) => {}
        }
    }

    /// Reports that the processes have moved, once. If their pages follow later, an event tells of long waits.
    pub(super) fn report_moved(&mut self, context: &Context, members: &[Pid]) {
        /// A pause of so many freezes is worth an event.
        const STALLED_FROM: f64 = 1.5;
        let (mut reports, events) = (self.reports(context, members), &context.mover.tasks.events);
        let (program, to) = (self.history.program.clone(), context.request.to.clone());
        let waits = self.drained.and_then(|_| Waits::longest(&reports));
        let freeze_ms = reports.first().map_or(0.0, |first| first.freeze_ms);
        let freeze = Duration::from_secs_f64(freeze_ms / 1e3);
        if let Some((extent, waits)) = self.extent.zip(waits) {
            let pause = Duration::from_secs_f64(waits.pause_ms / 1e3);
            let forecaster = &context.mover.forecaster;
            let stall = pause.saturating_sub(freeze);
            forecaster.learn(context.request.pid, &extent, context.plan.destination, freeze, stall);
        }
        if std::mem::replace(&mut self.is_reported, true) {
            match waits {
                Some(waits) if waits.pause_ms > freeze_ms * STALLED_FROM => {
                    events.record(&What::Stalled(program, to, waits))
                }
                Some(waits) => tracing::info!("{program} has {waits} after its move to {to}"),
                None => {}
            }
            return;
        }
        events.record(&What::Moved(
            program,
            to,
            reports.len().saturating_sub(1),
            freeze,
            waits,
        ));
        let is_drain = context.mover.tasks.intake.is_closed();
        if let Some(asked) = reports
            .iter_mut()
            .find(|it| it.pid == self.history.program.pid && !is_drain)
        {
            asked.left_behind = context.mover.preflight.partners.of_named_run(asked.pid);
            asked.left_behind.retain(|it| !members.contains(it));
        }
        let _ = self.reporter.send(Report::Outcome(MoveOutcome::Moved(reports)));
    }

    fn reports(&self, context: &Context, members: &[Pid]) -> Vec<MoveReport> {
        let (peers, to) = (&context.mover.tasks.peers, context.plan.destination);
        // A silent destination is asked only once.
        let mut answers = members
            .iter()
            .map_while(|pid| peers.ask(to, &GetPostCopy { pid: *pid }).ok())
            .fuse();
        let mut all = Vec::from_iter(
            members
                .iter()
                .map(|pid| self.report(context, *pid, answers.next().flatten())),
        );
        if let Some(resumed_ms) = all.iter().find(|it| it.page_wait_ms.is_some()).map(|it| it.resumed_ms) {
            let question = GetFileWaits {
                pids: members.to_vec(),
                within_us: (self.history.asked.elapsed().as_secs_f64() * 1e6 - resumed_ms * 1e3) as u64,
            };
            for (report, us) in all.iter_mut().zip(peers.ask(to, &question).unwrap_or_default()) {
                report.file_wait_ms = us.map(|us| us as f64 / 1e3);
            }
        }
        all
    }

    /// Makes the report of one process that has moved, with the destination's figures if it answers.
    fn report(&self, context: &Context, pid: Pid, post_copy: Option<PostCopy>) -> MoveReport {
        let (mover, to) = (&context.mover, context.plan.destination);
        let post_copy = post_copy.as_ref();
        let millis = |from: Option<Instant>, to: Option<Instant>| match (from, to) {
            (Some(from), Some(to)) => to.saturating_duration_since(from).as_nanos() as f64 / 1e6,
            _ => 0.0,
        };
        let (faulted, pushed) = post_copy.map_or((0, 0), |d| (d.pages_faulted, d.pages_pushed));
        let all = faulted + pushed;
        let told_after_ms = post_copy.map_or(0.0, |d| d.told_after_us / 1e3);
        let freeze_ms = (millis(self.frozen, self.resumed) - told_after_ms).max(0.0);
        let stall_ms = post_copy.map_or(0.0, |figures| figures.stall_ms);
        let earlier = self.earlier_stops.get(&pid).copied().unwrap_or_default();
        let mut steps = self.steps.clone();
        steps.extend(post_copy.into_iter().flat_map(|d| d.steps.iter().cloned()));
        MoveReport {
            pid,
            from: mover.tasks.config.name.clone(),
            to: mover.tasks.peers.name(to),
            mode: context.request.mode,
            mode_reason: self.history.mode_reason.clone(),
            tie: self
                .history
                .tie
                .filter(|_| pid == self.history.program.pid)
                .map(String::from),
            left_behind: Vec::new(),
            freeze_ms,
            pause_ms: (freeze_ms + stall_ms).max(earlier.longest.as_secs_f64() * 1e3),
            stopped_ms: freeze_ms + earlier.sum.as_secs_f64() * 1e3,
            page_wait_ms: post_copy.and_then(|d| d.waited_ms),
            file_wait_ms: None,
            essence_bytes: self.essence_bytes,
            attempts: self.history.attempts,
            prepare_ms: millis(Some(self.history.asked), self.frozen),
            resumed_ms: (millis(Some(self.history.asked), self.resumed) - told_after_ms).max(0.0),
            drained_ms: self.drained.map(|at| millis(Some(self.history.asked), Some(at))),
            pages_faulted: faulted,
            pages_pushed: pushed,
            faults_avoided_ratio: if all == 0 {
                1.0
            } else {
                1.0 - faulted as f64 / all as f64
            },
            fault_us: post_copy.map_or(Quantiles::default(), |d| d.fault_us),
            verified_pages: post_copy.and_then(|d| d.verified_pages),
            steps,
        }
    }

    /// Reports that a phase has begun in which no pages are sent.
    pub(super) fn tell_phase(&self, context: &Context, phase: MovePhase) {
        let _ = self.reporter.send(Report::Progress(MoveProgress {
            pid: context.request.pid,
            phase,
            pages_left: 0,
            pages_total: 0,
            bytes_per_second: 0,
        }));
    }
}

/// The outcome of a move that has failed.
pub(super) fn failed(context: &Context, why: WhyNot) -> MoveOutcome {
    let message = format!(
        "process {} was not moved: {why}; it runs on {}",
        context.request.pid, context.mover.tasks.config.name
    );
    let is_passing = match &why {
        // Only a connection may have broken, or one of the nodes was slow or cut off, and is back.
        WhyNot::HomeSilent(node) | WhyNot::DestinationLost(node) => {
            let _patience = dunlin_peers::patience::Patience::lasting();
            let peers = &context.mover.tasks.peers;
            peers.ask_within(*node, &GetClocks, LOOK_WITHIN).is_ok()
        }
        _ => false,
    };
    let kind = match why {
        WhyNot::Refused(obstacles) => return MoveOutcome::Refused(obstacles),
        WhyNot::DestinationFailed(reason) if reason.ends_trial => return MoveOutcome::Moved(Vec::new()),
        WhyNot::DestinationFailed(reason) | WhyNot::SourceFailed(reason) => {
            return MoveOutcome::because(reason, failure(FailureKind::MoveFailed, message, None));
        }
        WhyNot::HomeSilent(_) | WhyNot::DestinationLost(_) => FailureKind::Unreachable,
        WhyNot::SourceRestarted | WhyNot::Cancelled => FailureKind::Other,
        WhyNot::NotLeased(_) | WhyNot::EndedByHome => FailureKind::MoveFailed,
    };
    MoveOutcome::Failed(Failure {
        is_passing,
        ..failure(kind, message, None)
    })
}
