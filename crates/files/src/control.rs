//! The messages between a daemon and the file service of its node, on `files.sock`.
//!
//! A connection carries one [`Order`] at a time. What an order has lent or announced ends with its connection.

use crate::wire::{EntryName, RangeLock};
use dunlin_proto::form;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::NodeKey;
use dunlin_proto::traces::RemoteTraces;
use dunlin_proto::volumes::{Offer, Standing, VolumeId};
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
pub const IDENTIFY: u32 = dunlin_sys::description_locks::served::IDENTIFY;
/// It may have record locks.
pub const HAS_RECORDS: u64 = 1;
/// Each read and write comes to the service.
pub const IS_UNCACHED: u64 = 2;
/// Other nodes use its offset.
pub const SHARES_OFFSET: u64 = 4;

/// How many device numbers a view has at most.
pub const MAX_DEVICES: usize = 32;

/// The files that a view shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FileSet {
    /// The file root of this node.
    Root(Slot),
    /// A volume, whichever node has it.
    Volume(VolumeId),
}

/// What a connection between two services carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Traffic {
    /// The calls of the caller's view.
    Calls(FileSet),
    /// The steps of a copy from the caller.
    Copy(VolumeId),
}

/// What the daemon asks of the service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// The answer is [`Fulfilled::Welcome`]. From now on, the service sends [`Wish`]es on this connection.
    Listen,
    /// Only these nodes live. The files of the others give EIO, and what they have open here is closed.
    Living(Vec<Slot>),
    /// Comes with a TCP connection to the service of this node, which will prove this key.
    Call(Slot, NodeKey, Traffic),
    /// The same for a connection from that service.
    Answer(Slot, NodeKey, Traffic),
    /// Comes with the FUSE device of a new view.
    Serve(FileSet),
    /// The view never looks up this directory again, because something is mounted on it. A failed lookup would unmount that.
    Pin(FileSet, Vec<u8>),
    /// Undoes that, but for the directories above.
    Unpin(FileSet, Vec<u8>),
    /// A sandbox has a mount at or below this name of this node. Only its removal may take that off.
    KeepName(FileSet, EntryName, u64),
    /// These are the inode numbers of the mount namespaces that are no sandboxes.
    Outside(Vec<u64>),
    /// An order about one volume.
    Volume(VolumeId, VolumeOrder),
    /// Comes with a file of this node (O_PATH). The answer is its node in this set.
    LendNode(FileSet),
    /// Comes with an open file description of this node. The answer is its opening.
    LendOpening(FileSet, u64),
    /// The answer comes with this node of our own files (O_PATH).
    ReclaimNode(u64),
    /// The answer comes with this opening of our own files.
    ReclaimOpening(u64),
    /// The answer is the present path of a node.
    Locate(FileSet, u64),
    /// What the next requests of this thread of the daemon mean.
    Expect(FileSet, u32, Option<Expectation>),
    /// Makes blank handles stand for openings. Writes will have the given rights.
    Bind(FileSet, Vec<(u64, u64, Rights)>),
    /// The record locks that the process with this PID on the machine can set again through this handle.
    Records(FileSet, u64, i32),
    /// [`IDENTIFY`] for many handles, each after its node. The answer has their openings, or 0 for one that may have record locks
    /// or shares its offset.
    PlainOpenings(FileSet, Vec<(u64, u64)>),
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
    ShareOffset(FileSet, u64, (i32, i32), bool),
    /// A process has come from another node, and can map this node of our own files or of a volume here. The answer comes when that node has no
    /// pages of it. It is EBUSY if a third one maps the file for writing.
    TakeHome(FileSet, u64, Slot),
    /// The answer is how many microseconds the process with this PID on the machine has waited for other nodes, within so
    /// many past ones. ERANGE if that is too long ago.
    Waits(i32, u64),
    /// The answer is [`Fulfilled::Recalls`].
    Recalls(FileSet),
    /// Keeps other nodes from a lock of our own files, and holds up each open(2) of its file here.
    Guard(GuardedLock),
    /// The answer is [`Fulfilled::Openers`], without the processes that have these PIDs on the machine.
    FindOpeners(Vec<i32>),
    /// Ends the guard before the connection ends.
    Unguard,
    /// syncfs(2) of a node, or sync(2) without one, for the thread with this TID on the machine. It can take any time.
    Sync(FileSet, Option<u64>, u32),
    /// Comes with the FUSE device of one more file system of a view, whose files have this device number.
    ServeDevice(FileSet, u64),
    /// The answer is such a number under which the kernel has this node, or 0 for the view's first. ENOENT if it has no such node.
    DeviceOf(FileSet, u64),
    /// Views will mount these mounts of the nest. That must not keep them busy.
    Loosen(Vec<u64>),
    /// F_GETLK of a node through a handle, for the process with this PID on the machine. The answer is [`Fulfilled::Holder`].
    TestLock(FileSet, (u64, u64), i32, RangeLock),
    /// The same for the file of this node with this device and inode number.
    TestOwnLock((u64, u64), RangeLock),
    /// The answer comes with the file (O_PATH) of a [`Wish::Opener`], if that thread still waits.
    AwaitedFile(i32),
    /// Ends the call of that thread with EPERM.
    DenyOpen(i32),
    /// The answer is 1 if another node may map any of our own files for writing, or else 0.
    HasLockouts,
    /// Answers [`Wish::Traces`] with [`Fulfilled::Traces`], which the service then forgets.
    TakeTraces,
    /// [`Order::KeepName`] for each name of a path, with the node that its last lookup has found. A new one could fail.
    KeepPath(FileSet, Vec<u8>),
    /// The move is given up. The answer comes when the openings that only it has lent are closed, even if the destination has bound them.
    CloseLent,
}

/// How many processes [`Fulfilled::Openers`] has at most.
pub const MOST_OPENERS: usize = 1000;
/// A record lock that passes between the kernel and the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardedLock {
    /// An opening of its file.
    pub opening: u64,
    /// The volume of that file, unless it is of the file root.
    #[serde(default)]
    pub volume: Option<VolumeId>,
    /// The PID of the process in the nest.
    pub pid: i32,
    /// Its range.
    pub lock: RangeLock,
    /// Whether the process leaves this node. The guard then lasts until its copy has the lock.
    pub is_leaving: bool,
}

/// What the daemon asks about a volume. An order with a [`Standing`] fails if that has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeOrder {
    /// Comes with its directory (O_PATH).
    Open(VolumeSetup),
    /// The answer comes with that directory, if the service has it.
    Directory,
    /// A mount with this device number is about to cover it.
    Cover(u64),
    /// Tells the view where its calls go.
    Follow {
        /// The node that has the volume.
        owner: Slot,
        /// Whether the calls are to fail.
        is_dead: bool,
        /// A clause that names both, for the user of a program whose call works only there.
        whereabouts: String,
    },
    /// The answer is [`Fulfilled::Volume`].
    Status,
    /// The service answers the calls of this epoch.
    Serve(Standing, u64),
    /// Another node is the owner in this epoch.
    Cede(Standing, u64),
    /// All calls fail.
    Fail,
    /// The answer is a number of bytes that its files take at least.
    Measure,
    /// Fails if a copy of so many bytes would be refused.
    CheckRoom(u64),
    /// Removes an old copy.
    Prune,
    /// It is no volume any more.
    Forget,
    /// The next connection for a copy to this node begins one. It lasts as long as this connection, which takes the next four orders.
    /// The descriptor has the programs for the record of writes.
    Lead(Slot),
    /// Stores this offer.
    Offer(Offer),
    /// Adds a task. The answer is [`Fulfilled::Copy`] if an obstacle keeps it from beginning.
    Post(CopyTask),
    /// Waits a moment until all tasks are done. The answer is [`Fulfilled::Copy`].
    AwaitTasks,
    /// Ends the copy, and has it removed unless there was an old one.
    Discard,
    /// The move of this offer is aborted.
    Withdraw(Offer),
    /// It is committed.
    Give(Offer),
    /// The answer comes with a file that has a [`Renumbering`](dunlin_sys::stat_shim::renumbering::Renumbering): what the view shows
    /// of the files on this node's disk.
    Numbers,
    /// The same for the files that an arriving copy has changed since. The answer has the inode numbers of those that have lost a
    /// name, unless they are too many.
    News,
    /// Waits a moment until the copy here is whole for this offer. The answer is [`Fulfilled::Copy`].
    AwaitWhole(Offer),
    /// Its move is committed, so that copy is the volume.
    Take(Offer),
    /// The answer comes with this node (O_PATH).
    ReclaimNode(u64),
    /// The answer comes with this opening.
    ReclaimOpening(u64),
}

/// What the owner's service does for a move, in this order. PIDs are those on the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyTask {
    /// Before the connection: begins to record the changes of all files.
    Survey,
    /// After that: the receiver has a copy of the file system's blocks, from after a sync that has followed the survey.
    Vouch,
    /// Rounds, until the copy is close or comes no closer. Looks for other users than these processes that /proc does not show.
    Approach(Vec<i32>),
    /// One round, so that the destination finds the files of the plans.
    Round,
    /// Looks for other users than these processes, and approaches once more.
    Prepare(Vec<i32>),
    /// The processes have stopped. The calls of other nodes are held, and each further change is an obstacle.
    Still,
    /// Sends the last changes.
    LastRound,
    /// The processes are captured. Waits until the destination has all changes.
    Settle,
    /// They are parked, and the move has its record. Has the destination store that its copy is whole.
    Seal {
        /// For which offer.
        offer: Offer,
        /// The processes.
        members: Vec<i32>,
        /// Whether both copies are compared first.
        verifies: bool,
    },
    /// The offer is withdrawn, and the rounds go on. The service adds this task itself.
    Resume,
}

/// How far a copy is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyReport {
    /// So many bytes are left of the present round.
    Working(u64),
    /// All is done. The last round has taken so many microseconds.
    Done(u64),
    /// This obstacle may pass, and the copy goes on.
    Hindered(String),
    /// The copy has ended for this reason.
    Failed(String),
}

/// What a service must know of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSetup {
    /// The service's node.
    pub own: Slot,
    /// The volume's user.
    pub user: u32,
    /// Whether the content of the directory becomes its files.
    pub is_new: bool,
    /// Whether the directory is an overlay on the image of a container.
    #[serde(default)]
    pub is_layer: bool,
    /// Whether it is in a copy of the owner's disk. Its files are then an old copy, whatever their state says.
    #[serde(default)]
    pub is_branch: bool,
}

/// What a service knows of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeStatus {
    /// Its node's part.
    pub standing: Standing,
    /// The node to which it copies the volume, and the bytes that are left of the present round.
    pub sending: Option<(Slot, u64)>,
    /// Whether a copy is arriving.
    pub is_receiving: bool,
    /// Whether files are set aside.
    pub has_old_copy: bool,
    /// Whether a client has a file open.
    pub has_open_files: bool,
}

/// How a view answers a thread of the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expectation {
    /// This name leads to this node.
    Name(EntryName, u64),
    /// An open gives a *blank* handle of this node, which has no opening yet.
    Blank(u64),
    /// A name in the root is an empty directory. A socket file that is made below it is this node.
    Socket(u64),
    /// The first name leads to this node, and the second is free unless it is kept. A rename does not reach the server.
    Rename([EntryName; 2], u64),
}

/// The result of an [`Order`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fulfilled {
    /// The order has no result.
    Done,
    /// It has failed with this error number.
    Failed(i32),
    /// It has failed for this reason.
    Refused(String),
    /// Describes a volume.
    Volume(VolumeStatus),
    /// Describes the service.
    Welcome(ServiceIdentity),
    /// A node or an opening.
    Number(u64),
    /// Several of them.
    Numbers(Vec<u64>),
    /// A path.
    Path(Vec<u8>),
    /// Locks.
    Locks(Vec<RangeLock>),
    /// The mapped nodes of a view that it has given back for other clients, each with how often.
    Recalls(Vec<(u64, u64)>),
    /// The PIDs on the machine of processes that have a guarded file open, each with the opening of its lock.
    Openers(Vec<(i32, u64)>),
    /// The lock that is in the way, with the PID of its holder in the nest. The order fails if the kernel knows the answer.
    Holder(Option<(RangeLock, i32)>),
    /// What other nodes have changed in the file root.
    Traces(Vec<RemoteTraces>),
    /// How far a copy is.
    Copy(CopyReport),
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wish {
    /// A connection to the service of this node, for a view.
    Connection(Slot, FileSet),
    /// The standing in a volume has changed. This wish is not repeated.
    Volumes,
    /// The kernel is to drop the unused names of this view, because each costs its server a descriptor.
    Prune(FileSet),
    /// Comes with a connection that has a [`SocketCall`], and takes its [`SocketVerdict`].
    Socket,
    /// A mapped file was recalled, so another node may change the word of a futex. This wish comes at most once a second.
    Recalls,
    /// The kernel has this [kept](Order::KeepName) name for this node, and is to get the present one.
    Follow(FileSet, EntryName, u64),
    /// The points of all new mounts are to be [kept](Order::KeepName). Comes with a pipe, which is to be closed afterwards.
    MountPoints,
    /// The view of this node may lack a mount. With `true`, those that it has may be of lost nodes. It comes with such a pipe.
    Devices(Slot, bool),
    /// The thread with this TID on the machine waits in open(2), because another node maps that file of the file root.
    Opener(i32),
    /// Other nodes have changed files of the file root. This wish is not repeated before [`Order::TakeTraces`].
    Traces,
}

/// A system call on a socket file or a named pipe in the view of a file root. Its thread waits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketCall {
    /// The node of the file root, unless there is a `volume`.
    pub root: Slot,
    /// The volume of a socket file.
    #[serde(default)]
    pub volume: Option<VolumeId>,
    /// The caller's PID on this machine.
    pub process: i32,
    /// Its TID.
    pub thread: i32,
    /// Its descriptor of the socket.
    pub descriptor: i32,
    /// Its rights.
    pub rights: Rights,
    /// What it does.
    pub act: SocketAct,
}

impl SocketCall {
    /// The `root` of a call in a volume.
    pub const OF_VOLUME: Slot = Slot(0);
}

/// See [`SocketCall`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SocketAct {
    /// connect(2) to this node.
    Connect(u64),
    /// bind(2).
    Bind {
        /// The name of the new file.
        at: EntryName,
        /// Its permissions.
        mode: u32,
        /// The path that the program has passed.
        address: Vec<u8>,
    },
    /// open(2) of the named pipe with this node, with these flags. The call has no descriptor.
    Open(u64, u32),
    /// sendto(2) or a similar call to this node. It has the number of the call, and its flags.
    Send(u64, i64, u32),
}

/// How a [`SocketCall`] goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SocketVerdict {
    /// It concerns only the sockets of this node.
    Local,
    /// The node of the file root has made the same call.
    Relayed,
    /// The service is to ask again.
    Again,
    /// It has failed on the node of the file root, with this error number.
    Failed(i32),
}

/// Sends one message, with descriptors.
pub fn send(socket: impl AsFd, message: &impl Serialize, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    fdpass::send(socket, &form::encode(message)?, fds, None, true)
}

/// Waits for one message, and takes its last descriptor.
pub fn receive<T: DeserializeOwned>(socket: impl AsFd) -> io::Result<(T, Option<OwnedFd>)> {
    let mut received = fdpass::receive(socket, true)?;
    Ok((form::decode(&received.bytes)?, received.fds.pop()))
}
