//! The messages of the move protocol, between the source, the destination and the home of a process.
//!
//! `dunlin_cluster::relocation` decides when to send them. The payloads hold the state of processes and are opaque
//! here.
//!
//! Every message of a move carries its [`MoveId`]. One node may play several roles, so a message also says which role
//! speaks to which. Messages can be lost, delayed, duplicated and reordered, so the meaning of each depends on its own
//! fields only.

use crate::control::{ExitStatus, Obstacle};
use crate::ids::{Incarnation, MoveId, Pid, Slot};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// Why a step of a move failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// For people.
    pub text: String,
    /// The cause is temporary: another attempt may succeed.
    #[serde(default)]
    pub is_passing: bool,
    /// The obstacles, if they are the cause. The move then counts as refused.
    #[serde(default)]
    pub obstacles: Vec<Obstacle>,
    /// The move was a trial, and has come as far as its commit.
    #[serde(default)]
    pub ends_trial: bool,
}

impl Reason {
    /// A cause that is temporary.
    pub fn passing(text: impl Into<String>) -> Reason {
        Reason {
            is_passing: true,
            ..Reason::from(text)
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl<T: Into<String>> From<T> for Reason {
    fn from(text: T) -> Reason {
        Reason {
            text: text.into(),
            is_passing: false,
            obstacles: Vec::new(),
            ends_trial: false,
        }
    }
}

/// The most processes in one move. A longer list from a peer is refused.
pub const MAX_MEMBERS: usize = 4096;

/// The most ids that a moving process may hold besides its PID.
pub const MAX_IDS: usize = 65_536;

/// One message between two daemons, or from a daemon to itself. The first field names the move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveMsg {
    /// Requests a lease, an abort, or confirms the outcome.
    SourceToHome(MoveId, SourceToHome),
    /// Takes the destination through the steps of the move.
    SourceToDestination(MoveId, SourceToDestination),
    /// Reports how each step went.
    DestinationToSource(MoveId, DestinationToSource),
    /// Asks whether the rebuilt processes may run.
    DestinationToHome(MoveId, DestinationToHome),
    /// Answers the source, or tells it the outcome.
    HomeToSource(MoveId, HomeToSource),
    /// Answers the destination.
    HomeToDestination(MoveId, HomeToDestination),
    /// Tells the homes of other ids that moved along. Also their replies to the home that decided.
    HomeToHome(MoveId, HomeToHome),
    /// Reports an event. The sender repeats it until it is confirmed.
    Notice(Notice),
    /// Confirms the notice that it contains.
    Noted(Notice),
}

impl MoveMsg {
    /// The move that the message is about; `None` for the end of a process.
    pub fn move_id(&self) -> Option<MoveId> {
        match self {
            MoveMsg::SourceToHome(id, _)
            | MoveMsg::HomeToSource(id, _)
            | MoveMsg::SourceToDestination(id, _)
            | MoveMsg::DestinationToSource(id, _)
            | MoveMsg::DestinationToHome(id, _)
            | MoveMsg::HomeToDestination(id, _)
            | MoveMsg::HomeToHome(id, _)
            | MoveMsg::Notice(Notice::Drained { move_id: id, .. })
            | MoveMsg::Noted(Notice::Drained { move_id: id, .. }) => Some(*id),
            MoveMsg::Notice(Notice::Ended { .. }) | MoveMsg::Noted(Notice::Ended { .. }) => None,
        }
    }
}

/// A process of a requested move, as the source's process table has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The PID on all nodes.
    pub pid: Pid,
    /// The incarnation in the source's process table.
    pub incarnation: Incarnation,
}

/// A process of a move, as it was frozen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The PID on all nodes.
    pub pid: Pid,
    /// The incarnation before the move. A commit raises it.
    pub incarnation: Incarnation,
    /// All other ids that must not be given out while the process lives: its threads, its process group and its
    /// session.
    pub ids: Vec<Pid>,
    /// The earlier moves whose left-behind pages the process still needs. Each id names the node that has them.
    pub images: Vec<MoveId>,
    /// Every home that keeps an entry for the process: the homes of the ids above, and of ids that it had earlier.
    pub homes: BTreeSet<Slot>,
}

/// Where a process is after a committed move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryChange {
    /// The PID on all nodes.
    pub pid: Pid,
    /// The incarnation that the commit gave it.
    pub incarnation: Incarnation,
    /// The node where it runs.
    pub node: Slot,
    /// As [`Member::ids`].
    pub ids: Vec<Pid>,
    /// As [`Member::homes`].
    pub homes: BTreeSet<Slot>,
}

/// From the source to the home of the root process. That home decides for all processes of the move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceToHome {
    /// Asks for permission to move these processes.
    Lease {
        /// The node that is to take them.
        destination: Slot,
        /// The processes, the root first. Children that they fork later may come along.
        claims: Vec<Claim>,
    },
    /// Gives up the move. The home records the abort, unless it has recorded the commit. It answers with the outcome.
    Abort,
    /// The source has stored the outcome, so that it survives a restart of the daemon. The home may forget the move.
    OutcomeNoted,
}

/// From the home to the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HomeToSource {
    /// The move may begin. The home's entries are marked as moving.
    Leased,
    /// The move may not begin. Nothing has changed.
    LeaseRefused(LeaseRefusal),
    /// Asks whether the move goes on. A source that does not know the move answers [`SourceToHome::Abort`].
    StillMoving,
    /// The final decision. Repeated until the source confirms it.
    Outcome(Outcome),
}

/// A home's decision about a move. It is made once and never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Only the destination's copy may run. Every process has its next incarnation.
    Committed,
    /// Only the source's copy may run.
    Aborted {
        /// The processes that have an entry at this home, with their raised incarnations.
        raised: Vec<Claim>,
    },
}

/// Why a home refused a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LeaseRefusal {
    /// This node is not the home of the first process.
    #[error("this node is not the home of the first process; hint: all nodes need the same modulus")]
    NotHome,
    /// The home has no entry for the process. It never left its home, or it has ended.
    #[error("process {pid} has no entry at its home: it never left it, or it has ended")]
    Unknown {
        /// The process without an entry.
        pid: Pid,
    },
    /// The home's entry says that the process is not on the source.
    #[error("process {pid} is on {at}; hint: ask that node")]
    NotThere {
        /// The process that is elsewhere.
        pid: Pid,
        /// The node that has it.
        at: Slot,
    },
    /// Another move has the process.
    #[error("process {pid} is already being moved by {move_id}; hint: wait for that move to end")]
    Busy {
        /// The process that is moving.
        pid: Pid,
        /// The other move.
        move_id: MoveId,
    },
    /// The source and the home have different incarnations for the process. One of them lacks the latest news.
    #[error("process {pid} is in incarnation {} at its home; hint: try again", .actual.0)]
    Incarnation {
        /// The process in question.
        pid: Pid,
        /// Its incarnation at the home.
        actual: Incarnation,
    },
    /// The home's table of moves is full.
    #[error("the home has too many moves open; hint: try again when some have ended")]
    TooManyMoves,
    /// The list of processes is empty, too long or has duplicates, or the destination is the source.
    #[error("the request makes no sense: no process, too many of them, twice the same, or a move on the spot")]
    Invalid,
}

/// From the source to the destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceToDestination {
    /// Asks whether the destination can take the processes.
    Propose {
        /// The node that will decide about the move.
        home: Slot,
        /// A description of the processes.
        #[serde(with = "crate::bytes")]
        payload: Vec<u8>,
    },
    /// Asks the destination to build what it can while the processes still run on the source.
    Prepare {
        /// What to build.
        #[serde(with = "crate::bytes")]
        payload: Vec<u8>,
    },
    /// The processes are frozen. The destination finishes and verifies its copies, then asks the home for the commit.
    Essence {
        /// The processes, the root first.
        members: Vec<Member>,
        /// The state that changed since the preparation.
        #[serde(with = "crate::bytes")]
        payload: Vec<u8>,
    },
    /// Cancels the move. A destination that has already asked the home ignores it and follows the home's decision.
    Cancel,
    /// Asks whether the processes run on the destination.
    DoesItRun,
}

/// From the destination to the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DestinationToSource {
    /// The destination can take the processes.
    Accept {
        /// For the source's capture of the processes.
        #[serde(with = "crate::bytes")]
        payload: Vec<u8>,
    },
    /// The destination cannot take the processes.
    Refuse {
        /// The reasons; never empty.
        obstacles: Vec<Obstacle>,
    },
    /// Everything is built that can be built before the freeze.
    Prepared {
        /// For the source's capture of the processes.
        #[serde(with = "crate::bytes")]
        payload: Vec<u8>,
    },
    /// A step failed. The destination has destroyed its copies. It did not ask for the commit and never will.
    Failed {
        /// The cause, for people.
        why: Reason,
    },
    /// The destination does not know the move, or has already forgotten it.
    Unknown,
    /// The processes run on the destination.
    Resumed,
}

/// From the destination to the home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DestinationToHome {
    /// The copies are complete and verified. Asks whether they may run, and repeats the question until it is answered.
    Commit {
        /// The processes, the root first.
        members: Vec<Member>,
    },
    /// The processes run. Or they have ended, and the destination will tell every node concerned.
    Resumed,
    /// The destination's daemon was restarted and found no copy. The copy never ran, or it has ended since.
    Gone,
}

/// From the home to the destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HomeToDestination {
    /// The move is committed: run the copies.
    Granted,
    /// The move is aborted: destroy the copies.
    Denied,
    /// Confirms [`DestinationToHome::Resumed`].
    ResumedNoted,
    /// Confirms [`DestinationToHome::Gone`].
    GoneNoted {
        /// Whether the move was committed. If so, the process itself is gone, and the destination must report its end.
        /// If not, the process still runs on the source.
        committed: bool,
    },
}

/// Between the home that decided and the homes of other ids that moved along.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HomeToHome {
    /// The new places of processes, to the home that has entries of them. The receiver drops entries with an older
    /// incarnation than its own.
    EntriesChanged {
        /// The processes.
        entries: Vec<EntryChange>,
    },
    /// Confirms [`HomeToHome::EntriesChanged`].
    EntriesNoted,
    /// As [`HomeToHome::EntriesChanged`], for one home. If that home is dead, its heir gets the message.
    EntriesChangedFor {
        /// The home that has entries of these processes.
        home: Slot,
        /// The processes.
        entries: Vec<EntryChange>,
    },
    /// Confirms [`HomeToHome::EntriesChangedFor`].
    EntriesNotedFor {
        /// The home that the message was for.
        home: Slot,
    },
}

/// An event of one process. The sender repeats it until it is confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Notice {
    /// To the source of `move_id`: the pages that the process left there are no longer needed.
    Drained {
        /// The move that left the pages behind.
        move_id: MoveId,
        /// The process that needed them.
        pid: Pid,
    },
    /// To every home that has an entry for the process: the process has ended.
    Ended {
        /// The PID on all nodes.
        pid: Pid,
        /// The incarnation in which it ended.
        incarnation: Incarnation,
        /// How it ended.
        ending: Ending,
    },
}

/// How a moved process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Ending {
    /// It exited or was killed by a signal.
    Exited(ExitStatus),
    /// It was lost with the daemon that held its only copy, after the commit and before the resume.
    Lost,
}
