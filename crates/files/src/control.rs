//! The messages between a daemon and the file service of its node, on `files.sock`.
//!
//! A connection carries one [`Order`] at a time. What an order has lent or announced ends with its connection.

use crate::wire::{EntryName, RangeLock};
use dunlin_proto::form;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::NodeKey;
use dunlin_sys::fdpass;
use dunlin_sys::rights::Rights;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The socket of the service, in the state directory.
pub const SOCKET_NAME: &str = "files.sock";
/// The log of the service, in the state directory.
pub const LOG_NAME: &str = "files.log";

/// The ioctl(2) by which an open file of a view tells its handle, its opening, and the following bits.
pub(crate) const IDENTIFY: u32 = 0x8018_d101;
/// It may have record locks.
pub(crate) const HAS_RECORDS: u64 = 1;
/// Each read and write comes to the service.
pub(crate) const IS_UNCACHED: u64 = 2;
/// Other nodes use its offset.
pub(crate) const SHARES_OFFSET: u64 = 4;

/// What the daemon asks of the service. A slot is that of the node whose files a view shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// The answer is [`Fulfilled::Welcome`]. From now on, the service sends [`Wish`]es on this connection.
    Listen,
    /// Only these nodes live. The files of the others give EIO, and what they have open here is closed.
    Living(Vec<Slot>),
    /// Comes with a TCP connection to the service of this node, which will prove this key. It is for a view.
    Call(Slot, NodeKey),
    /// The same, but that service has a view of this node's files.
    Answer(Slot, NodeKey),
    /// Comes with the FUSE device of a new view.
    Serve(Slot),
    /// The view never looks up this directory again, because something is mounted on it. A failed lookup would unmount that.
    Pin(Slot, Vec<u8>),
    /// Comes with a file of this node (O_PATH). The answer is its node.
    LendNode,
    /// Comes with an open file description of this node. The answer is its opening.
    LendOpening(u64),
    /// The answer comes with this node of our own files (O_PATH).
    ReclaimNode(u64),
    /// The answer comes with this opening of our own files.
    ReclaimOpening(u64),
    /// The answer is the present path of a node.
    Locate(Slot, u64),
    /// What the next requests of this thread of the daemon mean.
    Expect(Slot, u32, Option<Expectation>),
    /// Makes blank handles stand for openings. Writes will have the given rights.
    Bind(Slot, Vec<(u64, u64, Rights)>),
    /// The record locks that the process with this PID on the machine can set again through this handle.
    Records(Slot, u64, i32),
    /// The answer comes with a descriptor that is readable while files have changed of which no client has been told. It has
    /// none if the service lets nobody cache.
    NewChanges,
    /// The same for changes that a client has not confirmed.
    UnconfirmedChanges,
    /// The answer comes when no client caches what has changed so far, and all nodes have the shared offsets.
    Settle,
    /// The answer comes with a descriptor that is readable while this node shares an offset with another.
    SharedOffsets,
    /// Comes with an open file description of this node. The answer is 1 if another node uses its offset, or else 0.
    IsOffsetShared,
    /// A handle uses the offset of its opening from now on. A process has the handle as a descriptor. With `true`, the opening
    /// first gets the handle's offset.
    ShareOffset(Slot, u64, (i32, i32), bool),
    /// A process arrives that has the file of this opening mapped for writing. This node gets the next permit for it.
    ReservePermit(Slot, u64),
    /// Fails with EBUSY if a thread waits for the permit of this node. It keeps a page locked, so a lookup would wait too.
    CheckUnawaited(Slot, u64),
    /// Processes return from this node, and can map a node of our own files for writing. They bring these openings of it. With
    /// `true`, they have it mapped. Fails with EBUSY if a process of another node may have it mapped, too.
    AdmitMapper(Slot, u64, Vec<u64>, bool),
}

/// How a view answers a thread of the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expectation {
    /// This name leads to this node.
    Name(EntryName, u64),
    /// An open gives a *blank* handle of this node, which has no opening yet.
    Blank(u64),
}

/// The result of an [`Order`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fulfilled {
    /// The order has no result.
    Done,
    /// It has failed with this error number.
    Failed(i32),
    /// Describes the service.
    Welcome(ServiceIdentity),
    /// A node or an opening.
    Number(u64),
    /// A path.
    Path(Vec<u8>),
    /// Locks.
    Locks(Vec<RangeLock>),
}

/// Identifies a service process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceIdentity {
    /// Its [`VERSION`](crate::wire::VERSION).
    pub version: u32,
    /// The key that it has made at its start.
    pub key: NodeKey,
}

/// What the service asks of the daemon. It asks again if nothing happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wish {
    /// A connection to the service of this node.
    Connection(Slot),
    /// The kernel is to drop the unused names of this view, because each costs its server a descriptor.
    Prune(Slot),
}

pub(crate) fn send(socket: impl AsFd, message: &impl Serialize, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    fdpass::send(socket, &form::encode(message)?, fds, None, true)
}

pub(crate) fn receive<T: DeserializeOwned>(socket: impl AsFd) -> io::Result<(T, Option<OwnedFd>)> {
    let mut received = fdpass::receive(socket, true)?;
    Ok((form::decode(&received.bytes)?, received.fds.pop()))
}
