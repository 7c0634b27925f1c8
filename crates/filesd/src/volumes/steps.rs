//! The messages by which the owner of a volume makes a copy on another node.
//!
//! The receiver begins with a [`Receipt`]. The owner then sends [`CopyStep`]s. A step that fails is told in place of the
//! next receipt, and nothing is done after it.

pub use crate::server::{HeldFile, SessionState};
pub use dunlin_files::local::Inode;

use dunlin_files::wire::FileTime;
use dunlin_proto::volumes::Offer;
use serde::{Deserialize, Serialize};
use std::{fmt, io};

/// The most bytes that one [`CopyStep::Digests`] covers.
pub(super) const MAX_COMPARED: u64 = 8 << 20;

/// Where a file is in a copy. A directory sorts before what is in it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Spot {
    /// At this path below the volume's directory. That directory has the empty one.
    Named(#[serde(with = "dunlin_proto::bytes")] Vec<u8>),
    /// Beside the copy, under the inode that it has at the owner. It is deleted there, or gets another name.
    Spare(Inode),
}

impl Spot {
    pub(super) const TOP: Spot = Spot::Named(Vec::new());

    /// The directory and the last component of a path.
    pub(super) fn split(&self) -> Option<(Spot, &[u8])> {
        let Spot::Named(path) = self else { return None };
        let mut parts = path.rsplitn(2, |byte| *byte == b'/');
        let name = parts.next().filter(|name| !matches!(*name, b"" | b"." | b".."))?;
        Some((Spot::Named(parts.next().unwrap_or_default().to_vec()), name))
    }

    /// A name in this directory.
    pub(super) fn join(&self, name: &[u8]) -> Spot {
        match self {
            Spot::Named(path) if !path.is_empty() => Spot::Named([&path[..], b"/", name].concat()),
            Spot::Named(_) | Spot::Spare(_) => Spot::Named(name.into()),
        }
    }

    /// Whether it has the name of a file that a move is making.
    pub(super) fn is_hidden(&self) -> bool {
        self.split().is_some_and(|(_, name)| name.starts_with(b".dunlin-"))
    }

    /// Adds the file's name to an error.
    pub(super) fn blame(&self, error: impl Into<io::Error>) -> io::Error {
        let error = error.into();
        io::Error::new(error.kind(), format!("{self}: {error}"))
    }
}

impl fmt::Display for Spot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Spot::Named(path) => write!(f, "./{}", String::from_utf8_lossy(path)),
            Spot::Spare(_) => f.write_str("a deleted file"),
        }
    }
}

/// What never changes about a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shape {
    /// A directory.
    Directory,
    /// A regular file.
    Regular,
    /// A symbolic link with this target.
    Symlink(Vec<u8>),
    /// What mknod(2) makes of this type and device.
    Special(u32, u64),
}

impl Shape {
    /// It is empty unless the file is a symbolic link.
    pub(super) fn target(&self) -> &[u8] {
        if let Shape::Symlink(target) = self { target } else { &[] }
    }
}

/// What a file has beside its content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileProperties {
    /// The user and the group.
    pub owner: (u32, u32),
    /// As `st_mode`.
    pub mode: u32,
    /// The last access and modification.
    pub times: [FileTime; 2],
    /// The ctime that programs see.
    #[serde(default)]
    pub changed: Option<FileTime>,
    /// The names and values of its extended attributes.
    pub extended: Vec<(Vec<u8>, Vec<u8>)>,
    /// Its FS_IMMUTABLE_FL and FS_APPEND_FL. See ioctl_iflags(2).
    #[serde(default)]
    pub protection: u32,
}

/// What the receiver is to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyStep {
    /// The first step, with the epoch and the bytes that the files take. The receipts are `Has`… and `Done`.
    Begin(u64, u64),
    /// Makes an empty file.
    Make(Spot, Shape),
    /// Gives a file a second name.
    Link(Spot, Spot),
    /// Removes a name. A directory is empty by then.
    Remove(Spot),
    /// The following steps are about this file.
    Select(Spot),
    /// ftruncate(2).
    Resize(u64),
    /// pwrite(2).
    Write(u64, #[serde(with = "dunlin_proto::bytes")] Vec<u8>),
    /// Makes a hole at an offset, with a length.
    Punch(u64, u64),
    /// Hashes the blocks from an offset on, for a length. The receipt is `Digests`.
    Digests(u64, u64),
    /// Reads from an offset on, for a length, into the page cache.
    Cache(u64, u64),
    /// Sets the properties, and the inode number that programs see.
    Finish(FileProperties, u64),
    /// The receipt is `Done`.
    Check,
    /// The receipt is `Done`, when all is durable.
    Sync,
    /// Takes over something that a client holds.
    Inherit(SessionState),
    /// Like `Sync`, without a receipt.
    BeginSync,
    /// The copy is whole. The receipt is `Done`, when that is stored with this offer.
    Seal(Offer),
    /// In place of that: why the copy will not be whole for this offer. The receipt is `Done`.
    Withhold(Offer, String),
    /// The move was aborted, and the rounds go on. The receipt is `Done`, when the copy is an old one again.
    Reopen,
    /// The receipts are `Has`… and `Done`.
    List,
    /// The receipt is `Described`.
    Describe,
    /// The frames of other steps, with their length, as a block of LZ4.
    Packed(u32, #[serde(with = "dunlin_proto::bytes")] Vec<u8>),
    /// The directory gets its own owner and mode, because arriving processes are about to make files there.
    Unveil,
    /// Opens the selected file for a node or an opening, and keeps it.
    Stage(HeldFile, SessionState),
    /// Undoes that.
    Unstage(HeldFile),
    /// Takes over all that is staged.
    InheritStaged,
    /// The volume stays. Removes the copy, unless there was an old one. The receipt is `Failed`.
    Discard,
}

/// What the receiver answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Receipt {
    /// All steps so far have succeeded.
    Done,
    /// Why it takes no copy.
    Failed(String),
    /// Some names of its old copy.
    Has(Vec<(Spot, Inode, Shape)>),
    /// The properties of the selected file, and a hash of the content of a regular one.
    Described(FileProperties, Option<[u8; 32]>),
    /// The BLAKE3 hash of each block.
    Digests(#[serde(with = "dunlin_proto::bytes")] Vec<u8>),
}
