//! The error of a destination.

use dunlin_process::error::RestoreError;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_proto::relocation::{MAX_MEMBERS, Reason};
use std::io;

type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Why processes could not be prepared or rebuilt. The source gets it as a [`Reason`].
#[derive(Debug, thiserror::Error)]
pub(super) enum ArrivalError {
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error("a move of {0} processes; from 1 to {MAX_MEMBERS} can be taken")]
    Count(usize),
    #[error("its new processes need {0} MiB, and the destination has not so much memory left")]
    NoRoom(u64),
    /// What the source has sent does not fit together.
    #[error("{0}")]
    Protocol(&'static str),
    #[error("{0}")]
    Pages(&'static str),
    #[error("the memory that came ahead is lost ({0:?})")]
    PreCopyLost(dunlin_pager::spaces::Finish),
    #[error("its shared memory: {0}")]
    OpenSegment(io::Error),
    #[error("it has mapped or unmapped shared memory meanwhile")]
    SegmentsChanged,
    #[error("the terminal of process {0}: {1}")]
    Terminal(Pid, io::Error),
    /// `--verify` has found a difference from the original.
    #[error("{0}")]
    Differs(String),
    #[error("{0}: {1}")]
    Step(&'static str, Cause),
    /// An error that names its step itself.
    #[error(transparent)]
    Other(Cause),
}

impl From<io::Error> for ArrivalError {
    fn from(error: io::Error) -> ArrivalError {
        other(error)
    }
}

impl From<Box<Obstacle>> for ArrivalError {
    fn from(obstacle: Box<Obstacle>) -> ArrivalError {
        RestoreError::Obstacles(vec![*obstacle]).into()
    }
}

impl From<ArrivalError> for Reason {
    fn from(error: ArrivalError) -> Reason {
        match error {
            ArrivalError::Restore(error) => error.into(),
            ArrivalError::OpenSegment(ref why) if why.kind() == io::ErrorKind::NotFound => {
                Reason::passing(error.to_string())
            }
            ArrivalError::SegmentsChanged => Reason::passing(error.to_string()),
            _ => error.to_string().into(),
        }
    }
}

pub(super) fn during<E: Into<Cause>>(step: &'static str) -> impl FnOnce(E) -> ArrivalError {
    move |error| ArrivalError::Step(step, error.into())
}

pub(super) fn other(error: impl Into<Cause>) -> ArrivalError {
    ArrivalError::Other(error.into())
}

/// Why surrogates were not made. A family that cannot be built here is an obstacle.
pub(super) fn family_not_made(pid: Pid, step: &'static str, error: io::Error) -> ArrivalError {
    if error.kind() != io::ErrorKind::Unsupported {
        return during(step)(error);
    }
    let why = format!("its family cannot be made at the destination: {error}");
    let hint = "try again when that relative has ended, or choose another node";
    Box::new(obstacle(pid, "family", format_args!("process {pid}"), why, hint)).into()
}
