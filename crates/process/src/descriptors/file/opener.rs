//! Some files of /proc show the namespaces of whoever has opened them. A moved process must not get the daemon's view.

use super::process_of;
use crate::files::{FileRef, relative};
use crate::namespaces::CarriedKind;
use crate::tracee::Tracee;
use dunlin_sys::namespace::{in_namespace, users};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// The beginnings of paths that lead to another file in each namespace of a kind.
const BY_LOOKUP: [(&str, CarriedKind); 6] = [
    ("/proc/sys/net/", CarriedKind::Network),
    ("/proc/sysvipc/", CarriedKind::Ipc),
    ("/proc/sys/fs/mqueue/", CarriedKind::Ipc),
    ("/proc/sys/kernel/msg", CarriedKind::Ipc),
    ("/proc/sys/kernel/sem", CarriedKind::Ipc),
    ("/proc/sys/kernel/shm", CarriedKind::Ipc),
];

/// Whether its text has the IDs of users as the opener's user namespace numbers them. All users may read these files.
fn shows_users(file: &FileRef) -> bool {
    const OF_PROCESS: [&str; 5] = ["status", "uid_map", "gid_map", "projid_map", "loginuid"];
    const OF_SOCKETS: [&str; 4] = ["net/tcp", "net/tcp6", "net/udp", "net/udp6"];
    let mut names = OF_PROCESS.iter().chain(&OF_SOCKETS);
    process_of(&file.path).is_some() && names.any(|name| file.as_path().ends_with(name))
}

/// Whether [`reopen`] would leave the daemon's view to a process in a user namespace. For writing, it would have to lend
/// that process the capabilities of the namespace.
pub(super) fn is_lost_in_own_users(file: &FileRef, writes: bool) -> bool {
    let mut directories = ["/proc/sys/user", "/proc/sysvipc"].iter();
    directories.any(|it| file.as_path().starts_with(it)) || writes && shows_users(file)
}

/// Replaces a file that the daemon has `opened` below `root` by the one that the process would get.
pub(super) fn reopen(
    opened: OwnedFd,
    (root, file, flags): (BorrowedFd<'_>, &FileRef, OFlags),
    tracee: &Tracee,
    rights: &Rights,
) -> io::Result<OwnedFd> {
    let dir = ProcDir::process(tracee.host);
    if let Some((_, kind)) = BY_LOOKUP.iter().find(|it| file.path.starts_with(it.0.as_bytes())) {
        let (path, resolve) = (relative(&file.path), ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS);
        let open = || openat2(root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve);
        let namespace = File::open(kind.path(&dir))?;
        return in_namespace(namespace.as_fd(), kind.flag(), || Ok(rights.lend(open)??));
    }
    if flags.intersects(OFlags::WRONLY | OFlags::RDWR) || !shows_users(file) || !tracee.has_own_users() {
        return Ok(opened);
    }
    let path = CString::new(format!("/proc/self/fd/{}", opened.as_raw_fd()))?;
    users::visit(&File::open(dir.path("ns/user"))?, &[path], |_, mut files| {
        let reopened = files.pop().ok_or(io::ErrorKind::NotFound)?;
        rustix::fs::fcntl_setfl(&reopened, flags)?;
        Ok(reopened.into())
    })
}
