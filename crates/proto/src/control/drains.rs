//! The terms, the plan and the state of a drain.

use super::{MoveMode, Obstacle, PauseForecast};
use crate::ids::Pid;
use serde::{Deserialize, Serialize};

/// What a user asks of a drain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainRequest {
    /// The name of the node.
    pub node: String,
    /// When the pages travel. Without it, the node chooses for each program.
    pub mode: Option<MoveMode>,
    /// Whether a program also goes if it has written files that stay.
    pub leaves_files: bool,
    /// A program stays if the forecast of its pause is longer.
    pub max_pause_ms: Option<u32>,
    /// The last answer comes after so many seconds at most, and no move begins later.
    pub timeout_s: Option<u32>,
    /// Whether nothing is changed. The answers are `Planned`… in place of `Left`…, and `Refused` has only the obstacles
    /// that belong to no group.
    pub is_dry_run: bool,
}

/// Processes that would leave a drained node in one move.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PlannedGroup {
    /// The process that stands for the group.
    pub pid: Pid,
    /// The name of its run, or else of its program.
    pub name: String,
    /// How many processes the group has.
    pub processes: u32,
    /// The name of the node that would take them. `None` if they would stay.
    pub to: Option<String>,
    /// The memory that they would take along.
    pub memory_bytes: u64,
    /// At least so much the files take in the volumes that would follow them.
    pub volume_bytes: u64,
    /// How long they would be stopped.
    pub pause: Option<PauseForecast>,
    /// Why they would stay, or go on depending on the node.
    pub obstacles: Vec<Obstacle>,
}

/// How far the drain of a node is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DrainState {
    /// It is under way, and so many processes are left.
    Draining(u32),
    /// It has ended, and these stay or depend on the node. Only root is told of them.
    Refused(Vec<Obstacle>),
    /// Nothing depends on the node, so it can be switched off.
    Safe,
}

impl DrainState {
    /// The word that scripts rely on.
    pub fn word(&self) -> &'static str {
        match self {
            DrainState::Draining(_) => "draining",
            DrainState::Refused(_) => "refused",
            DrainState::Safe => "safe",
        }
    }
}
