//! Rolling reboots: the nodes take turns, and the register has whose turn it is. See docs/design/daemon.md.

use crate::ids::{Pid, Slot};
use serde::{Deserialize, Serialize};

/// The size limit of [`RebootTerms::before`]. Each vote stores and sends it.
pub const MAX_COMMAND_BYTES: usize = 4096;

/// What each node does in its turn.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootTerms {
    /// A script of the shell, for the time between the drain and the reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    /// Whether only a node reboots on which an update has asked for that.
    pub if_needed: bool,
}

/// One `dunlin reboot`. It stays in the register until the next one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reboots {
    /// Tells it from the others. The numbers of TOML have a sign.
    pub id: i64,
    /// Rises with each vote on it.
    pub serial: i64,
    /// What each node does.
    pub terms: RebootTerms,
    /// The nodes that have not ended their turns. The first one has its turn.
    pub waiting: Vec<Slot>,
    /// How far that node is.
    pub step: RebootStep,
    /// Whether it was drained before its turn, and so stays drained. It counts as that until it has looked.
    pub was_drained: bool,
    /// The programs that have left it, and are to return.
    pub programs: Vec<Pid>,
    /// What the turns so far have done, in sentences for people.
    pub story: Vec<String>,
}

/// How far a node is in its turn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebootStep {
    /// It checks the cluster.
    Checking,
    /// It is being drained.
    Draining,
    /// It runs [`RebootTerms::before`].
    Preparing,
    /// It puts the programs to sleep that no other node takes.
    Hibernating,
    /// It reboots, and may be off.
    Rebooting,
    /// It waits until all is well, and takes its programs back.
    Returning,
    /// Nothing goes on, for this reason.
    Stopped(String),
}

impl Reboots {
    /// The node whose turn it is. `None` if all are done, or the reboots have stopped.
    pub fn turn(&self) -> Option<Slot> {
        let goes_on = !matches!(self.step, RebootStep::Stopped(_));
        self.waiting.first().copied().filter(|_| goes_on)
    }
}

/// What a user asks for. Only root may do that. The answer is `Reboots`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebootRequest {
    /// Begins with the nodes that have these names, or with all if there is none.
    Begin(Vec<String>, RebootTerms),
    /// Changes nothing.
    Show,
    /// Stops after the present step, or forgets the reboots that have stopped.
    Cancel,
}

/// What a user is told of the last reboots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootReport {
    /// See [`Reboots::id`].
    pub id: i64,
    /// The names of the nodes that have not ended their turns.
    pub waiting: Vec<String>,
    /// How far the first one is.
    pub step: RebootStep,
    /// See [`Reboots::story`].
    pub story: Vec<String>,
}

impl RebootReport {
    /// What happens now, as a sentence. `None` if all nodes are done.
    pub fn present(&self) -> Option<String> {
        let (node, later) = self.waiting.split_first()?;
        Some(match &self.step {
            RebootStep::Checking => format!("{node} checks the cluster"),
            RebootStep::Draining => format!("{node} is being drained"),
            RebootStep::Preparing => format!("{node} runs the command"),
            RebootStep::Hibernating => format!("{node} puts its programs to sleep"),
            RebootStep::Rebooting => format!("{node} reboots"),
            RebootStep::Returning => format!("{node} takes its programs back"),
            RebootStep::Stopped(why) if later.is_empty() => format!("the reboots have stopped at {node}: {why}"),
            RebootStep::Stopped(why) => {
                format!("the reboots have stopped at {node}, before {}: {why}", later.join(", "))
            }
        })
    }
}
