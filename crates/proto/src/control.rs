//! The protocol between the command line and its node's daemon, over `control.sock` in the node's state directory.
//!
//! A connection carries one [`Request`] and then [`Reply`] frames, up to the one that ends it ([`Reply::is_last`]).
//! After a `Run`, the client may also send [`RunInput`] frames at any time. The daemon identifies its client by
//! `SO_PEERCRED` (unix(7)), never by the content of a message.

mod checkpoints;
mod drains;
mod failures;
mod limits;
mod moves;
mod network;
mod nodes;
mod processes;
mod programs;
mod runs;
mod segments;
mod spec;

use crate::events::{ClusterEvent, Seen};
use crate::ids::{Pid, Slot};
use crate::load::{Balancing, Verdict};
use crate::problem::Problem;
use crate::projects::{Project, ProjectRequest};
use crate::reboots::{RebootReport, RebootRequest};
use crate::volumes::{VolumeRequest, VolumeRow};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub use checkpoints::{CheckpointRequest, CheckpointRow, CheckpointSchedule, Leeway, Passphrase, Sequel};
pub use drains::{DrainRequest, DrainState, PlannedGroup};
pub use failures::{Failure, FailureKind, Obstacle};
pub use limits::{Lent, Limits, Quota};
pub use moves::{
    MoveMode, MovePhase, MoveProgress, MoveReport, MoveRequest, PauseForecast, Quantiles, Side, Step, WaitFor, Waits,
};
pub use network::{OutsideRequest, PathRow};
pub use nodes::NodeRow;
pub use processes::ProcessRow;
pub use programs::{ContainerRow, Health, HealthState, Inspection, ProgramRequest, ProgramRow, Sleep, VolumeUse};
pub use runs::{Absence, AbsentRow, HealthRow, RunEnd, RunRow, Typing};
pub use runs::{MAX_STOP_SECONDS, STOP_SECONDS, STOP_SECONDS_WITH_DATA};
pub use segments::{SegmentRow, SegmentTraffic};
pub use spec::{HealthOptions, Labels, Placement, RootUse, RunOptions, RunSpec, Starter, Tmpfs, WindowSize};

/// A command of a user.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a connection has one at a time")]
pub enum Request {
    /// Starts a program in this node's nest. The answers are `Started`, then `Output`… and `Exited`; a detached run has
    /// only `Started`. Background processes that the program left may go on writing. Their output follows, then `Done`
    /// when no process has the streams open.
    Run(RunSpec),
    /// Lists the processes of the cluster: all for root, else those of the caller. The answer is `Processes`.
    Ps {
        /// List only the processes of this node.
        local: bool,
        /// Measure their load, which may take a tenth of a second, and fill in [`ProcessRow::depends_on`].
        #[serde(default)]
        load: bool,
    },
    /// Lists the nodes of the cluster with their load. The answer is `Nodes`.
    Nodes,
    /// Asks how the cluster votes. The answer is `Voting`.
    Voting,
    /// Asks which nodes could not be called dead yet. The answer is `Unwatched`.
    Unwatched,
    /// Asks which directories the nodes share. The answer is `Shared`.
    Shared,
    /// Asks how packets travel between the nests. The answer is `Paths`.
    Paths,
    /// Gives the cluster an outside address, or takes it away. Only root may do that. The answer is `Gateway` without rows,
    /// or `Done` if there is no address now.
    SetOutside(OutsideRequest),
    /// Asks whether nodes balance themselves, or sets that for the whole cluster, which only root may do. The answer is
    /// `Balancing`.
    Balance {
        /// The new setting. `None` only asks.
        set: Option<Balancing>,
    },
    /// Asks for the latest decisions about a process. The answer is `Verdicts`.
    WhyProcess {
        /// The process.
        pid: Pid,
    },
    /// Asks for the latest decisions of a node. The answer is `Verdicts`.
    WhyNode {
        /// The name of the node.
        node: String,
    },
    /// Has a node take no programs in, and sends its programs to other nodes. Only root may do that. The answers are
    /// `Left`…, and then `Done`, or `Refused` with the obstacles of those that stay.
    Drain(DrainRequest),
    /// Has a drained node take programs in again. Only root may do that. The answer is `Done`.
    Undrain {
        /// The name of the node.
        node: String,
    },
    /// Reboots nodes one after the other, or asks how far that is.
    Reboots(RebootRequest),
    /// Moves a process, whichever node it is on. The answers are `Progress`… and then `Moved` or `Refused`.
    Move(MoveRequest),
    /// Checks whether a process can move. The answer is `Verdict`.
    CanMove {
        /// The process to check.
        pid: Pid,
        /// The name of the destination. Without it, only the source checks.
        to: Option<String>,
        /// Whether all descendants are to move too.
        tree: bool,
        /// See [`MoveRequest::leaves_files`].
        #[serde(default)]
        leaves_files: bool,
    },
    /// Like `CanMove`. If that finds no obstacle, a move is made and then aborted in place of its commit.
    TryMove {
        /// The process to check.
        pid: Pid,
        /// The name of the destination.
        to: String,
        /// Whether all descendants are to move too.
        tree: bool,
        /// See [`MoveRequest::leaves_files`].
        leaves_files: bool,
    },
    /// Sends a signal to a process, whichever node it is on. The answer is `Done`.
    Kill {
        /// The process to signal.
        pid: Pid,
        /// The signal's number.
        signal: i32,
    },
    /// Waits for a process to end, even if it moves meanwhile. The answer is `Exited`.
    Wait {
        /// The process to wait for.
        pid: Pid,
    },
    /// Returns the output of a detached run. The answers are `Output`…, then `Done`.
    Logs {
        /// The first process of the run.
        pid: Pid,
        /// Continue with new output until the run ends.
        follow: bool,
        /// Begin with so many of the last lines.
        #[serde(default)]
        tail: Option<u64>,
    },
    /// Like `Logs`, with its time in front of each line. That has [`LOG_TIME_BYTES`].
    TimedLogs {
        /// The first process of the run.
        pid: Pid,
        /// Continue with new output until the run ends.
        follow: bool,
        /// Begin with so many of the last lines.
        tail: Option<u64>,
        /// Leave out the lines from before this time, in milliseconds since 1970.
        since_ms: u64,
    },
    /// Reads or changes the record of a compose project. Only root may do that. The answer is `Projects`.
    Projects(ProjectRequest),
    /// Types into the terminal of a detached run. The answer is `Done`.
    Type(Typing),
    /// Lists the runs that are over: all for root, else those of the caller. The answer is `Ended`.
    Ended,
    /// Lists or changes volumes.
    Volumes(VolumeRequest),
    /// Asks about images and containers.
    Containers(crate::containers::ContainerRequest),
    /// Inspects, stops, restarts or removes a program.
    Programs(ProgramRequest),
    /// Makes, restores, lists or copies checkpoints.
    Checkpoints(CheckpointRequest),
    /// Asks whether all is well. The answer is `Health`.
    Health,
    /// Asks for the state of this node and its peers. The answer is `Status`.
    Status,
    /// Asks for the gateway's table. The answer is `Gateway`.
    Gateway,
    /// Asks all nodes for the next events after those that the caller has seen. The answer is `Events`.
    Events {
        /// Nothing in it asks for all events that are kept.
        seen: Seen,
    },
    /// Makes a token with which a node can join the cluster. Only root may do that. The answer is `Token`.
    Token,
    /// Gives this node a new key. Only root may do that. The answer is `Done`.
    RenewKey,
    /// Removes other nodes, which are off, from the cluster: what ran there counts as lost. Only root may do that. The answer is
    /// `Done`.
    RemoveNodes {
        /// The names of the nodes.
        nodes: Vec<String>,
        /// Whether the services that can start only with their files may be deleted.
        deletes_services: bool,
    },
    /// Has this node leave the cluster. Only root may do that. The answer is `Done`.
    Leave,
}

/// The length of the time in front of a line of a log, with the space behind it.
pub const LOG_TIME_BYTES: usize = "2000-01-01T00:00:00.000Z ".len();

/// The most input bytes that the client of a run may send before the daemon takes any ([`Reply::InputTaken`]).
pub const INPUT_WINDOW_BYTES: u64 = 256 << 10;

/// What the client of a run sends while the run lasts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RunInput {
    /// Bytes for the standard input, at most 64 KiB.
    Stdin(Vec<u8>),
    /// The end of its standard input.
    StdinEnd,
    /// A signal that the client received, to pass on to the program.
    Signal(i32),
    /// The new size of the client's terminal.
    Resize(WindowSize),
}

/// How a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ExitStatus {
    /// It called `exit(code)`.
    Code(i32),
    /// Killed by a signal.
    Signal {
        /// The signal's number.
        signal: i32,
        /// Whether the kernel wrote a core dump.
        core: bool,
    },
    /// The status is not known. Before Linux 6.15, the kernel tells only the parent how a process ended, and dunlin is
    /// the parent only of processes that `run` started.
    Unknown,
}

impl ExitStatus {
    /// Whether SIGKILL has ended it. A shell exits with 137 if that happens to its last command.
    pub fn is_by_sigkill(self) -> bool {
        matches!(self, ExitStatus::Signal { signal: 9, .. } | ExitStatus::Code(137))
    }
}

/// An answer of the daemon.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// The program of a run was started.
    Started {
        /// The PID of the program.
        pid: Pid,
    },
    /// Output of a run or of a log, at most 64 KiB.
    Output {
        /// 1 for the standard output, 2 for the standard error.
        stream: u8,
        /// The bytes.
        bytes: Vec<u8>,
    },
    /// The daemon has taken input of the run, so the client may send more. At most [`INPUT_WINDOW_BYTES`] of
    /// [`RunInput::Stdin`] may be sent and not yet taken. So a program that does not read its input never delays a
    /// signal.
    InputTaken {
        /// The number of bytes taken since the last such reply.
        bytes: u32,
    },
    /// The program of the run, or the process waited for, has ended.
    Exited(ExitStatus),
    /// The processes, ordered by PID.
    Processes {
        /// One row for each process.
        rows: Vec<ProcessRow>,
        /// The names of the nodes that did not answer. If there are any, the list is incomplete.
        silent: Vec<String>,
    },
    /// Whether nodes balance themselves, and the names of the nodes that did not answer.
    Balancing {
        /// The setting of all that answered.
        mode: Balancing,
        /// The nodes that did not. They learn the setting from the others later.
        silent: Vec<String>,
    },
    /// The latest decisions, oldest first.
    Verdicts(Vec<Verdict>),
    /// A program has left the node that is drained.
    Left {
        /// The program.
        pid: Pid,
        /// The name of the node where it runs now.
        to: String,
        /// How many processes are still there.
        remaining: u32,
        /// When its pages travel.
        #[serde(default)]
        mode: MoveMode,
    },
    /// The last reboots, if the cluster has had any.
    Reboots(Option<RebootReport>),
    /// What a drain would do with some processes.
    Planned(PlannedGroup),
    /// The nodes, ordered by name.
    Nodes {
        /// One row for each node that has answered.
        rows: Vec<NodeRow>,
        /// The names of the nodes and witnesses that did not answer.
        silent: Vec<String>,
        /// The members without a row.
        #[serde(default)]
        absent: Vec<AbsentRow>,
    },
    /// The runs that are over, oldest first.
    Ended {
        /// One row for each.
        rows: Vec<RunRow>,
        /// The names of the nodes that did not answer.
        silent: Vec<String>,
    },
    /// What is known of a program.
    Inspected(Box<Inspection>),
    /// A program runs again, with this first process.
    Restarted(Pid),
    /// The programs of the nodes that answer.
    Programs(Vec<ProgramRow>),
    /// The answer to `Hibernate` and `Wake`.
    Slept(Sleep),
    /// The checkpoints of the nodes that answer.
    Checkpoints {
        /// One row for each.
        rows: Vec<CheckpointRow>,
        /// The names of the nodes that did not answer.
        silent: Vec<String>,
    },
    /// The next bytes of an export.
    Chunk(#[serde(with = "crate::bytes")] Vec<u8>),
    /// All compose projects, by name.
    Projects(BTreeMap<String, Project>),
    /// Paths on the nodes.
    Directories(Vec<String>),
    /// Volumes, ordered by path.
    Volumes {
        /// One row for each.
        rows: Vec<VolumeRow>,
        /// The names of the nodes that did not answer.
        silent: Vec<String>,
    },
    /// What `dunlin status` shows.
    Health(Vec<HealthRow>),
    /// A remark for people about a command that goes on.
    Note(String),
    /// What the user should know of a command that goes on, such as before switching a drained node off.
    Warning(Problem),
    /// How the cluster votes.
    Voting {
        /// The names of the witnesses.
        witnesses: Vec<String>,
        /// Whether the others notice when a node dies. Two nodes without a witness do not.
        deaths_are_noticed: bool,
        /// The names of the members that vote now.
        voters: Vec<String>,
    },
    /// The names of the nodes whose death would not be noticed, because no voter has got their beats yet.
    Unwatched(Vec<String>),
    /// The directories that the nodes share.
    Shared {
        /// The name of the node that answers.
        node: String,
        /// Their paths. With `/` among them, no node has files of its own.
        directories: Vec<String>,
    },
    /// The paths between the nests that have been probed, in each direction.
    Paths(Vec<PathRow>),
    /// The state of a move that goes on.
    Progress(MoveProgress),
    /// The move is done. There is one report for each process.
    Moved(Vec<MoveReport>),
    /// Whether a process can move.
    Verdict {
        /// What prevents the move; empty if nothing does.
        obstacles: Vec<Obstacle>,
        /// What the user should know about the process after a move, as sentences.
        notes: Vec<String>,
        /// The pause of a move that is possible.
        #[serde(default)]
        forecast: Option<PauseForecast>,
    },
    /// The move was refused before the freeze. The process still runs where it was.
    Refused(Vec<Obstacle>),
    /// The node's state.
    Status(NodeStatus),
    /// The gateway's table.
    Gateway {
        /// The name of the gateway.
        node: String,
        /// The addresses by which the world reaches the cluster.
        outside: Vec<String>,
        /// One row for each entry.
        rows: Vec<GatewayRow>,
    },
    /// The next events of each node, in no order across nodes.
    Events {
        /// Those that the caller may see.
        events: Vec<ClusterEvent>,
        /// What to ask with for those after them.
        seen: Seen,
        /// Whether there are more at present.
        has_more: bool,
        /// The names of the nodes that did not answer.
        silent: Vec<String>,
    },
    /// A token, and the address at which it can be used.
    Token {
        /// The address of the node that has made it.
        address: std::net::SocketAddr,
        /// The token as text, see [`crate::members::Token`].
        token: String,
    },
    /// The request was carried out, and there is nothing else to report.
    Done,
    /// The request failed.
    Error(Failure),
}

impl Reply {
    /// Whether the daemon ends the connection after this reply.
    pub fn is_last(&self) -> bool {
        match self {
            Reply::Started { .. }
            | Reply::Output { .. }
            | Reply::InputTaken { .. }
            | Reply::Progress(_)
            | Reply::Note(_)
            | Reply::Chunk(_)
            | Reply::Warning(_)
            | Reply::Planned(_)
            | Reply::Left { .. } => false,
            Reply::Exited(_)
            | Reply::Processes { .. }
            | Reply::Nodes { .. }
            | Reply::Ended { .. }
            | Reply::Inspected(_)
            | Reply::Restarted(_)
            | Reply::Programs(_)
            | Reply::Slept(_)
            | Reply::Checkpoints { .. }
            | Reply::Projects(_)
            | Reply::Health(_)
            | Reply::Reboots(_)
            | Reply::Volumes { .. }
            | Reply::Directories(_)
            | Reply::Voting { .. }
            | Reply::Unwatched(_)
            | Reply::Shared { .. }
            | Reply::Paths(_)
            | Reply::Balancing { .. }
            | Reply::Verdicts(_)
            | Reply::Moved(_)
            | Reply::Verdict { .. }
            | Reply::Refused(_)
            | Reply::Status(_)
            | Reply::Gateway { .. }
            | Reply::Events { .. }
            | Reply::Done
            | Reply::Token { .. }
            | Reply::Error(_) => true,
        }
    }
}

/// An entry of the gateway's table: a socket that packets from outside are steered to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRow {
    /// `tcp` or `udp`.
    pub proto: String,
    /// The version of IP, 4 or 6.
    pub ip: u8,
    /// The port. It is the same on the outside address and on the inside address.
    pub port: u16,
    /// The peer of a connection. `None` if the socket receives from everybody.
    pub peer: Option<String>,
    /// The name of the node that has the socket.
    pub node: String,
    /// Whether the gateway holds the packets because the socket is moving.
    pub held: bool,
    /// Whether the gateway made the entry itself when it saw the first packet.
    pub learned: bool,
    /// The epoch of the last news about the socket. News with a greater epoch replaces older news.
    pub epoch: u64,
    /// The number of packets steered.
    pub packets: u64,
    /// The number of bytes steered.
    pub bytes: u64,
    /// The time since the last packet, in milliseconds.
    pub idle_ms: Option<u64>,
}

/// The state of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The name that people use for the node.
    pub name: String,
    /// The number that messages use for the node.
    pub slot: Slot,
    /// The cluster's modulus.
    pub modulus: u16,
    /// dunlin's version.
    pub version: String,
    /// The PID of the daemon, as the node's host sees it.
    pub daemon_pid: i32,
    /// The PID of the nest's init, as the node's host sees it.
    pub init_pid: i32,
    /// The number of processes in the nest.
    pub processes: u32,
    /// The configured peers by name, and whether each one answers.
    pub peers: BTreeMap<String, bool>,
    /// The keys of its configuration that only a new nest takes up.
    #[serde(default)]
    pub awaits_reboot: Vec<String>,
}
