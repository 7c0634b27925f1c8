//! The requests between the origin of a run and the other nodes of its processes.

use dunlin_peers::request;
use dunlin_proto::control::{RunRow, WindowSize};
use dunlin_proto::ids::{Pid, RunId};
use dunlin_proto::stream::TtyState;
use serde::{Deserialize, Serialize};

/// Has a node send the origin all that its processes have written to the run.
#[derive(Debug, Serialize, Deserialize)]
pub struct SettleRun {
    pub(super) run: RunId,
}

request!(SettleRun, "settle run", ());

/// Tells the origin the settings of the run's terminal on a node that a process of the run is leaving.
#[derive(Debug, Serialize, Deserialize)]
pub struct TerminalIs {
    pub(super) run: RunId,
    pub(super) state: TtyState,
    /// The keys that the run's first process has not read.
    #[serde(default, with = "dunlin_proto::bytes")]
    pub(super) typed: Vec<u8>,
}

request!(TerminalIs, "terminal is", ());

/// Asks the origin, or any node of a detached run, what a new console needs. The reply is `None` if the run is over.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetConsole {
    pub(super) run: RunId,
}

request!(GetConsole, "console", Option<ConsoleSetup>);

/// The reply to [`GetConsole`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ConsoleSetup {
    pub(super) first: Option<Pid>,
    pub(super) owner: u32,
    /// The settings on the node that has used the terminal last.
    pub(super) state: Option<TtyState>,
    /// The row of a detached run.
    #[serde(default)]
    pub(super) detached: Option<RunRow>,
}

/// Takes the keys that [`TerminalIs`] has left at the origin.
#[derive(Debug, Serialize, Deserialize)]
pub struct TakeTyped {
    pub(super) run: RunId,
}

request!(TakeTyped, "take typed", Vec<u8>);

/// Sets the size of a run's console.
#[derive(Debug, Serialize, Deserialize)]
pub struct Resize {
    pub(super) run: RunId,
    pub(super) size: WindowSize,
}

request!(Resize, "resize", ());
