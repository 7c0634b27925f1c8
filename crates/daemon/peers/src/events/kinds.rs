//! The kinds of events, and how each is told.

use dunlin_cluster::lease::DEAD;
use dunlin_proto::control::{ExitStatus, Waits};
use dunlin_proto::ids::Pid;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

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
    /// The same of a node that was drained, which is usually switched off on purpose.
    DrainedDead(String),
    /// A node has shut down in order.
    Off(String),
    /// A process has moved from this node to that one, with so many others, and this freeze. It has the waits if all
    /// pages have followed.
    Moved(Program, String, usize, Duration, Option<Waits>),
    /// The last page of a move to that node has arrived, and the pause was much longer than the freeze that `Moved` has told.
    Stalled(Program, String, Waits),
    /// The first process of a detached run has ended here.
    Exited(Program, ExitStatus),
    /// A run, which this node may not know, has reached its limit of so many bytes. The kernel has killed so many processes.
    OutOfMemory(Option<Program>, u64, u64),
    /// A program with `--borrow` is short of memory, and can lend no pages for this reason.
    CannotBorrow(Program, String),
    /// Lent pages of a program that wants two holders have one, and no second node can take them.
    OneHolder(Program),
    /// A service was started again.
    Restarted(Program),
    /// The service with this name and user could not be started, for this reason.
    Unstarted(String, u32, String),
    /// The volume with this path and user is on this node now.
    VolumeArrived(String, u32),
    /// It cannot follow its program to that node, for this reason.
    VolumeStays(String, u32, String, String),
    /// The mirror with this path has a second current copy, on that node.
    TwoCopies(String, String),
    /// It has lost that copy.
    OneCopy(String),
    /// This node has taken it over without a move.
    MirrorTaken(String),
    /// A scrub has found its copies to differ.
    CopiesDiffer(String),
    /// Nothing depends on this node any more.
    Drained,
    /// This node takes programs in again.
    Undrained,
    /// A process gets this signal, because this node shuts down and it could not leave, for this reason.
    Terminated(Program, i32, String),
    /// A program sleeps on this node's disk.
    Asleep(Program),
    /// It runs again.
    Awake(Program),
    /// It could not be woken, for this reason.
    Unwoken(Program, String),
    /// A program goes on from a checkpoint that is so many seconds old.
    Restored(Program, u64),
    /// A job has got no checkpoint, or none that another node has, for this reason.
    Unsaved(Program, String),
    /// A node has left the cluster, or was removed.
    Removed(String),
    /// Another node was started anew before it was called dead. With `true`, it was drained.
    Reborn(String, bool),
    /// The same of this node.
    Rebooted(bool),
    /// A process was on a node that is gone.
    Lost(Program, String),
    /// A process on this node ends, because this many pages of it were on nodes that are gone.
    Incomplete(Program, u64, String),
    /// A woken process is ended, because a page of its checkpoint cannot be read, for this reason.
    Unreadable(Program, String),
    /// A process on this node is killed, because the others have called this node dead.
    Outvoted(Program),
    /// A service is killed, because it has lost its files with that node.
    FilesLost(Program, String),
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
        node: String,
        /// The program that has it now.
        by: Program,
    },
}

/// What is known of an event besides its text.
pub(super) struct Facts<'a> {
    /// The word by which scripts know it.
    pub kind: &'static str,
    pub is_warning: bool,
    /// The other node that it is about.
    pub about: Option<&'a String>,
    pub program: Option<&'a Program>,
    /// The only user beside root who is told of it.
    pub uid: Option<u32>,
}

impl What {
    pub(super) fn facts(&self) -> Facts<'_> {
        let (kind, is_warning, about, program) = match self {
            What::Joined(node) => ("joined", false, Some(node), None),
            What::Admitted(node) => ("admitted", false, Some(node), None),
            What::Silent(node) => ("silent", true, Some(node), None),
            What::Dead(node) => ("dead", true, Some(node), None),
            What::DrainedDead(node) => ("dead", false, Some(node), None),
            What::Off(node) => ("off", false, Some(node), None),
            What::Moved(program, node, ..) => ("moved", false, Some(node), Some(program)),
            What::Stalled(program, node, _) => ("stalled", false, Some(node), Some(program)),
            What::Exited(program, _) => ("exited", false, None, Some(program)),
            What::OutOfMemory(program, ..) => ("out-of-memory", false, None, program.as_ref()),
            What::CannotBorrow(program, _) => ("cannot-borrow", true, None, Some(program)),
            What::OneHolder(program) => ("one-holder", true, None, Some(program)),
            What::Restarted(program) => ("restarted", false, None, Some(program)),
            What::Unstarted(..) => ("unstarted", false, None, None),
            What::VolumeArrived(..) => ("volume", false, None, None),
            What::VolumeStays(_, _, node, _) => ("volume-stays", true, Some(node), None),
            What::TwoCopies(_, node) => ("two-copies", false, Some(node), None),
            What::OneCopy(_) => ("one-copy", true, None, None),
            What::CopiesDiffer(_) => ("copies-differ", true, None, None),
            What::MirrorTaken(_) => ("mirror-taken", true, None, None),
            What::Drained => ("drained", false, None, None),
            What::Undrained => ("undrained", false, None, None),
            What::Terminated(program, ..) => ("terminated", true, None, Some(program)),
            What::Asleep(program) => ("asleep", false, None, Some(program)),
            What::Awake(program) => ("awake", false, None, Some(program)),
            What::Unwoken(program, _) => ("unwoken", true, None, Some(program)),
            What::Restored(program, _) => ("restored", false, None, Some(program)),
            What::Unsaved(program, _) => ("unsaved", true, None, Some(program)),
            What::Removed(node) => ("removed", false, Some(node), None),
            What::Reborn(node, is_drained) => ("reborn", !is_drained, Some(node), None),
            What::Rebooted(is_drained) => ("rebooted", !is_drained, None, None),
            What::Lost(program, node) => ("lost", true, Some(node), Some(program)),
            What::Incomplete(program, _, node) => ("killed", true, Some(node), Some(program)),
            What::Outvoted(program) | What::Unreadable(program, _) => ("killed", true, None, Some(program)),
            What::FilesLost(program, node) => ("killed", true, Some(node), Some(program)),
            What::Heir(nodes) => ("heir", false, Some(nodes), None),
            What::Stopped => ("stopped", true, None, None),
            What::Resumed => ("resumed", false, None, None),
            What::Gateway => ("gateway", false, None, None),
            What::NoGateway => ("no-gateway", false, None, None),
            What::Arbiter => ("arbiter", false, None, None),
            What::Incoherent(program, _) => ("incoherent", true, None, program.as_ref()),
            What::Deaf { program, node, .. } => ("deaf", true, Some(node), Some(program)),
        };
        Facts {
            kind,
            is_warning,
            about,
            program,
            uid: match self {
                What::Unstarted(_, uid, _) | What::VolumeArrived(_, uid) | What::VolumeStays(_, uid, ..) => Some(*uid),
                What::TwoCopies(..) | What::OneCopy(_) | What::MirrorTaken(_) | What::CopiesDiffer(_) => Some(0),
                _ => program.map(|program| program.uid),
            },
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
            What::DrainedDead(node) => write!(f, "{node} is dead, by a vote; it was drained"),
            What::Off(node) => write!(f, "{node} has shut down in order"),
            What::Moved(program, node, others, freeze, waits) => {
                let others = if *others > 0 {
                    format!(" with {others} more")
                } else {
                    String::new()
                };
                write!(
                    f,
                    "{program} has moved to {node}{others}, stopped for {:.1} ms",
                    freeze.as_secs_f64() * 1e3
                )?;
                waits.iter().try_for_each(|waits| write!(f, ", {waits}"))
            }
            What::Stalled(program, node, waits) => write!(f, "{program} has {waits} after its move to {node}"),
            What::Exited(program, ExitStatus::Code(code)) => write!(f, "{program} has exited with {code}"),
            What::Exited(program, ExitStatus::Signal { signal, .. }) => {
                write!(f, "{program} was killed by signal {signal}")
            }
            What::Exited(program, ExitStatus::Unknown) => write!(f, "{program} has ended"),
            What::OutOfMemory(program, bytes, kills) => write!(
                f,
                "{} has reached its memory limit of {} MiB: the kernel has killed {kills} of its processes",
                program.as_ref().map_or("a run".into(), |it| format!("the run of {it}")),
                bytes >> 20
            ),
            What::Restarted(program) => {
                write!(f, "the service {} runs again, as process {}", program.name, program.pid)
            }
            What::Unstarted(name, _, why) => write!(f, "the service {name} does not start: {why}"),
            What::VolumeArrived(path, _) => write!(f, "the volume {path} is on this node now"),
            What::TwoCopies(path, node) => write!(f, "the mirror {path} has its second copy on {node}"),
            What::CopiesDiffer(path) => write!(f, "a scrub has found the copies of the mirror {path} to differ"),
            What::OneCopy(path) => write!(f, "the mirror {path} has only one current copy"),
            What::MirrorTaken(path) => write!(
                f,
                "this node has taken the mirror {path} over, and has its only current copy"
            ),
            What::VolumeStays(path, _, node, why) => write!(f, "the volume {path} cannot go to {node}: {why}"),
            What::Drained => write!(f, "this node is drained: nothing depends on it"),
            What::Undrained => write!(f, "this node takes programs in again"),
            What::Terminated(program, signal, why) => {
                let signal = dunlin_proto::signals::name(*signal);
                write!(f, "{program} gets {signal}, because this node shuts down: {why}")
            }
            What::Asleep(program) => write!(f, "{program} sleeps on this node's disk"),
            What::Awake(program) => write!(f, "{program} has woken"),
            What::Unwoken(program, why) => write!(f, "{program} is not woken: {why}"),
            What::Restored(program, age) => write!(f, "{program} goes on from its checkpoint of {age} s ago"),
            What::Unsaved(program, why) => write!(f, "{program} runs on, but {why}"),
            What::Removed(node) => write!(f, "{node} has left the cluster, or was removed"),
            What::Reborn(node, true) => write!(f, "{node} was started anew; it was drained"),
            What::Rebooted(true) => write!(f, "this node was started anew; it was drained"),
            What::Reborn(node, false) => write!(f, "{node} was started anew: what ran there before is lost"),
            What::Rebooted(false) => write!(f, "this node was started anew: what ran here before is lost"),
            What::Lost(program, node) => write!(f, "{program} is lost: it was on {node}"),
            What::FilesLost(program, node) => {
                write!(f, "{program} is killed, and will start anew: its files were on {node}")
            }
            What::Incomplete(program, pages, node) => {
                write!(
                    f,
                    "{program} ends by SIGBUS: {pages} pages of its memory were on {node}"
                )
            }
            What::Unreadable(program, why) => {
                write!(f, "{program} ends by SIGBUS: its checkpoint cannot be read: {why}")
            }
            What::CannotBorrow(program, why) => write!(f, "{program} is short of memory and cannot borrow more: {why}"),
            What::OneHolder(program) => write!(
                f,
                "{program} has lent pages with one holder: no second node has memory to lend"
            ),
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
                node,
                by,
            } => write!(
                f,
                "nobody reaches {program} at {port} any more: {node} has given the port to {by}"
            ),
        }
    }
}
