//! Decides whether the destination may give a path to a run's file. It changes nothing.
//!
//! What is there already must have the same type and owner. A regular file must also be empty, equal, or unchanged since the
//! run has left it here, and nobody may have it open for writing. A directory gets another mode only if it is empty or left.

use super::OwnFiles;
use super::disk::Node;
use super::left::{LeftFile, LeftList};
use super::messages::{CheckFiles, EntryKind, FileEntry, PathRefusal, path_of};
use dunlin_process::files::{content, proc_fd, reopen};
use dunlin_sys::holders::{self, Access, Answer, Inquiry};
use dunlin_sys::rights::Rights;
use rustix::fs::{self, AtFlags, FileType, OFlags};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

const CAP_CHOWN: u64 = 1;

/// The reply to a request. What is below a refused directory is not named.
pub(super) fn check_all(own: &OwnFiles, request: &CheckFiles) -> Vec<PathRefusal> {
    let left = &own.left.of_all(request.rights.keys().copied(), &request.services);
    let (root, mut missing, mut refusals) = (own.tasks.nest.root(), BTreeSet::new(), Vec::new());
    for entry in &request.entries {
        let Some(rights) = request.rights.get(&entry.run) else {
            continue;
        };
        let checked = match entry.path().parent().is_some_and(|it| missing.contains(it)) {
            true => check_owner(entry, rights).map(|()| None),
            false => check(root, entry, rights, left),
        };
        if !matches!(checked, Ok(Some(_))) {
            missing.insert(entry.path());
        }
        refusals.extend(checked.err().map(|why| (entry.path.clone(), why.to_string())));
    }
    refusals
}

/// Returns what has the path, and may become the copy. Its directory exists.
pub(super) fn check(
    root: BorrowedFd<'_>,
    entry: &FileEntry,
    rights: &Rights,
    left: &LeftList,
) -> io::Result<Option<Node>> {
    let found = rights.lend(|| match Node::find(root, entry.path())? {
        Some(node) => check_present(root, entry, &node, left).map(|()| Some(node)),
        None => check_absent(root, entry, rights).map(|()| None),
    })??;
    if let Some(node) = found.as_ref().filter(|it| it.kind() == FileType::RegularFile)
        && matches!(entry.kind, EntryKind::File { .. })
        && has_writer(node, &[])
    {
        return refuse("a process there has its file open for writing");
    }
    Ok(found)
}

/// Whether a process besides these has a file open for writing. They are given by their PIDs on the machine.
pub(super) fn has_writer(node: &Node, exempt: &[i32]) -> bool {
    let file = (node.stat.st_dev, node.stat.st_ino);
    // An inquiry takes copies of the descriptors of those that it exempts, and these processes may run.
    let found = match Inquiry::new([file], Access::Write, &[]).ask(node.fd.as_fd(), Vec::new(), &|| 0) {
        Answer::None => return false,
        Answer::Found(found) => found,
        Answer::Unknown => return true,
    };
    if exempt.is_empty() || found.iter().any(|holder| !exempt.contains(&holder.process)) {
        return true;
    }
    // The inquiry may have ended before it has looked at all mappings.
    let is_other = |process: &i32| !exempt.contains(process) && *process != std::process::id() as i32;
    let maps_it = |process: i32| holders::mapping(process, Access::Write, move |mapped| mapped == file) != Answer::None;
    holders::is_mapped(node.fd.as_fd()) != Some(false)
        && dunlin_sys::procfs::pids().map_or(true, |all| all.filter(is_other).any(maps_it))
}

/// Whether a process besides these has any of these files open or mapped for writing, as far as /proc shows.
pub(super) fn shows_writer(files: BTreeSet<holders::FileId>, exempt: &[i32]) -> bool {
    let files = Arc::new(files);
    let is_other = |process: &i32| !exempt.contains(process) && *process != std::process::id() as i32;
    let writes = |process: i32| {
        let wanted = files.clone();
        holders::descriptors(process).any(|open| files.contains(&open.file) && open.has(Access::Write))
            || holders::mapping(process, Access::Write, move |file| wanted.contains(&file)) != Answer::None
    };
    dunlin_sys::procfs::pids().map_or(true, |all| all.filter(is_other).any(writes))
}

/// Whether a name is as the run has left it.
pub(super) fn is_left(path: &[u8], node: &Node, left: &LeftList) -> bool {
    left.files.get(path).is_some_and(|left| match left {
        LeftFile::Regular(state) => node.kind() == FileType::RegularFile && node.state() == *state,
        LeftFile::Symlink(target) => leads_to(node, target),
        LeftFile::Fifo => node.kind() == FileType::Fifo,
        LeftFile::Directory => node.kind() == FileType::Directory,
    })
}

/// Whether a name may be removed, because it is as the run has left it and nobody writes to it.
pub(super) fn may_go(path: &[u8], node: &Node, left: &LeftList) -> bool {
    is_left(path, node, left) && (node.kind() != FileType::RegularFile || !has_writer(node, &[]))
}

pub(super) fn leads_to(node: &Node, target: &[u8]) -> bool {
    fs::readlinkat(&node.fd, "", Vec::new()).is_ok_and(|it| it.as_bytes() == target)
}

fn check_absent(root: BorrowedFd<'_>, entry: &FileEntry, rights: &Rights) -> io::Result<()> {
    let (directory, _) = Node::above(root, entry.path())?;
    if !directory.is_local() {
        return refuse("its directory is not on a local file system there");
    }
    let wanted = fs::Access::WRITE_OK | fs::Access::EXEC_OK;
    // The move makes these with the rights of their processes.
    let is_made_by_move = matches!(entry.kind, EntryKind::Socket | EntryKind::Fifo { is_open: true });
    match fs::accessat(fs::CWD, proc_fd(&directory.fd), wanted, AtFlags::EACCESS) {
        Ok(()) if is_made_by_move => Ok(()),
        Ok(()) if directory.stat.st_gid == entry.owner.1 && rights.user == entry.owner.0 => Ok(()),
        Ok(()) => check_owner(entry, rights),
        Err(error) => refuse(format!("user {} cannot make it there: {error}", rights.user)),
    }
}

fn check_owner(entry: &FileEntry, rights: &Rights) -> io::Result<()> {
    let (user, group) = entry.owner;
    match user == rights.user && rights.has_group(group) || rights.capabilities & CAP_CHOWN != 0 {
        true => Ok(()),
        false => refuse(format!(
            "user {} cannot make it there with the owner {user}:{group}",
            rights.user
        )),
    }
}

fn check_present(root: BorrowedFd<'_>, entry: &FileEntry, node: &Node, left: &LeftList) -> io::Result<()> {
    let (kind, owner) = (node.kind(), node.stat.st_uid);
    let is_left = || is_left(&entry.path, node, left);
    let fits = match &entry.kind {
        EntryKind::Directory { is_own: false } if kind == FileType::Directory && owner == 0 => return Ok(()),
        _ if owner != entry.owner.0 => return refuse(format!("a file of user {owner} has that name there")),
        EntryKind::Directory { is_own: true }
            if kind == FileType::Directory
                && !node.is_dressed_as(entry)
                && !is_left()
                && !node.is_empty_directory() =>
        {
            return refuse("the directory with that name there has another group, mode or ACL");
        }
        EntryKind::Directory { .. } => kind == FileType::Directory,
        EntryKind::File { state, hash, .. } if kind == FileType::RegularFile && node.is_local() => {
            let is_equal = || {
                let file = reopen(&node.fd, OFlags::RDONLY).ok().filter(|_| hash.is_some());
                file.is_some_and(|it| content::hash(&it, Duration::MAX).is_ok_and(|its| its == *hash))
            };
            let size = node.state().size;
            size == 0 && node.stat.st_nlink == 1 || is_left() || size == state.size && is_equal()
        }
        EntryKind::File { .. } => false,
        EntryKind::Symlink(target) => kind == FileType::Symlink && (leads_to(node, target) || is_left()),
        EntryKind::Fifo { .. } => kind == FileType::Fifo,
        EntryKind::Socket | EntryKind::SocketLink(_) if kind == FileType::Socket && is_bound(node) => {
            return refuse("another program listens at that name there");
        }
        EntryKind::Socket | EntryKind::SocketLink(_) => kind == FileType::Socket,
        EntryKind::Link(target) => Node::find(root, path_of(target))?.is_some_and(|it| it.id() == node.id()),
    };
    match fits {
        true => Ok(()),
        false => refuse("another file has that name there"),
    }
}

/// No server notices this: the kernel refuses a datagram socket for its type, or connects it silently.
fn is_bound(socket: &Node) -> bool {
    let connect = || {
        let caller = net::socket_with(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
        net::connect(caller, &SocketAddrUnix::new(proc_fd(&socket.fd))?)
    };
    matches!(connect(), Ok(()) | Err(Errno::PROTOTYPE | Errno::PERM))
}

fn refuse<T>(why: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(why.into()))
}
