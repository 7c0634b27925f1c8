//! What the source and the destination tell each other of a run's files. A run is named by its first process.

use dunlin_peers::request;
use dunlin_process::files::content::Hash;
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_proto::traces::Trace;
use dunlin_sys::rights::Rights;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// How much follows the processes of one move: the bytes of the files, and the number of names.
pub(super) const MAX_BYTES: u64 = 32 << 20;
pub(super) const MAX_NAMES: usize = 2000;

/// How much one move compares: the names, the bytes of their descriptions, and the bytes of the files that need a hash.
pub(super) const MAX_COMPARED: usize = 20_000;
pub(super) const MAX_DESCRIBED_BYTES: u64 = 8 << 20;
pub(super) const MAX_HASHED_BYTES: u64 = 256 << 20;
/// How many files of a move get an obstacle each.
pub(super) const MOST_NAMED: usize = 5;

/// The runs that are starts of services, with the numbers of those.
pub(super) type Services = BTreeMap<Pid, u64>;

/// One name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileEntry {
    pub(super) path: Vec<u8>,
    pub(super) run: Pid,
    pub(super) kind: EntryKind,
    /// The permissions.
    pub(super) mode: u32,
    /// The user and the group.
    pub(super) owner: (u32, u32),
    /// The names and values of its ACLs, and of the extended attributes of users.
    pub(super) attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum EntryKind {
    /// One that is not its own only leads to its files, and keeps the mode that it has at the destination.
    Directory {
        is_own: bool,
    },
    /// It has a hash the first time that the destination hears of it.
    File {
        state: FileState,
        inode: u64,
        hash: Option<Hash>,
    },
    Symlink(Vec<u8>),
    /// The move itself makes a named pipe that a process has open.
    Fifo {
        is_open: bool,
    },
    /// The move itself makes it.
    Socket,
    /// A further name of the regular file at that path.
    Link(Vec<u8>),
    /// A further name of the socket at that path.
    SocketLink(Vec<u8>),
}

/// Tells whether a regular file has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileState {
    pub(super) size: u64,
    /// Seconds and nanoseconds.
    pub(super) modified: (i64, i64),
}

/// The bytes of a file that differ from those that the destination has.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct FilePatch {
    pub(super) offset: u64,
    #[serde(with = "dunlin_proto::bytes")]
    pub(super) bytes: Vec<u8>,
}

/// A path that the destination does not take, and the reason as a clause.
pub(super) type PathRefusal = (Vec<u8>, String);

/// Asks a node whether it could take these names, of which each comes after its directory. It changes nothing.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CheckFiles {
    pub(super) rights: BTreeMap<Pid, Rights>,
    pub(super) services: Services,
    pub(super) entries: Vec<FileEntry>,
}

request!(CheckFiles, "check-files", Vec<PathRefusal>);

/// Asks a node what it has at some paths. It changes nothing.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct CompareFiles {
    /// The move that asks, unless this is an examination.
    pub(super) by: Option<MoveId>,
    pub(super) rights: BTreeMap<Pid, Rights>,
    pub(super) services: Services,
    pub(super) entries: Vec<FileEntry>,
    pub(super) listings: Vec<Listing>,
    /// What the runs have removed.
    pub(super) removed: Vec<(Pid, Vec<u8>)>,
}

request!(CompareFiles, "compare-files", ComparedFiles);

/// All names that a directory may have.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Listing {
    pub(super) run: Pid,
    pub(super) path: Vec<u8>,
    pub(super) names: BTreeSet<Vec<u8>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ComparedFiles {
    /// One for each entry.
    pub(super) verdicts: Vec<Likeness>,
    /// Some paths that the runs would find there, although they are removed or in no listing.
    pub(super) surplus: Vec<(Pid, Vec<u8>)>,
}

/// What a node has in place of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Likeness {
    Same,
    Missing,
    /// Another version that gives way: an original that the run has left, or an empty directory.
    Outdated,
    /// Only the time is known to differ, and the entry has no hash.
    NeedsHash,
    OtherContent,
    OtherAttributes,
    Unreadable,
}

/// Has the destination of a move make these names, or bring them up to date.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PlaceFiles {
    pub(super) by: MoveId,
    pub(super) rights: BTreeMap<Pid, Rights>,
    pub(super) services: Services,
    pub(super) entries: Vec<(FileEntry, Vec<FilePatch>)>,
    /// The paths that the destination has of a run, and that do not exist at the source.
    pub(super) gone: Vec<(Pid, Vec<u8>)>,
    /// What the runs have removed, and must not find there.
    pub(super) removed: Vec<(Pid, Vec<u8>)>,
    /// For the record of the destination, which the next drain needs.
    pub(super) traces: BTreeMap<Pid, Vec<Trace>>,
}

request!(PlaceFiles, "place-files", PlacedFiles);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PlacedFiles {
    pub(super) refusals: Vec<PathRefusal>,
    /// The removed paths that the destination has files of its own at.
    pub(super) surplus: Vec<(Pid, Vec<u8>)>,
    /// What the runs have left there earlier. Only the first answer has it.
    pub(super) left: Vec<(Pid, Vec<u8>)>,
}

/// Has a node sync the file systems of these directories.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SyncFiles {
    pub(super) directories: BTreeSet<Vec<u8>>,
}

request!(SyncFiles, "sync-files", ());

pub(super) fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

pub(super) fn bytes_of(path: &Path) -> Vec<u8> {
    path.as_os_str().as_bytes().to_vec()
}

impl FileEntry {
    pub(super) fn path(&self) -> &Path {
        path_of(&self.path)
    }

    /// What it counts against [`MAX_BYTES`].
    pub(super) fn bytes(&self) -> u64 {
        let content = match self.kind {
            EntryKind::File { state, .. } => state.size,
            _ => 0,
        };
        content.saturating_add(self.bytes_of_attributes())
    }

    pub(super) fn bytes_of_attributes(&self) -> u64 {
        let each = self.attributes.iter().map(|(name, value)| name.len() + value.len());
        each.sum::<usize>() as u64
    }
}
