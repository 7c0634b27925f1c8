//! What the service asks the daemon, and the labels by which it knows when to ask. Each call has a connection of its own.

use crate::wire::{AttributeChange, FileTime, MAX_DATA};
use dunlin_proto::ids::Slot;
use dunlin_sys::parted_offset::OffsetTicket;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The version of calls, answers and labels.
pub const VERSION: u32 = 3;
/// The daemon's socket in the state directory.
pub const SOCKET_NAME: &str = "shm.sock";
/// The size limit of a call.
pub const MAX_CALL_BYTES: usize = MAX_DATA + (128 << 10);

/// The file handle of an inode of the store: its type and its bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreHandle(pub i32, pub Vec<u8>);

/// A name in a directory of the store.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoreName(pub StoreHandle, pub Vec<u8>);

/// Why an inode concerns other nodes. One without a label is *private*.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Label {
    /// Other nodes may have a copy of this directory or symbolic link.
    Public,
    /// It has no name and no content, and stands for the file with this path on another node.
    Stub(Vec<u8>),
    /// The file is about to become a segment.
    Held,
    /// The file is a segment.
    Segment(FileExtent),
    /// The file was a replica, and has lost its content.
    Dropped,
}

/// What all nodes of a segment agree on. The file in the store can be longer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileExtent {
    /// It grows with each change.
    pub version: u64,
    /// The size that programs see.
    pub length: u64,
    /// The last modification.
    pub modified: FileTime,
    /// The ticket of each node's last append.
    pub appends: BTreeMap<Slot, u64>,
}

/// Who may do what with an inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryAccess {
    /// The type and the permissions.
    pub mode: u32,
    /// The user and the group.
    pub owner: (u32, u32),
    /// The ACLs, and the extended attributes of users.
    pub extended: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// What another node needs to show an inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryFacts {
    /// Its type and its rights.
    pub access: EntryAccess,
    /// The number of its names.
    pub links: u32,
    /// Its size and its time.
    pub extent: FileExtent,
    /// The target of a symbolic link.
    pub target: Vec<u8>,
    /// Tells a file from later ones with its path. Its stubs and replicas have the same. Empty if that is unknown.
    #[serde(default)]
    pub identity: Vec<u8>,
}

/// A change of attributes other than the size.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum EntryEdit {
    /// Those of stat(2).
    Basic(AttributeChange),
    /// An extended one: its name, its value unless it is removed, and the flags of setxattr(2).
    Extended(Vec<u8>, Option<Vec<u8>>, u32),
}

/// A change of content.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ContentChange {
    /// Bytes at an offset.
    Write(u64, #[serde(with = "dunlin_proto::bytes")] Vec<u8>),
    /// Bytes at the end. The number is a random ticket, so that a repeated call has no effect.
    Append(u64, #[serde(with = "dunlin_proto::bytes")] Vec<u8>),
    /// A new size.
    Resize(u64),
    /// fallocate(2) with this mode, offset and length.
    Allocate(u32, u64, u64),
}

/// A file lock, without its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShmLock {
    /// Whether it is of flock(2). Such locks and those of fcntl(2) do not see each other.
    pub is_whole: bool,
    /// Whether it is exclusive.
    pub write: bool,
    /// Its first byte.
    pub start: u64,
    /// Its last byte. That of a lock without an end is `i64::MAX`.
    pub last: u64,
}

/// What is in the way of a lock on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockRival {
    /// A process has this lock.
    Holds(ShmLock),
    /// A process is just asking for such a lock.
    Asks,
}

/// A call, with who waits for it.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShmRequest {
    /// The service's [`VERSION`].
    pub version: u32,
    /// The caller's TID on this machine.
    pub thread: i32,
    /// Its file-system user.
    pub user: u32,
    /// What it wants.
    pub call: ShmCall,
}

/// What concerns other nodes.
#[derive(Debug, Serialize, Deserialize)]
pub enum ShmCall {
    /// Finds a name that the store lacks.
    Lookup(StoreName),
    /// Lists a directory of all nodes.
    List(StoreHandle),
    /// Keeps other nodes from making a name, until the connection is closed. Fails with EEXIST if a node has it.
    Reserve(StoreName),
    /// Removes a name. The flag is set for a directory.
    Remove(StoreName, bool),
    /// renameat2(2) with these flags.
    Rename(StoreName, StoreName, u32),
    /// Gives an inode one more name.
    Link(StoreHandle, StoreName),
    /// Changes attributes.
    Edit(StoreHandle, EntryEdit),
    /// Prepares open(2) with these flags. A stub becomes a segment.
    Open(StoreHandle, u32),
    /// Reads a segment at an offset.
    Read(StoreHandle, u64, u32),
    /// Changes a segment.
    Change(StoreHandle, ContentChange),
    /// Asks the other nodes of a segment what is in the way of a lock.
    TestLock(StoreHandle, ShmLock),
    /// Asks for the right to make names in the root without asking. The answer has the names that other nodes have there.
    /// The right lasts until either side closes the connection.
    Monopolize,
    /// Asks for a parted offset. Fails with ESPIPE if another description may have used it.
    TakeOffset(OffsetTicket),
}

/// The daemon's answer.
#[derive(Debug, Serialize, Deserialize)]
pub enum ShmAnswer {
    /// The call has succeeded.
    Done,
    /// The store has changed, or will. The service begins the call again.
    Again,
    /// The call has failed with this error number.
    Failed(i32),
    /// Another node has a file with this path.
    Elsewhere(Vec<u8>, EntryFacts),
    /// Names, each with its type as in `st_mode`.
    Entries(BTreeMap<Vec<u8>, u32>),
    /// Another node has this lock.
    Locked(ShmLock),
    /// What was read.
    Bytes(#[serde(with = "dunlin_proto::bytes")] Vec<u8>),
}
