//! Reaches the files of an image or a container from outside. None of their links leads out of their root directory.

use rustix::fs::{self, Dir, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, fchown};
use std::path::{Path, PathBuf};

/// A step to `..` fails with EAGAIN if anything on the machine is renamed or mounted just then, see openat2(2).
const ATTEMPTS: usize = 100;

/// Opens a path as if `root` were the root directory.
pub(crate) fn open(root: &File, path: impl AsRef<Path>, how: OFlags) -> io::Result<File> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let attempt = || fs::openat2(root, path.as_ref(), how | OFlags::CLOEXEC, Mode::empty(), resolve);
    let mut attempts = std::iter::repeat_with(attempt).take(ATTEMPTS);
    let settled = attempts.find(|it| !matches!(it, Err(Errno::AGAIN)));
    Ok(settled.ok_or(Errno::AGAIN)??.into())
}

/// A path to an open file, for the calling thread.
pub(crate) fn path_of(file: &File) -> PathBuf {
    format!("/proc/thread-self/fd/{}", file.as_raw_fd()).into()
}

/// Opens a directory at an absolute path. If it is missing, it is made for this user and group, and its parents for root.
pub(crate) fn make_directory(root: &File, path: &Path, (uid, gid): (u32, u32)) -> io::Result<File> {
    match (open(root, path, OFlags::DIRECTORY), path.parent().zip(path.file_name())) {
        (Err(error), Some((above, name))) if error.kind() == ErrorKind::NotFound => {
            fs::mkdirat(make_directory(root, above, (0, 0))?, name, Mode::RWXU)?;
            let made = open(root, path, OFlags::DIRECTORY)?;
            fchown(&made, Some(uid), Some(gid))?;
            made.set_permissions(Permissions::from_mode(0o755)).map(|()| made)
        }
        (found, _) => found,
    }
}

pub(crate) fn is_empty(directory: &File) -> io::Result<bool> {
    Ok(std::fs::read_dir(path_of(directory))?.next().is_none())
}

/// Whether a path leads to anything but empty directories. The mount points of other volumes are such directories.
pub(crate) fn has_files(root: &File, path: &str) -> io::Result<bool> {
    const MAX_DEPTH: usize = 16;
    fn search(directory: &File, depth: usize) -> io::Result<bool> {
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            if [c".", c".."].contains(&entry.file_name()) {
                continue;
            }
            let how = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let below = || fs::openat(directory, entry.file_name(), how, Mode::empty());
            if entry.file_type() != FileType::Directory || depth == MAX_DEPTH || search(&below()?.into(), depth + 1)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
    match open(root, path, OFlags::DIRECTORY) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(true),
        directory => search(&directory?, 0),
    }
}
