//! What capture and restore share with the relays of the daemon. See [`crate::descriptors::relayed`].

use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::socket::unix::hidden::CallerMark;
use rustix::fs::{FileType, OFlags, fstat};
use rustix::net::SocketType;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// Identifies a pipe, a socket or a terminal on its node. Inode numbers wrap around, so a user could make an object with the
/// number of another user's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inode {
    /// The inode number.
    pub number: u64,
    /// The owner's user id.
    pub owner: u32,
    /// Whether it is a socket and not a pipe.
    pub is_socket: bool,
}

impl Inode {
    const TERMINAL: u64 = 1 << 62;
    const DEVICE_SHIFT: u32 = 24;

    /// The inode of such an object.
    pub fn of(fd: impl AsFd) -> io::Result<Inode> {
        let stat = fstat(fd)?;
        let kind = FileType::from_raw_mode(stat.st_mode);
        Ok(Inode {
            number: match kind {
                FileType::CharacterDevice => Inode::number_of_terminal((stat.st_dev, stat.st_ino)),
                _ => stat.st_ino,
            },
            owner: stat.st_uid,
            is_socket: kind == FileType::Socket,
        })
    }

    /// One that no object has. It counts for the limit of `owner`.
    pub fn none(owner: u32) -> Inode {
        Inode {
            number: u64::MAX,
            owner,
            is_socket: false,
        }
    }

    /// Each devpts has the same inode numbers. So the number of a terminal includes the device.
    pub fn number_of_terminal((device, inode): (u64, u64)) -> u64 {
        Inode::TERMINAL | device << Inode::DEVICE_SHIFT | inode
    }

    /// The reverse. `None` for any other number.
    pub fn terminal(number: u64) -> Option<(u64, u64)> {
        let (device, inode) = (
            (number % Inode::TERMINAL) >> Inode::DEVICE_SHIFT,
            number % (1 << Inode::DEVICE_SHIFT),
        );
        (number / Inode::TERMINAL == 1).then_some((device, inode))
    }
}

/// What a process does with a relayed description.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// It reads from a pipe.
    Reader,
    /// It writes to a pipe.
    Writer,
    /// It has one end of a unix stream.
    Peer,
    /// It listens at a TCP socket.
    Listener,
    /// It listens at a unix socket of its file root, and gets the callers.
    Acceptor,
    /// It has one end of a TCP connection: over loopback, or one that was passed to it.
    Loopback,
    /// It reads the events of an inotify instance that watches its file root.
    Watcher,
    /// It uses a named pipe of its file root, and gets one of the next two relays for each partner there.
    Door,
    /// It reads from such a pipe.
    FifoReader,
    /// It writes to one.
    FifoWriter,
    /// It has a connected unix socket of the type SOCK_DGRAM.
    Datagrams,
    /// The same for SOCK_SEQPACKET.
    Packets,
    /// It has the slave of a pseudo-terminal.
    Terminal,
}

impl Role {
    /// The role of a connected unix socket.
    pub fn of_unix(kind: SocketType) -> Role {
        match kind {
            SocketType::DGRAM => Role::Datagrams,
            SocketType::SEQPACKET => Role::Packets,
            _ => Role::Peer,
        }
    }

    /// Whether it is one of those.
    pub fn is_unix(self) -> bool {
        matches!(self, Role::Peer | Role::Datagrams | Role::Packets)
    }

    fn is_two_way(self) -> bool {
        self.is_unix() || matches!(self, Role::Loopback | Role::Terminal)
    }

    /// Whether bytes go to the process.
    pub fn reads(self) -> bool {
        self.is_two_way() || matches!(self, Role::Reader | Role::Watcher | Role::FifoReader)
    }

    /// Whether bytes come from the process.
    pub fn writes(self) -> bool {
        self.is_two_way() || matches!(self, Role::Writer | Role::FifoWriter)
    }

    /// Whether the object is a named pipe.
    pub fn is_of_fifo(self) -> bool {
        matches!(self, Role::Door | Role::FifoReader | Role::FifoWriter)
    }
}

/// The description for which a proxy stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Original {
    /// The node that has it.
    pub origin: Slot,
    /// The object on that node.
    pub inode: Inode,
    /// Which end of the object it is.
    pub role: Role,
    /// Who has it open on that node.
    pub holder: Holder,
    /// Whether it had O_NONBLOCK when the process left.
    pub was_nonblocking: bool,
}

/// Who has an [`Original`] open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holder {
    /// The moving process, under this number.
    Process(Pid, i32),
    /// The daemon, for the relay with this id.
    Relay(u64),
}

/// What capture and restore need of the relays of a node.
pub trait Relaying {
    /// This node.
    fn here(&self) -> Slot;
    /// The POSIX message queues that it shares with other nodes.
    fn queues(&self) -> &dyn SharedQueues;
    /// Whether processes on other nodes use the local object with this inode number.
    fn is_exported(&self, inode: u64) -> bool;
    /// The original of the proxy with this inode number. `None` if it is no proxy.
    fn original_of(&self, proxy: u64) -> Option<Original>;
    /// Whether this very object is a proxy. See [`Inode`].
    fn is_proxy(&self, inode: Inode) -> bool;
    /// Like [`Relaying::original_of`], for [`Role::Acceptor`].
    fn listener_of(&self, acceptor: Inode) -> Option<Original>;
    /// Waits while one of these sockets is about to become a proxy. Returns `false` if that takes too long.
    fn await_opening(&self, inodes: [u64; 2]) -> bool;
    /// Binds a new socket to the file with this number and address in the origin's view, or to an abstract address.
    /// It gets the original's callers.
    fn accept_for(&self, original: &Original, near: BorrowedFd<'_>, name: (u64, &[u8])) -> io::Result<()>;
    /// Tells the origin of a listener which of its callers also wait on another node, or are about to. It drops them if it
    /// is asked for a caller by the acceptor that `original` names, because the program then runs on that acceptor's node.
    fn note_copied_callers(&self, original: &Original, marks: Vec<CallerMark>) -> io::Result<()>;
    /// While `call` runs, a connect(2) of the process with this PID on this machine is left to its own kernel.
    fn calling_locally(&self, host: i32, call: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()>;
    /// Gives a socket an abstract name, at which this node may be forwarding.
    fn bind_abstract(&self, socket: BorrowedFd<'_>, name: &[u8]) -> io::Result<()>;
    /// Returns when the origin has all that was written to a proxy, and knows what was read from it. The error tells
    /// the user why the proxy cannot be left now.
    fn settle(&self, proxy: u64) -> Result<(), &'static str>;
    /// The same for the named pipe with this device and inode, if it has a relay.
    fn settle_fifo(&self, file: (u64, u64)) -> Result<(), &'static str>;
    /// Whether the proxy of a datagram socket has an unread message from its relay. It has at most one.
    fn has_message(&self, proxy: u64) -> bool;
    /// The description itself. This node must be its origin.
    fn reclaim(&self, original: &Original) -> io::Result<OwnedFd>;
    /// Starts a relay, and returns the description for the process. `near` is the process's end of a new proxy, and
    /// `far` is the daemon's. `user` is that of the process.
    fn connect(&self, original: &Original, user: u32, near: OwnedFd, far: OwnedFd) -> io::Result<OwnedFd>;
    /// Like [`Relaying::connect`], for [`Role::Watcher`]. The proxy also gets the events of the instance `local`.
    fn connect_watcher(&self, original: &Original, local: Option<OwnedFd>) -> io::Result<OwnedFd>;
    /// That instance of the proxy with this inode number.
    fn local_watches(&self, proxy: u64) -> io::Result<Option<OwnedFd>>;
    /// Whether the original of a proxy has any watch.
    fn has_watches(&self, original: &Original) -> io::Result<bool>;
    /// The last number that it has given to a watch, if its node tells.
    fn last_watch_number(&self, original: &Original) -> Option<i32>;
}

/// Identifies a POSIX message queue in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueRef {
    /// The node that has it.
    pub origin: Slot,
    /// The id of its export there.
    pub id: u64,
    /// The user for whose limits it counts.
    pub owner: u32,
    /// Its `mq_msgsize`.
    pub message_bytes: u64,
}

/// What capture and restore need for POSIX message queues.
pub trait SharedQueues {
    /// The queue behind a descriptor. Other nodes can open it for a while.
    fn refer_to(&self, fd: BorrowedFd<'_>) -> io::Result<QueueRef>;
    /// A new description of the queue or of its stand-in. No permission is checked. Fails with `NotConnected` if the
    /// origin is silent or has closed its export.
    fn open(&self, queue: &QueueRef, flags: OFlags) -> io::Result<OwnedFd>;
    /// Brings what poll(2) reports on this node up to date.
    fn refresh(&self, queue: &QueueRef) -> io::Result<()>;
}
