//! What commands tell of runs, of services, and of the health of the cluster.

use super::{ExitStatus, Labels, Quota, WindowSize};
use crate::ids::{Pid, RunId};
use crate::register::Instance;
use crate::volumes::VolumeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How long a program may take to stop before it is killed, unless its user says otherwise.
pub const STOP_SECONDS: u32 = 10;
/// The same for a program with a volume, which may have to save a database.
pub const STOP_SECONDS_WITH_DATA: u32 = 90;
/// The longest stop timeout that a run can keep. A shutdown must allow it, and systemd cuts the power after 30 minutes.
pub const MAX_STOP_SECONDS: u32 = 900;

/// A program that `dunlin run` has started. Each node on which it has been keeps this.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRow {
    /// Its name in the cluster.
    pub run: RunId,
    /// Its first process.
    pub pid: Pid,
    /// The name of the node that has started it.
    pub home: String,
    /// The user who has started it.
    pub uid: u32,
    /// The name of that user.
    pub user: String,
    /// The beginning of its command line.
    pub command: String,
    /// What its user has said about it.
    pub labels: Labels,
    /// When it was started, in milliseconds since 1970.
    pub started_ms: u64,
    /// Whether it was started with `-d`.
    pub is_detached: bool,
    /// The volumes that follow its first process.
    #[serde(default)]
    pub volumes: BTreeSet<VolumeId>,
    /// Which start of a service it is.
    pub instance: Option<Instance>,
    /// Whether its origin was drained, so that each node logs the output of its own processes.
    pub is_spread: bool,
    /// Whether it is ended by a shutdown of its node, or by `dunlin restart`.
    pub is_interrupted: bool,
    /// Whether it sleeps on the disk of its origin. Only the answers of that node tell it.
    #[serde(default)]
    pub is_asleep: bool,
    /// Whether it has had a checkpoint, so that a later run on any node may have its PID.
    #[serde(default)]
    pub has_checkpoint: bool,
    /// Its limits.
    #[serde(default)]
    pub quota: Option<Quota>,
    /// Whether it has ended because the kernel killed a process at its memory limit.
    #[serde(default)]
    pub is_out_of_memory: bool,
    /// What ends it, unless that is SIGTERM.
    #[serde(default)]
    pub stop_signal: Option<i32>,
    /// Its stop timeout, unless that follows from its volumes.
    #[serde(default)]
    pub stop_seconds: Option<u32>,
    /// `None` while it runs, or if it was lost with all who knew of it.
    pub end: Option<RunEnd>,
}

/// The end of a run's first process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunEnd {
    /// How it has ended.
    pub status: ExitStatus,
    /// When, in milliseconds since 1970.
    pub at_ms: u64,
    /// The name of the node on which it was.
    pub node: String,
}

impl RunRow {
    /// Adds what another node knows of the same run.
    pub fn merge(&mut self, other: &RunRow) {
        self.is_spread |= other.is_spread;
        self.has_checkpoint |= other.has_checkpoint;
        self.volumes.extend(&other.volumes);
        self.is_interrupted |= other.is_interrupted;
        self.is_out_of_memory |= other.is_out_of_memory;
        let is_unknown = |end: &RunEnd| end.status == ExitStatus::Unknown;
        if self.end.as_ref().is_none_or(is_unknown) && other.end.is_some() {
            self.end.clone_from(&other.end);
        }
    }
}

/// A member that has no load to tell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsentRow {
    /// Its name.
    pub name: String,
    /// Why it has none.
    pub state: Absence,
    /// Whether it takes no programs in when it is back.
    pub is_drained: bool,
}

/// Why a member has no load to tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Absence {
    /// It only votes, and answers.
    Witness,
    /// Its daemon does not answer.
    Silent,
    /// It was called dead, or has not started yet.
    Dead,
    /// It has shut down in order.
    Off,
}

impl Absence {
    /// The word for people and scripts.
    pub fn word(self) -> &'static str {
        match self {
            Absence::Witness => "witness",
            Absence::Silent => "silent",
            Absence::Dead => "dead",
            Absence::Off => "off",
        }
    }
}

/// One line of `dunlin status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthRow {
    /// One word that scripts can rely on: `members`, `deaths`, `gateway`, `paths`, `services`, `volumes` or `settings`.
    pub topic: String,
    /// What was found.
    pub text: String,
    /// What to do. `None` if all is well.
    pub hint: Option<String>,
}

/// What a user of `dunlin attach` does to the terminal of a detached run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Typing {
    /// The first process of the run.
    pub pid: Pid,
    /// At most [`Typing::MAX_KEYS`].
    #[serde(with = "crate::bytes")]
    pub keys: Vec<u8>,
    /// The new size of the terminal.
    pub size: Option<WindowSize>,
}

impl Typing {
    /// The size limit of [`Typing::keys`].
    pub const MAX_KEYS: usize = 4096;
}
