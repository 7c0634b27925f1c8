//! The kinds of events, and how each is told.

use dunlin_cluster::lease::DEAD;
use dunlin_proto::ids::Pid;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A process that an event is about.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Program {
    /// Its PID on all nodes.
    pub pid: Pid,
    /// Its real user ID.
    pub uid: u32,
    /// Its name in `/proc/PID/comm`. Empty if this node does not know it.
    pub name: String,
}

/// Something that can happen. Nodes are named by their names.
#[derive(Debug, Clone)]
pub enum What {
    /// A machine has become a member.
    Joined(String),
    /// The others count on a node from now on: it has just joined, or was dead.
    Admitted(String),
    /// The voters are about to call a node dead.
    Silent(String),
    /// The voters have called a node dead.
    Dead(String),
    /// A node has left the cluster, or was removed.
    Removed(String),
    /// Another node was started anew before it was called dead.
    Reborn(String),
    /// This node was started anew.
    Rebooted,
    /// A process was on a node that is gone.
    Lost(Program, String),
    /// A process on this node ends, because this many pages of it were on nodes that are gone.
    Incomplete(Program, u64, String),
    /// A process on this node is killed, because the others have called this node dead.
    Outvoted(Program),
    /// This node has taken over the process table entries of others.
    Heir(String),
    /// This node has no lease any more, and has stopped the processes that others know of.
    Stopped,
    /// This node has its lease again.
    Resumed,
    /// This node has taken the outside address.
    Gateway,
    /// This node has given the outside address up.
    NoGateway,
    /// This node grants ports from now on.
    Arbiter,
    /// A program, which may have ended since, has used a descriptor of this memory while several nodes shared it.
    Incoherent(Option<Program>, String),
    /// A program has lost a port to another one, on another node.
    Deaf {
        /// It still has the port bound.
        program: Program,
        /// Protocol and number.
        port: String,
        /// The node that has the port now.
        holder: String,
        /// The program that has it now, if it is known.
        by: Option<Program>,
    },
}

impl What {
    /// The word by which scripts know it.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            What::Joined(_) => "joined",
            What::Admitted(_) => "admitted",
            What::Silent(_) => "silent",
            What::Dead(_) => "dead",
            What::Removed(_) => "removed",
            What::Reborn(_) => "reborn",
            What::Rebooted => "rebooted",
            What::Lost(..) => "lost",
            What::Incomplete(..) | What::Outvoted(_) => "killed",
            What::Heir(_) => "heir",
            What::Stopped => "stopped",
            What::Resumed => "resumed",
            What::Gateway => "gateway",
            What::NoGateway => "no-gateway",
            What::Arbiter => "arbiter",
            What::Incoherent(..) => "incoherent",
            What::Deaf { .. } => "deaf",
        }
    }

    /// The other node that it is about.
    pub(super) fn about(&self) -> Option<&str> {
        match self {
            What::Joined(node)
            | What::Admitted(node)
            | What::Silent(node)
            | What::Dead(node)
            | What::Removed(node)
            | What::Reborn(node)
            | What::Lost(_, node)
            | What::Incomplete(_, _, node)
            | What::Heir(node)
            | What::Deaf { holder: node, .. } => Some(node),
            What::Rebooted
            | What::Outvoted(_)
            | What::Stopped
            | What::Resumed
            | What::Gateway
            | What::NoGateway
            | What::Incoherent(..)
            | What::Arbiter => None,
        }
    }

    /// The process that it is about.
    pub(super) fn program(&self) -> Option<&Program> {
        match self {
            What::Lost(program, _)
            | What::Incomplete(program, ..)
            | What::Outvoted(program)
            | What::Deaf { program, .. } => Some(program),
            What::Incoherent(program, _) => program.as_ref(),
            _ => None,
        }
    }

    pub(super) fn log(&self) {
        let kind = self.kind();
        match self {
            What::Silent(_)
            | What::Dead(_)
            | What::Reborn(_)
            | What::Rebooted
            | What::Lost(..)
            | What::Incomplete(..)
            | What::Outvoted(_)
            | What::Stopped
            | What::Incoherent(..)
            | What::Deaf { .. } => tracing::warn!(kind, "{self}"),
            _ => tracing::info!(kind, "{self}"),
        }
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.is_empty() {
            true => write!(f, "process {}", self.pid),
            false => write!(f, "process {} ({})", self.pid, self.name),
        }
    }
}

/// The text for people.
impl fmt::Display for What {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            What::Joined(node) => write!(f, "{node} has joined the cluster"),
            What::Admitted(node) => write!(f, "{node} is let in: the others count on it"),
            What::Silent(node) => write!(
                f,
                "{node} is silent: a majority of the voters has not heard it for {} s",
                DEAD.as_secs()
            ),
            What::Dead(node) => write!(f, "{node} is dead, by a vote: what ran there is lost"),
            What::Removed(node) => write!(f, "{node} has left the cluster, or was removed"),
            What::Reborn(node) => write!(f, "{node} was started anew: what ran there before is lost"),
            What::Rebooted => write!(f, "this node was started anew: what ran here before is lost"),
            What::Lost(program, node) => write!(f, "{program} is lost: it was on {node}"),
            What::Incomplete(program, pages, node) => {
                write!(
                    f,
                    "{program} ends by SIGBUS: {pages} pages of its memory were on {node}"
                )
            }
            What::Outvoted(program) => write!(f, "{program} is killed: this node was called dead meanwhile"),
            What::Heir(nodes) => write!(
                f,
                "this node is the heir of {nodes}: processes from there can be moved, signalled and waited for"
            ),
            What::Stopped => write!(f, "this node is cut off: it stops the processes that others know of"),
            What::Resumed => write!(f, "this node is not cut off any more, and stops nothing"),
            What::Gateway => write!(f, "this node is the gateway: it has the outside address"),
            What::NoGateway => write!(f, "this node is not the gateway any more"),
            What::Incoherent(program, memory) => write!(
                f,
                "{} has read or written {memory} through a descriptor, which misses the pages on other nodes",
                program.as_ref().map_or("a program".into(), Program::to_string)
            ),
            What::Arbiter => write!(f, "this node grants ports to programs"),
            What::Deaf {
                program,
                port,
                holder,
                by,
            } => {
                write!(
                    f,
                    "nobody reaches {program} at {port} any more: {holder} has given the port to "
                )?;
                match by {
                    Some(by) => write!(f, "{by}"),
                    None => write!(f, "another program"),
                }
            }
        }
    }
}
