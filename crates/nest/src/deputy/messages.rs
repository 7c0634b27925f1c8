//! The messages between a daemon and the deputy. They have the [version](crate::wire::VERSION) of init's messages.

use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_sys::ipc::mqueue::QueueOperation;
use dunlin_sys::ipc::mqueue::saved::SavedQueue;
use dunlin_sys::ipc::operation::{Operation, Returned};
use dunlin_sys::ipc::undo::SetAdjustments;
use dunlin_sys::rights::Rights;
use serde::{Deserialize, Serialize};

/// The name of the deputy's socket in the node's state directory.
pub const SOCKET_NAME: &str = "ipc.sock";

/// Identifies a call among those of its node. The next daemon of that node finds the same ticket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ticket {
    /// The calling thread.
    pub tid: Pid,
    /// The id of the seccomp notification. The kernel counts it up from a random start.
    pub id: u64,
}

/// A call of a process on another node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RemoteCall {
    /// The call is made once, however often its ticket comes.
    pub ticket: Ticket,
    /// The calling process, whose end undoes SEM_UNDO.
    pub pid: Pid,
    /// The caller's effective user, groups and capabilities.
    pub rights: Rights,
    /// What it asks for.
    pub operation: RemoteOperation,
    /// What has happened to the caller so far.
    pub caller: CallerState,
}

/// What a call asks for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RemoteOperation {
    /// A call on the POSIX message queue that the daemon exports under this id. The deputy gets a descriptor with it.
    Queue(u64, QueueOperation),
    /// A call on a System V object.
    SystemV(Operation),
}

impl RemoteOperation {
    /// Takes time off the call's timeout.
    pub fn shorten(&mut self, by: std::time::Duration) {
        match self {
            RemoteOperation::SystemV(operation) => operation.shorten(by),
            RemoteOperation::Queue(_, operation) => operation.shorten(by),
        }
    }

    /// Whether the object is shared memory, which has no custodian.
    pub fn is_on_memory(&self) -> bool {
        self.system_v().is_some_and(Operation::is_on_memory)
    }

    /// The call, if it is on a System V object.
    pub fn system_v(&self) -> Option<&Operation> {
        match self {
            RemoteOperation::SystemV(operation) => Some(operation),
            RemoteOperation::Queue(..) => None,
        }
    }
}

/// The state of a thread that has made a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallerState {
    /// It waits for the result.
    Waiting,
    /// It has a signal. A call that blocks ends with EINTR.
    Interrupted,
    /// It will never see the result. What the call has taken is given back.
    Killed,
}

/// How far a call is.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum CallProgress {
    /// It was not made. It is a SETALL, and must come again with so many values.
    NeedsValues(u16),
    /// It has not returned yet.
    Blocked,
    /// It has returned.
    Done(Returned),
}

/// A request to the deputy.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToDeputy {
    /// Makes a call of this node unless it was made before. The answer is `Progress`.
    Call(Slot, Box<RemoteCall>),
    /// Waits a while for blocked calls of this node to return. The answer is `Woken`.
    Await(Slot),
    /// Asks whether a process has adjustments. The answer is `Adjusted`.
    Probe(Pid),
    /// Forgets these calls, and applies the adjustments of these processes. The answer is `Left`.
    Release(DeputyClients),
    /// Like `Call`, in any space. A System V call comes with a descriptor of the namespace.
    CallIn(IpcSpace, Slot, Box<RemoteCall>),
    /// Does nothing. A deputy that answers it knows handovers.
    Ping,
    /// Stops all changes of the objects. The answer is `Paused`.
    Pause(IpcSpace),
    /// Reads the POSIX queue whose descriptor comes along. The answer is `Queue`.
    SaveQueue,
    /// Takes over from another deputy, and pauses. A descriptor of the namespace comes along.
    Adopt(IpcSpace, SavedClients),
    /// Ends a pause.
    Resume(IpcSpace),
    /// Forgets the clients of objects that were removed, and ends a pause.
    Discard(IpcSpace),
    /// Adds the adjustments with which a process has left this node, once for each move.
    AddList(MoveId, SavedList),
    /// Asks for the adjustments of a process that comes to this node. The answer is `List`.
    ReadList(Pid),
    /// Forgets them without applying them.
    ClearList(Pid),
}

/// An IPC namespace in which the deputy makes calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum IpcSpace {
    /// That of the nest.
    Nest,
    /// That in which this node keeps the objects of another one.
    Of(Slot),
}

/// What a deputy keeps for the users of one space.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SavedClients {
    pub(crate) results: Vec<SavedResult>,
    pub(crate) lists: Vec<SavedList>,
}

/// A call that was made, and whose node may send it again.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedResult {
    pub node: Slot,
    pub ticket: Ticket,
    pub user: u32,
    pub result: Returned,
}

/// The adjustments of a process.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedList {
    /// The process.
    pub pid: Pid,
    /// The user for whom the list counts.
    pub user: u32,
    /// Its adjustments.
    pub sets: Vec<SetAdjustments>,
}

/// Those for whom the deputy keeps something.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct DeputyClients {
    /// Calls, with the nodes of their callers.
    pub calls: Vec<(Slot, Ticket)>,
    /// Processes that have used SEM_UNDO.
    pub processes: Vec<Pid>,
}

/// An answer of the deputy.
#[derive(Debug, Serialize, Deserialize)]
pub enum FromDeputy {
    /// How far the call is.
    Progress(CallProgress),
    /// These calls have returned. Each is reported once.
    Woken(Vec<Ticket>),
    /// The id of a set in which the process may have an adjustment.
    Adjusted(Option<i32>),
    /// The remaining clients.
    Left(DeputyClients),
    /// What the next deputy needs.
    Paused(SavedClients),
    /// The adjustments.
    List(Vec<SetAdjustments>),
    /// The queue.
    Queue(SavedQueue),
    /// A request without a result was carried out.
    Done,
    /// Why the request was not carried out.
    Failed(String),
}
