//! Compares what a container has bound read-only with the destination's files at the same paths, which a drain gives it.

use crate::files::SharedFiles;
use dunlin_checkpoint::capture::Source;
use dunlin_peers::failure::unreachable;
use dunlin_peers::{Peers, RequestHandlers, request};
use dunlin_process::files::content::{self, Hash};
use dunlin_process::files::{proc_fd, reopen};
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, Obstacle};
use dunlin_proto::ids::Slot;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{self, FileType, Mode, OFlags, ResolveFlags};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most bytes in the listing of one bind, which is one message.
const MAX_BYTES: usize = 32 << 20;
/// What an entry counts beside its path and the target of a link.
const ENTRY_BYTES: usize = 128;
/// How long a node may read one bind. It keeps its hashes, so the next attempt gets further.
const READ_WITHIN: Duration = Duration::from_secs(60);

/// Asks a node for all that it has at and below a path.
#[derive(Debug, Serialize, Deserialize)]
struct ListBind(Vec<u8>);

request!(ListBind, "list-bind", Result<Listing, Unlisted>);

/// The entries by their paths below the top, whose own path is empty.
type Listing = BTreeMap<Vec<u8>, Entry>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    /// With the type.
    mode: u32,
    owner: (u32, u32),
    content: Content,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Content {
    File(Hash),
    Link(Vec<u8>),
    Other,
}

/// Why there is no listing.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
enum Unlisted {
    #[error("does not have it")]
    Missing,
    #[error("has too many files there to compare them")]
    TooLarge,
    #[error("has not read it within a minute, or it is changing")]
    Unfinished,
    #[error("cannot read it: {0}")]
    Unreadable(String),
}

impl From<io::Error> for Unlisted {
    fn from(error: io::Error) -> Unlisted {
        Unlisted::Unreadable(error.to_string())
    }
}

pub(crate) fn serve(files: &Arc<SharedFiles>, handlers: &mut RequestHandlers) {
    handlers.add(files, |files, _, ListBind(path)| {
        Ok(list(files.in_nest().root(), path_of(&path)))
    });
}

/// An obstacle for each bind of the container with this first process that would show other files on the node `to`.
pub(crate) fn examine(peers: &Peers, first: &Source, to: Slot) -> Result<Vec<Obstacle>, Failure> {
    let here = peers.name(peers.own());
    let there = peers.name(to);
    let mut obstacles = Vec::new();
    for (point, path) in first.plan.mounts.iter().flat_map(|table| table.binds_by_path()) {
        let root = File::open(ProcDir::process(first.host).path("root")).map_err(Unlisted::from);
        let ours = root.and_then(|root| list(root.as_fd(), point));
        let theirs = peers.ask_within(to, &ListBind(path.as_os_str().as_bytes().into()), 2 * READ_WITHIN);
        let (object, why) = match (ours, theirs.map_err(|error| unreachable(&error))?) {
            (_, Err(why)) => (path.to_owned(), format!("{there} {why}")),
            (Err(why), _) => (path.to_owned(), format!("{here} {why}")),
            (Ok(ours), Ok(theirs)) => match first_difference(&ours, &theirs) {
                Some((below, why)) => (
                    PathBuf::from_iter(path.iter().chain(path_of(below))),
                    format!("{there} {why}"),
                ),
                None => continue,
            },
        };
        let why = format!("the container reads it by a mount at {}, and {why}", point.display());
        let hint = format!(
            "copy {} to {there} by `rsync -a --delete`; `dunlin drain {here} --leave-files` takes it as it is there",
            path.display()
        );
        obstacles.push(obstacle(first.pid, "file", object.display(), why, hint));
    }
    Ok(obstacles)
}

fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// A path at which the listings differ, and what the node of `theirs` has there.
fn first_difference<'a>(ours: &'a Listing, theirs: &'a Listing) -> Option<(&'a [u8], &'static str)> {
    ours.keys().chain(theirs.keys()).find_map(|path| {
        let why = match (ours.get(path), theirs.get(path)) {
            (_, None) => "does not have it",
            (None, _) => "is the only node that has it",
            (Some(our), Some(their)) if our.content != their.content => "has another version of it",
            (Some(our), Some(their)) if our != their => "has it with another owner, type or mode",
            (Some(_), Some(_)) => return None,
        };
        Some((&path[..], why))
    })
}

/// Follows no link, as the move does not when it binds the path.
fn list(root: BorrowedFd<'_>, top: &Path) -> Result<Listing, Unlisted> {
    let deadline = Instant::now() + READ_WITHIN;
    let mut listing = Listing::new();
    let mut room = MAX_BYTES;
    let mut unread = vec![PathBuf::new()];
    while let Some(below) = unread.pop() {
        let path = PathBuf::from_iter(top.iter().chain(&below));
        let how = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = match fs::openat2(
            root,
            path,
            how,
            Mode::empty(),
            ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
        ) {
            Err(rustix::io::Errno::NOENT) if listing.is_empty() => return Err(Unlisted::Missing),
            Err(rustix::io::Errno::NOENT) => return Err(Unlisted::Unfinished),
            file => file.map_err(io::Error::from)?,
        };
        let patience = deadline
            .checked_duration_since(Instant::now())
            .ok_or(Unlisted::Unfinished)?;
        let entry = describe(&file, patience)?.ok_or(Unlisted::Unfinished)?;
        if let Content::Link(target) = &entry.content {
            room = room.checked_sub(target.len()).ok_or(Unlisted::TooLarge)?;
        }
        if FileType::from_raw_mode(entry.mode) == FileType::Directory {
            for child in std::fs::read_dir(proc_fd(&file))? {
                let child = below.join(child?.file_name());
                room = room
                    .checked_sub(ENTRY_BYTES + child.as_os_str().len())
                    .ok_or(Unlisted::TooLarge)?;
                unread.push(child);
            }
        }
        listing.insert(below.as_os_str().as_bytes().into(), entry);
    }
    Ok(listing)
}

/// `None` if a regular file was not read to its end in time, or has changed meanwhile.
fn describe(file: &OwnedFd, patience: Duration) -> io::Result<Option<Entry>> {
    let stat = fs::fstat(file)?;
    let content = match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => content::hash(&reopen(file, OFlags::RDONLY)?, patience)?.map(Content::File),
        FileType::Symlink => Some(Content::Link(fs::readlinkat(file, "", Vec::new())?.into_bytes())),
        _ => Some(Content::Other),
    };
    Ok(content.map(|content| Entry {
        mode: stat.st_mode,
        owner: (stat.st_uid, stat.st_gid),
        content,
    }))
}
