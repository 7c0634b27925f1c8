//! The records of runs and relays that the nest keeps for the next daemon. The daemon's ends of the streams are kept
//! with them.

use dunlin_nest::Record;
use dunlin_proto::ids::{Pid, RunId};
use dunlin_proto::stream::{StreamKind, StreamRef};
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

/// A run. With it are kept the daemon's ends of `streams`, in that order.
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
}

/// A relay. With it the daemon's end of its stream is kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayRecord {
    /// The stream that the relay carries.
    pub stream: StreamRef,
}

impl Record for RunRecord {
    const KIND: &'static str = "run";
    const VERSION: u16 = 1;
}

impl Record for RelayRecord {
    const KIND: &'static str = "relay";
    const VERSION: u16 = 1;
}

/// The key of a run's record: its nonce, 16 hexadecimal digits.
pub fn run_key(run: RunId) -> String {
    format!("{:016x}", run.nonce)
}
