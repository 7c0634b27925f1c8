//! Measures a move at its source, and reports it to the one who asked for the move.

use crate::failure::failure;
use crate::memory::arrivals::GetDrain;
use crate::moves::Mover;
use crate::moves::outcome::{MoveOutcome, Report};
use crate::moves::requests::GetClocks;
use crate::moves::source::Outgoing;
use crate::peers::LOOK_WITHIN;
use dunlin_cluster::relocation::source::WhyNot;
use dunlin_proto::control::{Failure, FailureKind, MoveMode, MovePhase, MoveProgress, MoveReport, Quantiles, Step};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::Drain;
use std::time::{Duration, Instant};

/// How long a destination may be silent after the commit until the one who asked for the move gets an answer.
const LONGEST_SILENCE: Duration = Duration::from_secs(10);

/// The times of one move.
#[derive(Debug, Clone)]
pub struct Times {
    /// When the move was requested.
    pub asked: Instant,
    /// When the freeze began.
    pub frozen: Option<Instant>,
    /// When the processes ran on the destination.
    pub resumed: Option<Instant>,
    /// When the last page had been fetched.
    pub drained: Option<Instant>,
    /// How many bytes were sent during the freeze.
    pub essence_bytes: u64,
    /// The steps of the freeze on this node.
    pub steps: Vec<Step>,
}

impl Times {
    /// Starts the measurement at the request.
    pub fn start() -> Times {
        Times {
            asked: Instant::now(),
            frozen: None,
            resumed: None,
            drained: None,
            essence_bytes: 0,
            steps: Vec::new(),
        }
    }
}

impl Mover {
    /// Asks the destination how many pages of a process have come. `None` if it does not answer.
    pub(crate) fn drain_of(&self, pid: Pid, at: Slot) -> Option<Drain> {
        self.peers.ask(at, &GetDrain { pid }).ok().flatten()
    }

    /// Makes the report of one process that has moved.
    pub(crate) fn report(
        &self,
        pid: Pid,
        to: Slot,
        mode: MoveMode,
        times: &Times,
        drain: Option<&Drain>,
        verified_pages: Option<u64>,
    ) -> MoveReport {
        let millis = |from: Option<Instant>, to: Option<Instant>| match (from, to) {
            (Some(from), Some(to)) => to.saturating_duration_since(from).as_nanos() as f64 / 1e6,
            _ => 0.0,
        };
        let (faulted, pushed) = drain.map_or((0, 0), |d| (d.pages_faulted, d.pages_pushed));
        let all = faulted + pushed;
        let told_after_ms = drain.map_or(0.0, |d| d.told_after_us / 1e3);
        let mut steps = times.steps.clone();
        steps.extend(drain.into_iter().flat_map(|d| d.steps.iter().cloned()));
        MoveReport {
            pid,
            from: self.config.name.clone(),
            to: self.peers.name(to),
            mode,
            mode_reason: None,
            freeze_ms: (millis(times.frozen, times.resumed) - told_after_ms).max(0.0),
            essence_bytes: times.essence_bytes,
            prepare_ms: millis(Some(times.asked), times.frozen),
            resumed_ms: (millis(Some(times.asked), times.resumed) - told_after_ms).max(0.0),
            drained_ms: times.drained.map(|at| millis(Some(times.asked), Some(at))),
            pages_faulted: faulted,
            pages_pushed: pushed,
            faults_avoided_ratio: if all == 0 {
                1.0
            } else {
                1.0 - faulted as f64 / all as f64
            },
            fault_us: drain.map_or(Quantiles::default(), |d| d.fault_us),
            verified_pages,
            steps,
        }
    }
}

impl Outgoing<'_> {
    /// The outcome of a move that has failed.
    pub(super) fn failed(&self, why: WhyNot) -> MoveOutcome {
        let message = format!(
            "process {} was not moved: {why}; it runs on {}",
            self.context.request.pid, self.context.mover.config.name
        );
        let is_passing = match &why {
            // Only a connection may have broken, or one of the nodes was cut off and is back.
            WhyNot::HomeSilent(node) | WhyNot::DestinationLost(node) => {
                let peers = &self.context.mover.peers;
                peers.ask_within(*node, &GetClocks, LOOK_WITHIN).is_ok()
            }
            _ => false,
        };
        let kind = match why {
            WhyNot::Refused(obstacles) => return MoveOutcome::Refused(obstacles),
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

    /// Asks the destination how many pages have come, and reports that. If the destination has been silent for
    /// [`LONGEST_SILENCE`], this reports a failure instead, and the move goes on unobserved.
    pub(super) fn follow(&mut self) {
        const EVERY: Duration = Duration::from_millis(100);
        /// Usually the processes run before that. A question would only delay them.
        const UNTIL_RESUMED: Duration = Duration::from_secs(1);
        let has_resumed = self.times.resumed.is_some();
        let is_early = !has_resumed && self.answered_at.elapsed() < UNTIL_RESUMED;
        if is_early || self.progress_at.elapsed() < EVERY {
            return;
        }
        self.progress_at = Instant::now();
        let (pid, to) = (self.context.request.pid, self.context.plan.destination);
        match self.context.mover.peers.ask(to, &GetDrain { pid }) {
            Ok(drain) => {
                self.answered_at = Instant::now();
                let Some(drain) = drain.filter(|_| has_resumed) else {
                    return;
                };
                let _ = self.reporter.send(Report::Progress(MoveProgress {
                    pid,
                    phase: MovePhase::Drain,
                    pages_left: drain.pages_left,
                    pages_total: drain.pages_total,
                    bytes_per_second: drain.bytes_per_second,
                }));
            }
            Err(error) if self.answered_at.elapsed() >= LONGEST_SILENCE => {
                self.is_reported = true;
                let to = self.context.mover.peers.name(to);
                let message = format!("process {pid} belongs to {to} now, but {to} does not answer: {error}");
                let hint =
                    format!("the process continues when the daemon of {to} runs again; `dunlin ps` shows it then");
                let failure = failure(FailureKind::Unreachable, message, Some(&hint));
                let _ = self.reporter.send(Report::Outcome(MoveOutcome::Failed(failure)));
            }
            Err(_) => {}
        }
    }

    /// Reports that the processes have moved, once.
    pub(super) fn report_moved(&mut self) {
        if std::mem::replace(&mut self.is_reported, true) {
            return;
        }
        let (mover, to) = (&self.context.mover, self.context.plan.destination);
        let report = |pid: &Pid| {
            let drain = mover.drain_of(*pid, to);
            let verified_pages = drain.as_ref().and_then(|drain| drain.verified_pages);
            let mode = self.context.request.mode;
            MoveReport {
                mode_reason: self.errand.mode_reason.clone(),
                ..mover.report(*pid, to, mode, &self.times, drain.as_ref(), verified_pages)
            }
        };
        let reports = self.members.iter().map(report).collect();
        let _ = self.reporter.send(Report::Outcome(MoveOutcome::Moved(reports)));
    }

    /// Reports that a phase has begun.
    pub(super) fn tell_phase(&self, at: MovePhase) {
        let progress = phase(self.context.request.pid, at);
        let _ = self.reporter.send(Report::Progress(progress));
    }
}

/// The progress of a phase in which no pages are sent.
pub fn phase(pid: Pid, phase: MovePhase) -> MoveProgress {
    MoveProgress {
        pid,
        phase,
        pages_left: 0,
        pages_total: 0,
        bytes_per_second: 0,
    }
}
