//! The commands about checkpoints, and their answers.

use crate::ids::{MoveId, Pid};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Only root may ask for more than the list. Long ones tell their progress by `Note`s.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CheckpointRequest {
    /// The answer is `Checkpoints`.
    List,
    /// Saves the program with this name or PID, which runs on. The answer is `Checkpoints` or `Refused`.
    Make(String),
    /// Starts a new run from such a checkpoint. The answer is `Restarted` or `Refused`.
    Restore {
        /// The checkpoint.
        id: MoveId,
        /// The name of the node, unless that is one which has the checkpoint.
        on: Option<String>,
        /// What the user accepts.
        leeway: Leeway,
    },
    /// Reads all copies of a checkpoint, and fails if one is damaged. The answer is `Done`.
    Verify(MoveId),
    /// Deletes a checkpoint. Programs that sleep in it count as killed. The answer is `Done`.
    Remove(MoveId),
    /// The answers are `Chunk`…, and then `Done`.
    Export(MoveId, Passphrase),
    /// The bytes of an export follow. The answer is `Checkpoints`.
    Import(Passphrase),
}

/// What protects an export.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Passphrase(pub String);

impl std::fmt::Debug for Passphrase {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str("Passphrase")
    }
}

/// What a user accepts of a return to a checkpoint, although that cannot take it back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leeway {
    /// The program does again what it has done outside its volumes.
    pub repeats_writes: bool,
    /// It forgets what it has confirmed to clients.
    pub loses_writes: bool,
}

/// What `dunlin run --checkpoint` asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointSchedule {
    /// The time from the end of one checkpoint to the beginning of the next.
    pub interval: Duration,
    /// What the user accepts.
    pub leeway: Leeway,
}

/// A checkpoint on the disks of nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointRow {
    /// Its source is the node that has made it.
    pub id: MoveId,
    /// The names of the nodes that have it.
    pub nodes: Vec<String>,
    /// The first process of each of its runs, and the name of the run. A job that has not started has PID 0.
    pub runs: Vec<(Pid, Option<String>)>,
    /// The size of its files, with those that it shares with others.
    pub bytes: u64,
    /// The size of those that were written for it.
    pub new_bytes: u64,
    /// The time since it was made, by the clock of a node that has it.
    pub age: Duration,
    /// How its programs go on.
    pub sequel: Sequel,
    /// For how long a program that has run on was stopped.
    pub pause: Option<Duration>,
}

/// How the programs of a checkpoint go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sequel {
    /// They sleep until `dunlin wake`.
    Wake,
    /// They sleep until the next boot of their node.
    Boot,
    /// They have run on, and a restore brings them back.
    Restore,
}
