//! The messages between daemons.
//!
//! Every connection proves who is at its ends before anything else is read (the crate `transport`). Then the caller sends a [`Hello`] that names its purpose, and a [`Welcome`] that answers it. The [`Purpose`]
//! decides what follows.
//!
//! A peer is trusted about *its own* processes and about the users of its own control socket, and about nothing else.

use crate::control::ExitStatus;
pub use crate::control::Starter;
use crate::endpoint::Endpoint;
use crate::ids::{ImageId, MoveId, Slot};
use serde::{Deserialize, Serialize};

/// The first frame of every connection between daemons.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The caller's [`crate::PROTOCOL`].
    pub protocol: u32,
    /// The caller's [`crate::OLDEST_PROTOCOL`].
    pub oldest: u32,
    /// The name of the caller's cluster.
    pub cluster: String,
    /// The caller's slot.
    pub from: Slot,
    /// A random number that each daemon draws when it starts. A new number means that the old daemon's memory is lost.
    pub boot: u64,
    /// What the connection is for.
    pub purpose: Purpose,
}

/// The purpose of a connection, which decides what follows the [`Welcome`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// Requests. The caller sends the next one after the reply to the last.
    Rpc,
    /// One [`control::Request`](crate::control::Request) of a user of the calling node, and its replies, as over
    /// `control.sock`.
    Command(Caller),
    /// A run whose caller is on the calling node: his limits, the [`RunSpec`](crate::control::RunSpec), and then the bytes
    /// as over `control.sock`.
    Run(Starter),
    /// The messages of the move protocol, in one direction: [`crate::relocation::MoveMsg`] frames.
    Relocation,
    /// The plans and the essences of one move, in one direction. Each process has a frame.
    State(MoveId),
    /// The pages of one image.
    Pages(ImageId),
    /// The messages about the pages of segments, in one direction.
    Segments,
}

/// The answer to a [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Welcome {
    /// The connection can be used.
    Accepted {
        /// The called daemon's random number, as [`Hello::boot`].
        boot: u64,
    },
    /// The called daemon closes the connection.
    Refused {
        /// For people. In lower case; it names the object.
        reason: String,
    },
}

/// The user who made a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The real user id.
    pub uid: u32,
    /// The effective user id. It differs from the real one if a set-user-ID program sends a signal.
    pub euid: u32,
    /// Whether the caller may act on every user's processes: root, a sender with CAP_KILL, or dunlin itself.
    pub privileged: bool,
}

impl Caller {
    /// dunlin itself, passing on what was already permitted.
    pub const SYSTEM: Caller = Caller {
        uid: 0,
        euid: 0,
        privileged: true,
    };

    /// A user of the control socket. Root is privileged.
    pub fn user(uid: u32) -> Caller {
        Caller {
            uid,
            euid: uid,
            privileged: uid == 0,
        }
    }
}

/// News about where a socket is, for the nodes that steer packets to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SocketNews {
    /// The socket is on `node`.
    At {
        /// The protocol, port and peer of the socket.
        endpoint: Endpoint,
        /// The node that has it.
        node: Slot,
        /// News with a greater epoch replaces older news.
        epoch: u64,
    },
    /// The socket was closed on the calling node and exists on no other.
    Closed {
        /// The protocol, port and peer of the socket.
        endpoint: Endpoint,
    },
}

/// What a parent learns about a child by wait(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The child has ended.
    Ended(ExitStatus),
    /// A signal stopped the child.
    Stopped,
    /// SIGCONT resumed the child.
    Continued,
}

/// What a home knows about where a process is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Located {
    /// The process is on this node.
    At(Slot),
    /// The process ended a short time ago.
    Ended {
        /// How it ended.
        status: ExitStatus,
        /// The user whose process it was.
        uid: u32,
    },
    /// The home knows no such process.
    Nowhere,
}

/// How far the drain of a moved process has come.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PostCopy {
    /// The number of pages that were elsewhere when the process arrived.
    pub pages_total: u64,
    /// The number of pages that still are elsewhere.
    pub pages_left: u64,
    /// The number of pages that the process had to wait for.
    pub pages_faulted: u64,
    /// The number of pages that arrived before the process needed them.
    pub pages_pushed: u64,
    /// The recent transfer rate.
    pub bytes_per_second: u64,
    /// How long a fault made the process wait, in microseconds.
    pub fault_us: crate::control::Quantiles,
    /// The sum of those waits.
    #[serde(default)]
    pub waited_ms: Option<f64>,
    /// The longest time in which they have followed each other.
    #[serde(default)]
    pub stall_ms: f64,
    /// The pager has nothing left to do for this process.
    pub finished: bool,
    /// The number of pages that `verify` compared with the original before the process ran; `None` without `verify`.
    pub verified_pages: Option<u64>,
    /// What the destination did during the freeze.
    pub steps: Vec<crate::control::Step>,
    /// How long the process had been running when the destination told the source, in microseconds.
    pub told_after_us: f64,
}
