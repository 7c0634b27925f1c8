//! The result of a move, and how it is reported to the one who asked for the move.

use dunlin_process::error::CaptureError;
use dunlin_proto::control::{Failure, MovePhase, MoveProgress, MoveReport, Obstacle};
use dunlin_proto::ids::Pid;
use dunlin_proto::relocation::Reason;
use std::sync::mpsc::Sender;

/// The result of a move.
#[derive(Debug, Clone, PartialEq)]
pub enum MoveOutcome {
    /// The processes have moved. Their missing pages may still be on the way, unless the request was to wait for them.
    Moved(Vec<MoveReport>),
    /// The move was refused. All processes still run where they were.
    Refused(Vec<Obstacle>),
    /// The move failed. The message says where the process runs.
    Failed(Failure),
}

impl From<Failure> for MoveOutcome {
    fn from(failure: Failure) -> MoveOutcome {
        MoveOutcome::Failed(failure)
    }
}

impl From<MoveOutcome> for CaptureError {
    fn from(outcome: MoveOutcome) -> CaptureError {
        match outcome {
            MoveOutcome::Refused(obstacles) => CaptureError::Obstacles(obstacles),
            MoveOutcome::Failed(failure) if !failure.is_passing => CaptureError::Kernel {
                what: "examining its new processes",
                source: failure.message.into(),
            },
            MoveOutcome::Failed(_) | MoveOutcome::Moved(_) => CaptureError::Forked,
        }
    }
}

impl MoveOutcome {
    /// Whether all that is in the way passes by its nature.
    pub(crate) fn is_passing(&self) -> bool {
        match self {
            MoveOutcome::Moved(_) => false,
            MoveOutcome::Refused(obstacles) => obstacles.iter().all(|obstacle| obstacle.is_passing),
            MoveOutcome::Failed(failure) => failure.is_passing,
        }
    }

    /// The first thing that is in the way, in words.
    pub fn reason(&self) -> String {
        match self {
            MoveOutcome::Moved(_) => String::new(),
            MoveOutcome::Refused(obstacles) => obstacles.first().map(Obstacle::to_string).unwrap_or_default(),
            MoveOutcome::Failed(failure) => failure.message.clone(),
        }
    }

    /// Fails with a refusal if there are obstacles.
    pub(crate) fn refuse(obstacles: Vec<Obstacle>) -> Result<(), MoveOutcome> {
        obstacles
            .is_empty()
            .then_some(())
            .ok_or(MoveOutcome::Refused(obstacles))
    }

    /// The outcome of a move that did not take place: a refusal if obstacles are the reason, and otherwise `failure`.
    pub(crate) fn because(reason: impl Into<Reason>, failure: Failure) -> MoveOutcome {
        let reason = reason.into();
        match reason.obstacles.is_empty() {
            true => MoveOutcome::Failed(Failure {
                is_passing: reason.is_passing,
                ..failure
            }),
            false => MoveOutcome::Refused(reason.obstacles),
        }
    }
}

/// Receives the reports of a move. Dropping the receiver does not stop the move.
pub type Reporter = Sender<Report>;

/// A report about a move.
#[derive(Debug)]
pub enum Report {
    /// The move goes on.
    Progress(MoveProgress),
    /// The move has ended. No report follows.
    Outcome(MoveOutcome),
}

impl Report {
    /// So many pages are left of a round of pre-copy.
    pub(crate) fn ahead(pid: Pid, pages: u64) -> Report {
        Report::Progress(MoveProgress {
            pid,
            phase: MovePhase::Prepare,
            pages_left: pages,
            pages_total: pages,
            bytes_per_second: 0,
        })
    }
}
