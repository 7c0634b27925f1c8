//! The errors of capturing and restoring a process.

use crate::obstacle::{self, FileObstacle};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_proto::relocation::Reason;
use dunlin_sys::foothold::FootholdError;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::TraceError;
use dunlin_sys::script::ScriptError;
use std::io;

/// Why a process could not be captured. If it has not ended, it runs on as before.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    /// The process has ended.
    #[error("the process has ended")]
    Gone,
    /// The process has something that cannot move.
    #[error("{}", obstacle::summary(.0))]
    Obstacles(Vec<Obstacle>),
    /// A process of the tree has forked since the tree was listed. The next attempt will list the child, too.
    #[error("a process of the tree has forked meanwhile")]
    Forked,
    /// The process has changed since it was looked at. The next attempt will look at it again.
    #[error("{0} meanwhile")]
    Changed(&'static str),
    /// A system call or a step of the capture failed.
    #[error("{what}: {source}")]
    Kernel {
        /// What was being done.
        what: &'static str,
        /// The reason.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl CaptureError {
    /// What an error says about a process that may have ended while it was read or traced. Files in /proc and calls in
    /// the process fail in many ways then, and none of them is the reason.
    pub fn of_process(self, dir: &ProcDir) -> CaptureError {
        match dir.is_ending() {
            true => CaptureError::Gone,
            false => self.obstacle(dir).map_or(self, |it| CaptureError::Obstacles(vec![it])),
        }
    }

    /// The [`FileObstacle`] within the error, if it has one.
    fn obstacle(&self, dir: &ProcDir) -> Option<Obstacle> {
        let CaptureError::Kernel { source, .. } = self else {
            return None;
        };
        let found = source
            .downcast_ref::<io::Error>()?
            .get_ref()?
            .downcast_ref::<FileObstacle>()?;
        let pid = Pid(dir.status().ok()?.nest_pid());
        Some(obstacle::obstacle(pid, "file", &found.path, found.why, found.hint))
    }

    /// Whether a thread could not be attached to, and no debugger has it. Other threads of the daemon trace a program for
    /// moments: an escort, or the one that ends a timed call.
    fn has_met_own_tracer(&self) -> bool {
        let CaptureError::Kernel { source, .. } = self else {
            return false;
        };
        let Some(&TraceError::Refused { tid, what, .. }) = source.downcast_ref() else {
            return false;
        };
        let tracer = ProcDir::process(tid).status().map_or(0, |status| status.tracer);
        let owner = ProcDir::process(tracer).status().ok().map(|status| status.tgid as u32);
        what == "PTRACE_SEIZE" && owner.is_none_or(|owner| owner == std::process::id())
    }
}

impl From<CaptureError> for Reason {
    fn from(error: CaptureError) -> Reason {
        match error {
            // A tree moves without a member that has ended. If it was the only one, the next attempt finds none.
            CaptureError::Gone | CaptureError::Forked | CaptureError::Changed(_) => Reason::passing(error.to_string()),
            CaptureError::Obstacles(all) => refusal(all),
            CaptureError::Kernel { .. } if error.has_met_own_tracer() => Reason::passing(error.to_string()),
            CaptureError::Kernel { .. } => error.to_string().into(),
        }
    }
}

impl From<RestoreError> for Reason {
    fn from(error: RestoreError) -> Reason {
        match error {
            RestoreError::Obstacles(all) => refusal(all),
            RestoreError::Died(_) | RestoreError::Unsound { .. } | RestoreError::Kernel { .. } => {
                error.to_string().into()
            }
        }
    }
}

fn refusal(obstacles: Vec<Obstacle>) -> Reason {
    Reason {
        text: obstacle::summary(&obstacles),
        is_passing: obstacles.iter().any(|obstacle| obstacle.is_passing),
        obstacles,
        ends_trial: false,
    }
}

impl From<TraceError> for CaptureError {
    fn from(error: TraceError) -> Self {
        match error {
            TraceError::Gone { .. } => CaptureError::Gone,
            source => CaptureError::Kernel {
                what: "tracing",
                source: source.into(),
            },
        }
    }
}

impl From<FootholdError> for CaptureError {
    fn from(error: FootholdError) -> Self {
        match error {
            FootholdError::Trace(error) => error.into(),
            source => CaptureError::Kernel {
                what: "gaining a foothold",
                source: source.into(),
            },
        }
    }
}

impl From<ScriptError> for CaptureError {
    fn from(error: ScriptError) -> Self {
        match error {
            ScriptError::Trace(error) => error.into(),
            source => CaptureError::Kernel {
                what: "a script",
                source: source.into(),
            },
        }
    }
}

impl From<io::Error> for CaptureError {
    fn from(source: io::Error) -> Self {
        match source.raw_os_error() {
            // What /proc answers for a task that has gone.
            Some(3) => CaptureError::Gone,
            _ if source.kind() == io::ErrorKind::NotFound => CaptureError::Gone,
            _ => CaptureError::Kernel {
                what: "reading /proc",
                source: source.into(),
            },
        }
    }
}

/// Why a process could not be restored. Nothing of its program has run here.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Something that the process needs is missing here.
    #[error("{}", obstacle::summary(.0))]
    Obstacles(Vec<Obstacle>),
    /// The process that was being restored has died.
    #[error("the blank for process {0} has died")]
    Died(Pid),
    /// The data from the peer contradicts itself or is incomplete.
    #[error("the image of process {pid} is not sound: {why}")]
    Unsound {
        /// The PID of the restored process.
        pid: Pid,
        /// What is wrong.
        why: &'static str,
    },
    /// A system call or a step of the restore failed.
    #[error("{what} of process {pid}: {source}")]
    Kernel {
        /// The PID of the restored process.
        pid: Pid,
        /// What was being done.
        what: &'static str,
        /// The reason.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Turns any error into a [`RestoreError`].
pub trait During<T> {
    /// Adds the process and what was being done.
    fn during(self, pid: Pid, what: &'static str) -> Result<T, RestoreError>;
}

impl<T, E: Into<AnyError>> During<T> for Result<T, E> {
    fn during(self, pid: Pid, what: &'static str) -> Result<T, RestoreError> {
        self.map_err(|error| match error.into() {
            AnyError::Gone => RestoreError::Died(pid),
            AnyError::Other(source) => RestoreError::Kernel { pid, what, source },
        })
    }
}

/// The errors that can become a [`RestoreError`].
pub(crate) enum AnyError {
    Gone,
    Other(Box<dyn std::error::Error + Send + Sync>),
}

impl From<TraceError> for AnyError {
    fn from(error: TraceError) -> Self {
        match error {
            TraceError::Gone { .. } => AnyError::Gone,
            other => AnyError::Other(other.into()),
        }
    }
}

impl From<ScriptError> for AnyError {
    fn from(error: ScriptError) -> Self {
        match error {
            ScriptError::Trace(error) => error.into(),
            other => AnyError::Other(other.into()),
        }
    }
}

impl From<FootholdError> for AnyError {
    fn from(error: FootholdError) -> Self {
        match error {
            FootholdError::Trace(error) => error.into(),
            other => AnyError::Other(other.into()),
        }
    }
}

impl From<io::Error> for AnyError {
    fn from(error: io::Error) -> Self {
        AnyError::Other(error.into())
    }
}

impl From<rustix::io::Errno> for AnyError {
    fn from(error: rustix::io::Errno) -> Self {
        AnyError::Other(io::Error::from(error).into())
    }
}

impl From<dunlin_sys::Errno> for AnyError {
    fn from(error: dunlin_sys::Errno) -> Self {
        AnyError::Other(error.into())
    }
}

impl From<dunlin_sys::uffd::UffdError> for AnyError {
    fn from(error: dunlin_sys::uffd::UffdError) -> Self {
        AnyError::Other(error.into())
    }
}

impl From<dunlin_sys::procfs::ParseError> for AnyError {
    fn from(error: dunlin_sys::procfs::ParseError) -> Self {
        AnyError::Other(error.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_sys::ptrace::{Options, Running};

    #[test]
    fn a_second_tracer_of_the_daemon_is_a_passing_reason() {
        let mut child = std::process::Command::new("sleep").arg("100").spawn().unwrap();
        let seize = || Running::seize(child.id() as i32, Options::default());
        let _first = seize().unwrap();
        let second = seize().err().map(|error| Reason::from(CaptureError::from(error)));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(second.unwrap().is_passing);
    }
}
