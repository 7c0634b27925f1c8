//! The requests between the origin of a run and the nodes of its relays.

use super::Runs;
use crate::peers::{Peers, Request, Services};
use crate::streams::logs::Reader;
use dunlin_proto::ids::{Pid, RunId};
use dunlin_proto::stream::TtyState;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How long the reader of a log waits for another node, and for the disk.
const COMPLETE_WITHIN: Duration = Duration::from_secs(3);

/// Tells the origin that a process of the run has arrived on the calling node. If it is the run's first process, input
/// goes there from now on. The reply is `false` if unread input must first come back from another node.
#[derive(Debug, Serialize, Deserialize)]
pub struct InputHere {
    /// The run.
    pub run: RunId,
    /// The process that has arrived.
    pub pid: Pid,
}

impl Request for InputHere {
    const NAME: &'static str = "input here";
    type Reply = bool;
}

/// Tells the origin the settings of the run's terminal on a node that a process of the run is leaving.
#[derive(Debug, Serialize, Deserialize)]
pub struct TerminalIs {
    /// The run.
    pub run: RunId,
    /// The settings.
    pub state: TtyState,
}

impl Request for TerminalIs {
    const NAME: &'static str = "terminal is";
    type Reply = ();
}

/// Asks the origin for the settings of the run's terminal, as the last [`TerminalIs`] has told them.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetTerminal {
    /// The run.
    pub run: RunId,
}

impl Request for GetTerminal {
    const NAME: &'static str = "terminal";
    type Reply = Option<TtyState>;
}

/// Has a node send the origin all that its processes have written to the run.
#[derive(Debug, Serialize, Deserialize)]
pub struct SettleRun {
    /// The run.
    pub run: RunId,
}

impl Request for SettleRun {
    const NAME: &'static str = "settle run";
    type Reply = ();
}

impl Runs {
    /// Waits until a log has all that was written to its run before this call, on any node that answers.
    pub fn complete(&self, log: &Reader, peers: &Peers) {
        let id = RunId {
            origin: self.own,
            nonce: log.nonce(),
        };
        // The last output of a run that is over may still be queued.
        let Some(run) = self.run(id) else {
            return log.wait_for_end(COMPLETE_WITHIN);
        };
        peers.ask_each(&run.streams.writing_nodes(), &SettleRun { run: id }, COMPLETE_WITHIN);
        run.streams.drain();
        run.streams.outbox().flush(COMPLETE_WITHIN);
    }

    /// Registers these requests.
    pub fn serve_peers(self: &Arc<Self>, services: &mut Services) {
        services.add(
            self,
            |runs, from, InputHere { run, pid }| Ok(runs.is_at(run, pid, from)),
        );
        services.add(self, |runs, _, TerminalIs { run, state }| {
            runs.terminal_is(run, state);
            Ok(())
        });
        services.add(self, |runs, _, SettleRun { run }| {
            runs.settle_those(|relay| relay.stream().run == run);
            Ok(())
        });
        services.add(self, |runs, _, GetTerminal { run }| Ok(runs.terminal(run)));
    }
}
