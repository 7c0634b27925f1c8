//! What a process needs of other nodes. See docs/design/exports.md.

use dunlin_proto::ids::Slot;
use dunlin_sys::holders::Descriptor;
use rustix::fs::FileType;
use std::collections::BTreeMap;

/// What a process would lose with another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dependency {
    /// TCP connections at the address of that node.
    Connections,
    /// Its file root, or single files.
    Files,
    /// TCP connections at the outside address.
    Gateway,
    /// Relayed pipes, and terminals that programs have made.
    Pipes,
    /// POSIX message queues.
    Queues,
    /// Relayed unix sockets and loopback connections.
    Sockets,
    /// The standard streams of its run.
    Streams,
    /// Semaphore sets and message queues on which it has made calls lately.
    SystemV,
    /// Volumes that the node owns.
    Volumes,
    /// Shared memory that the node manages.
    Segments,
}

impl Dependency {
    /// Its name in `dunlin ps` and between daemons. It must never change.
    pub fn word(self) -> &'static str {
        match self {
            Dependency::Connections => "connections",
            Dependency::Files => "files",
            Dependency::Gateway => "gateway",
            Dependency::Pipes => "pipes",
            Dependency::Queues => "queues",
            Dependency::Sockets => "sockets",
            Dependency::Streams => "streams",
            Dependency::SystemV => "system-v",
            Dependency::Volumes => "volumes",
            Dependency::Segments => "segments",
        }
    }

    /// `None` for a word of a later version.
    pub fn from_word(word: &str) -> Option<Dependency> {
        use Dependency::*;
        let all = [
            Connections,
            Files,
            Gateway,
            Pipes,
            Queues,
            Sockets,
            Streams,
            SystemV,
            Volumes,
            Segments,
        ];
        all.into_iter().find(|it| it.word() == word)
    }
}

/// Who asks for dependencies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inquiry {
    /// `dunlin ps`, which does without [`Dependency::Gateway`] and [`Dependency::Segments`].
    Listing,
    /// A node that is being drained.
    Drain,
}

/// The objects here that stand for something on another node, each with that node.
pub type RemoteObjects = BTreeMap<OpenObject, (Slot, Dependency)>;

/// What a descriptor refers to.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum OpenObject {
    /// A pipe or a socket, by its inode number.
    Inode(u64),
    /// The device numbers of a file system, and of a terminal in it.
    Terminal(u64, u64),
    /// Any file of the file system with this device number.
    FileOn(u64),
}

impl OpenObject {
    /// The object of a descriptor.
    pub fn of(descriptor: &Descriptor) -> OpenObject {
        let (device, inode) = descriptor.file;
        match descriptor.kind {
            FileType::Fifo | FileType::Socket => OpenObject::Inode(inode),
            FileType::CharacterDevice => OpenObject::Terminal(device, descriptor.device),
            _ => OpenObject::FileOn(device),
        }
    }
}
