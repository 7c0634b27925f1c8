//! The record of a run that init keeps for the next daemon.

use dunlin_nest::Record;
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::stream::StreamKind;
use serde::{Deserialize, Serialize};

/// What the streams of a run are connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sort {
    /// Three pipes.
    Pipes,
    /// A terminal.
    Terminal,
    /// A log.
    Detached,
}

/// The first process of a run that was revived without a log.
pub const UNKNOWN_PID: Pid = Pid(0);

/// A run. With it is kept one end of each pipe of `streams`, in that order, and then the
/// [stage](super::outbox::Outbox::stage) of its log, if there is one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRecord {
    /// The PID of the first process.
    pub pid: Pid,
    /// The first process has ended. Others still use the streams.
    pub ended: bool,
    /// The owner's user ID.
    pub uid: u32,
    /// The owner's group ID.
    pub gid: u32,
    /// What the streams are connected to.
    pub sort: Sort,
    /// The streams whose ends are kept.
    pub streams: Vec<StreamKind>,
    /// The origin of a spread run that this node logs, and when its piece of the log was begun.
    #[serde(default)]
    pub fostered: Option<(Slot, u64)>,
}

impl Record for RunRecord {
    const KIND: &'static str = "run";
    const VERSION: u16 = 2;
}

/// The key of a run's record: its nonce, 16 hexadecimal digits.
pub fn run_key(run: RunId) -> String {
    format!("{:016x}", run.nonce)
}
