//! The messages between the file services of two nodes.
//!
//! A client sends a [`Greeting`] on each connection, and then one [`FileRequest`] at a time. A *node* is a file of any
//! type, and an *opening* is an open file description. Both have numbers that are the same for all clients.
//!
//! A client that caches has one more connection. There the server sends [`Changes`], and the client answers each with a
//! `bool`: whether it goes on caching.

use dunlin_sys::leases::Strength;
use dunlin_sys::rights::Rights;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The version of these messages and of the [orders](crate::control). Neighbouring versions work together.
pub const VERSION: u32 = 3;
/// The most bytes that one call reads or writes.
pub const MAX_DATA: usize = 1 << 20;
/// The length limit of a frame. It has room for the data, and for the most groups that a process can have.
pub const MAX_FRAME: usize = MAX_DATA + (512 << 10);
/// How many requests a client may have under way.
pub const MAX_LANES: u32 = 64;
/// The most entries of a directory that is prefetched.
pub const MAX_PREFETCHED: u32 = 1000;
/// The node of the root directory.
pub const ROOT: u64 = 1;
/// The numbers from this one on are no nodes. A client uses them for directories of its own.
pub const FIRST_SCAFFOLD: u64 = u64::MAX << 32;
/// In place of an offset: that of the description, which the call then advances.
pub const OWN_OFFSET: u64 = u64::MAX;
/// An opening has a lock of flock(2).
pub const HAS_WHOLE_LOCK: u8 = 1;
/// It has one of F_OFD_SETLK.
pub const HAS_RANGE_LOCK: u8 = 2;
/// How long a client may trust its caches after a message that the server has answered.
pub const TERM: Duration = Duration::from_secs(3);
/// The longest pause before the next [`Changes`].
pub const HEARTBEAT: Duration = Duration::from_millis(500);

/// The first frame of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// A random number. If it is new, the server closes all that it has kept for this node.
    pub client: u64,
    /// The paths of the directories that the client never looks up again.
    pub pins: Vec<Vec<u8>>,
    /// Whether the connection is for [`Changes`].
    pub follows: bool,
}

/// A point in the changes that a client is told of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// A random number for the connection that carries them.
    pub follower: u64,
    /// How many there have been.
    pub changes: u64,
}

/// What a client must drop from its caches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// It counts these too.
    pub stamp: Stamp,
    /// The attributes and the content of these nodes, and all names in them.
    pub nodes: Vec<u64>,
    /// The attributes and the listings of these directories. The client itself has changed them, so their names stay.
    pub touched: Vec<u64>,
    /// How many nodes and names the client may keep.
    pub room: u32,
}

/// What a client may cache of an answer, until it is told of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The changes before the answer.
    pub stamp: Stamp,
    /// The name that was looked up.
    pub name: bool,
    /// The attributes.
    pub attributes: bool,
    /// The content, while the opening lasts. Pages of an earlier opening are right if it had the same number.
    pub content: Option<u64>,
    /// The opening, for the next open(2) with the same flags. For a directory, also its listing.
    pub opening: bool,
}

impl Grant {
    /// Allows no caching.
    pub fn of_nothing(stamp: Stamp) -> Grant {
        Grant {
            stamp,
            name: false,
            attributes: false,
            content: None,
            opening: false,
        }
    }

    /// Whether an opening with these flags may use cached content.
    pub fn may_have_content(flags: OFlags) -> bool {
        !flags.intersects(OFlags::ACCMODE | OFlags::DIRECT)
    }
}

/// A call, with what the server needs to carry it out exactly once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRequest {
    /// The server keeps the last reply of each lane.
    pub lane: u32,
    /// It grows with each request of the lane. A request that is sent again keeps it.
    pub number: u64,
    /// The rights of the calling process. `None` for a call that needs no permission.
    pub rights: Option<Rights>,
    /// The changes that the client had dropped before its kernel walked the call's path. If a directory has changed since,
    /// the server answers ESTALE, and that kernel looks up each name again.
    pub known: Option<Stamp>,
    /// What is to be done.
    pub call: FileCall,
}

/// The answer to a request, or an error number.
pub type FileReply = Result<FileAnswer, i32>;

/// A name in a directory.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EntryName {
    /// The node of the directory.
    pub parent: u64,
    /// One component of a path.
    pub name: Vec<u8>,
}

/// What a client asks for. Flags and modes are those of the system calls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)] // the fields are the arguments of the system calls
pub enum FileCall {
    /// Holds the node of this name once more.
    Lookup(EntryName),
    /// Holds the nodes of up to so many files of a directory, if their names and attributes can be granted.
    Survey { directory: u64, most: u32 },
    /// Holds a node once more that another node has named.
    Hold(u64),
    /// Lets go of nodes of this [generation](NodeAttributes::generation), each so many times.
    Forget(u64, Vec<(u64, u64)>),
    /// The present path of a node that another node has named.
    Locate(u64),
    /// stat(2).
    Attributes(u64),
    /// fstat(2) of an opening, with a new grant of its content.
    Renew(u64),
    /// The BLAKE3 hash of an opening whose content is granted.
    Digest(u64),
    /// chown(2), chmod(2), truncate(2) and utimensat(2).
    Change {
        node: u64,
        opening: Option<u64>,
        change: AttributeChange,
    },
    /// readlink(2).
    ReadLink(u64),
    /// statfs(2).
    Space(u64),
    /// Makes a name, and holds its node.
    Make { at: EntryName, what: NewEntry, umask: u32 },
    /// unlink(2) or rmdir(2).
    Remove { at: EntryName, is_directory: bool },
    /// renameat2(2).
    Rename { from: EntryName, to: EntryName, flags: u32 },
    /// getxattr(2), or listxattr(2) without a name.
    GetExtended { node: u64, name: Option<Vec<u8>> },
    /// setxattr(2), or removexattr(2) without a value.
    SetExtended {
        node: u64,
        name: Vec<u8>,
        value: Option<Vec<u8>>,
        flags: u32,
    },
    /// open(2) of a regular file or a directory.
    Open { node: u64, flags: u32 },
    /// open(2) with O_CREAT, or with O_TMPFILE if the name is empty.
    Create {
        at: EntryName,
        flags: u32,
        mode: u32,
        umask: u32,
    },
    /// Holds openings once more that another node has named. The answer has a byte for each, with [`HAS_WHOLE_LOCK`] and
    /// [`HAS_RANGE_LOCK`].
    Adopt(Vec<u64>),
    /// Lets go of an opening once.
    Close(u64),
    /// pread(2), or read(2) with [`OWN_OFFSET`].
    Read { opening: u64, offset: u64, length: u32 },
    /// pwrite(2), write(2) with [`OWN_OFFSET`], or an append without an offset.
    Write {
        opening: u64,
        offset: Option<u64>,
        #[serde(with = "dunlin_proto::bytes")]
        bytes: Vec<u8>,
    },
    /// fsync(2) or fdatasync(2), or more with a reach.
    Sync {
        opening: u64,
        is_data_only: bool,
        #[serde(default)]
        reach: Option<SyncReach>,
    },
    /// getdents(2).
    List { opening: u64, offset: u64, length: u32 },
    /// fallocate(2).
    Allocate {
        opening: u64,
        mode: u32,
        offset: u64,
        length: u64,
    },
    /// lseek(2) to data or to a hole.
    Seek {
        opening: u64,
        offset: u64,
        is_to_hole: bool,
    },
    /// Sets a lock without waiting.
    Lock {
        opening: u64,
        locker: Locker,
        lock: RangeLock,
        /// The PID in the nest, with the first record lock of a process on this file and client. The copy of a moved process
        /// gets the locks of its original by that.
        pid: Option<i32>,
    },
    /// Finds a lock that is in the way of this one.
    TestLock {
        opening: u64,
        locker: Locker,
        lock: RangeLock,
        /// Whether the client knows [`FileAnswer::LockOf`].
        #[serde(default)]
        wants_pid: bool,
    },
    /// The record locks that a process has of a node.
    Records { node: u64, process: u64 },
    /// Releases them.
    ReleaseRecords { node: u64, process: u64 },
    /// Lets the client keep pages of an opening's file until it gives them back. The answer is the size of the file. It is
    /// EAGAIN while other clients have their turns, and EBUSY while a process on the server's node can map it for writing.
    Permit {
        opening: u64,
        writes: bool,
        /// Whether the client knows [`FileAnswer::Grown`] and [`FileAnswer::Beside`].
        #[serde(default)]
        wants_sizes: bool,
    },
    /// Ends an oplock. With `leaves`, the client cannot map the file for writing any more.
    GiveBack {
        node: u64,
        leaves: bool,
        /// Whether it has no mapping of the file any more.
        #[serde(default)]
        is_closed: bool,
    },
    /// Waits a moment for oplocks that the client is to give back, or for new sizes. It confirms the last ones.
    AwaitRecalls,
    /// The offset of an opening, after an lseek(2) if there is one. The client has a copy of it from now on.
    Offset { opening: u64, seek: Option<u64> },
    /// Confirms that the client's copies of offsets are as new as this round, and waits a moment for the next.
    AwaitOffsets(u64),
    /// The answer comes when the copies of the other clients are up to date.
    SettleOffsets,
    /// Asks which lease an opening may keep, and first tries to change that.
    Lease(u64, Option<Strength>),
    /// Writes some of these bytes. Only for a file for which the server has answered [`FileAnswer::Beside`].
    Patch {
        opening: u64,
        offset: u64,
        #[serde(with = "dunlin_proto::bytes")]
        bytes: Vec<u8>,
        /// One bit for each byte, the lowest first. It is set for those that are to be written.
        #[serde(with = "dunlin_proto::bytes")]
        mask: Vec<u8>,
    },
}

impl FileCall {
    /// Whether the kernel repeats the system call after ESTALE, with a new walk of its path. bind(2) does not.
    pub fn is_repeatable(&self) -> bool {
        match self {
            FileCall::Open { .. } | FileCall::Create { .. } | FileCall::Remove { .. } | FileCall::Rename { .. } => true,
            FileCall::Make { what, .. } => !matches!(what, NewEntry::Special(..)),
            _ => false,
        }
    }

    /// The names that it makes or removes.
    pub fn changed_names(&self) -> Vec<EntryName> {
        match self {
            FileCall::Create { at, .. } if at.name.is_empty() => Vec::new(),
            FileCall::Create { at, .. } | FileCall::Make { at, .. } | FileCall::Remove { at, .. } => vec![at.clone()],
            FileCall::Rename { from, to, .. } => vec![from.clone(), to.clone()],
            _ => Vec::new(),
        }
    }

    /// Whether it changes a name, or the attributes of a file that need not be open.
    pub fn changes_nodes(&self) -> bool {
        use FileCall::{Change, Create, Make, Remove, Rename, SetExtended};
        matches!(
            self,
            Change { .. } | Create { .. } | Make { .. } | Remove { .. } | Rename { .. } | SetExtended { .. }
        )
    }
}

/// What a [`FileCall::Sync`] makes durable beside its own file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncReach {
    /// The file system of that file.
    FileSystem,
    /// All files of the server.
    All,
}

/// What a call has returned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileAnswer {
    /// Nothing.
    Done,
    /// A count or an offset.
    Number(u64),
    /// Content, a path or an attribute.
    Bytes(#[serde(with = "dunlin_proto::bytes")] Vec<u8>),
    /// The attributes of a node.
    Node(NodeAttributes),
    /// Names with their nodes.
    Surveyed(Vec<(Vec<u8>, NodeAttributes)>),
    /// The name leads to no node.
    Missing(Grant),
    /// The number of a [content](Grant::content), and its hash.
    Digest(u64, [u8; 32]),
    /// An opening.
    Opened(u64, Option<Grant>),
    /// A node and an opening of it.
    Created(NodeAttributes, u64),
    /// A part of a directory.
    Entries(Vec<ListedEntry>),
    /// Locks.
    Locks(Vec<RangeLock>),
    /// From statvfs(3): blocks, free and available blocks, files, free files, block size, name length, fragment size.
    Space([u64; 8]),
    /// A round, and openings with their offsets.
    Offsets(u64, Vec<(u64, u64)>),
    /// Nodes whose oplocks are wanted back.
    Recalled(Vec<u64>),
    /// Another client has pages of the file. This call was not carried out, and is to be made again.
    Deferred(Box<FileCall>),
    /// The answer to [`FileCall::Lease`].
    Lease(Strength),
    /// A record lock of the process with this PID in the nest. The lock of a description has -1.
    LockOf(RangeLock, i32),
    /// Mapped nodes to which other clients have added pages, with their sizes.
    Grown(Vec<(u64, u64)>),
    /// Grants an oplock for writing while a process on the server's node has the file open.
    Beside {
        /// The size of the file.
        size: u64,
        /// Whether such a process can write.
        has_writer: bool,
    },
}

/// A time in seconds since 1970, and nanoseconds.
pub type FileTime = (i64, u32);

/// What stat(2) shows of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAttributes {
    /// The number of the node. It is the inode number, unless another node has that.
    pub node: u64,
    /// It changes when the server has lost its nodes.
    pub generation: u64,
    /// The type and the permissions.
    pub mode: u32,
    /// The user and the group.
    pub owner: (u32, u32),
    /// The number of hard links.
    pub links: u32,
    /// The size in bytes.
    pub size: u64,
    /// The allocated blocks of 512 bytes.
    pub blocks: u64,
    /// The preferred size of reads and writes.
    pub block_size: u32,
    /// The number of a device.
    pub device: u32,
    /// The last access, modification and change.
    pub times: [FileTime; 3],
    /// Whether it has an access ACL.
    pub has_acl: bool,
    /// What the client may cache.
    pub grant: Option<Grant>,
    /// How often the mounts of a file root have changed.
    #[serde(default)]
    pub mounts: u64,
    /// Whether it is a directory of a file root with another device number than the one above it.
    #[serde(default)]
    pub is_boundary: bool,
}

/// New attributes. `None` keeps one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttributeChange {
    /// The user and the group.
    pub owner: (Option<u32>, Option<u32>),
    /// The permissions.
    pub mode: Option<u32>,
    /// The size in bytes.
    pub size: Option<u64>,
    /// The last access and modification.
    pub times: [Option<NewTime>; 2],
}

/// A time to be set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewTime {
    /// By the server's clock.
    Now,
    /// This one.
    At(FileTime),
}

/// What a new name leads to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewEntry {
    /// A directory with this mode.
    Directory(u32),
    /// What mknod(2) makes of this mode and device.
    Special(u32, u32),
    /// A symbolic link with this target.
    Symlink(Vec<u8>),
    /// This node.
    Link(u64),
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedEntry {
    /// Its name.
    pub name: Vec<u8>,
    /// Its inode number.
    pub inode: u64,
    /// Its type, as in `st_mode`.
    pub mode: u32,
    /// The offset of the next entry.
    pub next: u64,
}

/// Who owns a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Locker {
    /// The opening, by flock(2).
    Whole,
    /// The opening, by F_OFD_SETLK.
    Description,
    /// The process to which the client's kernel has given this number, by F_SETLK.
    Process(u64),
}

/// A lock of a range of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeLock {
    /// Whether it is exclusive. `None` unlocks.
    pub write: Option<bool>,
    /// The first byte.
    pub start: u64,
    /// The number of bytes. 0 reaches beyond any end of the file.
    pub length: u64,
}

impl RangeLock {
    /// Whether two owners cannot have both.
    pub fn excludes(self, other: RangeLock) -> bool {
        let reaches =
            |one: RangeLock, other: RangeLock| one.length == 0 || one.start.saturating_add(one.length) > other.start;
        self.write.zip(other.write).is_some_and(|(one, other)| one || other)
            && reaches(self, other)
            && reaches(other, self)
    }
}
