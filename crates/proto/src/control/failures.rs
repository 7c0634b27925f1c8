//! Why a request has failed, and what keeps a process from moving.

use crate::ids::Pid;
use crate::problem::Problem;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Why a request failed, for people.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The kind of failure, for clients that act on it.
    pub kind: FailureKind,
    /// What failed, with the name of the object. In lower case.
    pub message: String,
    /// What the user can do about it.
    pub hint: Option<String>,
    /// The cause is temporary: the same request may succeed later.
    #[serde(default)]
    pub is_passing: bool,
}

impl From<Problem> for Failure {
    fn from(Problem { what, hint }: Problem) -> Failure {
        Failure {
            kind: FailureKind::Other,
            message: what,
            hint,
            is_passing: false,
        }
    }
}

/// The kinds of failures that clients treat differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    /// The cluster has no such process.
    NoProcess,
    /// The cluster has no such node.
    NoNode,
    /// A node that is needed does not answer.
    Unreachable,
    /// The user lacks the permission.
    Forbidden,
    /// The program to run was not found.
    NotFound,
    /// The program to run exists but cannot be executed.
    NotExecutable,
    /// The request contradicts itself or has a bad value.
    Invalid,
    /// The move failed after it was accepted. The message says where the process runs.
    MoveFailed,
    /// A program has started, and does not work. The hint has the last lines of its log.
    Unhealthy,
    /// Any other failure.
    Other,
}

/// A reason why a process cannot move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacle {
    /// The process that has the obstacle. A tree has several. It is 0 for an object that a drained node has.
    pub pid: Pid,
    /// One word that scripts can rely on: `descriptor`, `mapping`, `file`, `cpu`, `kernel`, `thread`, `memory`,
    /// `permission`…
    pub kind: String,
    /// The object that prevents the move, such as `fd 5 (socket:[123])` or `mapping 7f00…-7f01… /path`.
    pub object: String,
    /// Why it prevents the move.
    pub why: String,
    /// What the user can do about it.
    pub hint: String,
    /// What the source of a move puts in place of the hint, if the user has asked for a tree.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tree_hint: Option<String>,
    /// The cause is temporary: the next attempt may not find it.
    #[serde(default)]
    pub is_passing: bool,
}

/// The object and the reason, in one line.
impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.kind, self.object, self.why)
    }
}
