//! The requests between the node of a caller and the node of an object. Each may be repeated, except [`TakeObjects`].

use crate::queues::messages::LevelReading;
use dunlin_nest::deputy::messages::{CallProgress, RemoteCall, SavedClients, Ticket};
use dunlin_peers::{Request, request};
use dunlin_process::relaying::QueueRef;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::ipc::listing::ListedObject;
use dunlin_sys::ipc::mqueue::saved::SavedQueue;
use dunlin_sys::ipc::saved::{IpcLimits, SavedObject};
use dunlin_sys::ipc::{KeyQuery, ObjectKind};
use dunlin_sys::rights::Rights;
use dunlin_tasks::processes::Attached;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Makes a call on an object of the called node, or asks how far it is. The reply has the level of a POSIX message queue.
#[derive(Debug, Serialize, Deserialize)]
pub struct MakeCall {
    /// It is made once, however often the request is repeated.
    pub call: RemoteCall,
    /// The node that has made the object. `None` for shared memory.
    #[serde(default)]
    pub maker: Option<Slot>,
}

impl Request for MakeCall {
    const NAME: &'static str = "ipc call";
    const IS_OF_PROGRAMS: bool = true;
    type Reply = (CallProgress, Option<LevelReading>);
}

/// Waits a while for blocked calls of the calling node to return.
#[derive(Debug, Serialize, Deserialize)]
pub struct AwaitCalls;

request!(AwaitCalls, "ipc await", Vec<Ticket>);

/// Asks a node what it knows of these calls and processes.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckClients {
    pub(crate) tickets: Vec<Ticket>,
    pub(crate) processes: Vec<Pid>,
}

request!(CheckClients, "ipc clients", ClientStates);

/// Those of the calls and processes that are on a node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ClientStates {
    pub(crate) waiting: Vec<Ticket>,
    pub(crate) living: Vec<Pid>,
    pub(crate) zombies: Vec<Pid>,
}

/// What a node knows of a key or a name.
#[derive(Debug, Serialize, Deserialize)]
pub enum NameState<T> {
    /// The node has the object.
    Found(T),
    /// It may be about to make the object.
    Reserved,
    /// It has neither the object nor a reservation.
    Free,
    /// A handover may hide the object.
    Unsure,
}

/// Asks a node for the object with a key. It finds the result of the call: an id, or a negated error number.
#[derive(Debug, Serialize, Deserialize)]
pub struct FindKey {
    pub(crate) query: KeyQuery,
    pub(crate) rights: Rights,
    /// See [`crate::custody::Custody::find`].
    #[serde(default)]
    pub(crate) epochs: u64,
}

request!(FindKey, "ipc key", NameState<i64>);

/// Opens or unlinks a POSIX message queue, if the called node has it.
#[derive(Debug, Serialize, Deserialize)]
pub struct FindQueue {
    pub(crate) name: Vec<u8>,
    pub(crate) intent: QueueIntent,
    pub(crate) rights: Rights,
    /// See [`crate::custody::Custody::find`].
    #[serde(default)]
    pub(crate) epochs: u64,
}

request!(FindQueue, "ipc queue", NameState<FoundQueue>);

/// The call that names a queue.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum QueueIntent {
    /// mq_open(3) with these flags.
    Open(u32),
    /// mq_unlink(3).
    Unlink,
}

/// What the node of a queue has done.
#[derive(Debug, Serialize, Deserialize)]
pub enum FoundQueue {
    /// Nothing, because the caller is on this node.
    Local,
    /// It has checked the caller's rights, and exported the queue.
    Opened(QueueRef),
    /// It has removed the name.
    Unlinked,
    /// Nothing. The call fails with this error number.
    Failed(i32),
}

/// Asks a node for all its objects of a kind.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListObjects {
    pub(crate) kind: ObjectKind,
    /// Only the object with this id is wanted.
    #[serde(default)]
    pub(crate) only: Option<i32>,
}

request!(ListObjects, "ipc list", Vec<ListedObject>);

/// Asks a node how often System V memory is attached there. The reply has only the ids of segments.
#[derive(Debug, Serialize, Deserialize)]
pub struct CountAttachments {
    pub(crate) ids: BTreeSet<i32>,
}

request!(CountAttachments, "ipc attachments", BTreeMap<i32, Attached>);

/// A step of a handover, for the node that receives the objects.
#[derive(Debug, Serialize, Deserialize)]
pub struct TakeObjects {
    pub(crate) maker: Slot,
    /// The handover ends this epoch.
    pub(crate) epoch: u64,
    pub(crate) step: HandoverStep,
}

request!(TakeObjects, "ipc handover", ());

/// The steps, in their order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HandoverStep {
    Begin(IpcLimits),
    Add(IpcItem),
    /// The copy is whole.
    Finish,
    /// The epoch has ended.
    Settle,
}

/// A part of a copy.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum IpcItem {
    Object(SavedObject),
    /// A POSIX message queue. Stand-ins know it as `export`.
    Queue {
        name: Option<Vec<u8>>,
        export: Option<QueueRef>,
        saved: SavedQueue,
    },
    Clients(SavedClients),
}

/// Asks a custodian to hand the caller's objects back.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReturnObjects {}

request!(ReturnObjects, "ipc return", ());
