//! Finds files and mounts below a root directory that a program controls.

use dunlin_sys::namespace::in_mounts;
use dunlin_sys::procfs::mounts::MountInfo;
use dunlin_sys::stat_shim::tags;
use rustix::fs::{self, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

pub(super) const AS_PATH: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// Opens a path as if `top` were the root directory. No link is followed.
pub(super) fn open_below(top: impl AsFd, path: impl AsRef<Path>, how: OFlags) -> io::Result<OwnedFd> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    Ok(fs::openat2(
        top,
        Path::new("/").join(path),
        how,
        Mode::empty(),
        resolve,
    )?)
}

/// A new mount of such a path, without the mounts below it.
pub(super) fn bind(top: impl AsFd, path: impl AsRef<Path>) -> io::Result<OwnedFd> {
    copy_of(open_below(top, path, AS_PATH)?)
}

/// The same for a file of the calling thread's mount namespace.
pub(super) fn copy_of(file: impl AsFd) -> io::Result<OwnedFd> {
    let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    Ok(open_tree(file, "", how)?)
}

/// Says which mount an error is about.
pub(super) fn at(point: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", point.display()))
}

/// The mount, the device and the inode of a file. No file server is asked.
pub(super) fn place_of(file: impl AsFd) -> io::Result<(u64, (u64, u64))> {
    let stat = crate::files::cached_stat(file.as_fd())?;
    Ok((
        stat.stx_mnt_id,
        (fs::makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino),
    ))
}

/// Opens a mount point below `top`. It comes with the number that [`Mount::directory`](super::table::Mount::directory) has.
pub(super) fn open_point(top: impl AsFd, path: &Path) -> io::Result<(OwnedFd, u64)> {
    let (above, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidData)?;
    let directory = open_below(top, above, AS_PATH)?;
    let (_, (_, inode)) = place_of(&directory)?;
    Ok((open_below(directory, name, AS_PATH)?, inode & !tags::BITS))
}

/// The top of a mount, unless another one hides it.
pub(super) fn visible(root: impl AsFd, mount: &MountInfo) -> io::Result<Option<OwnedFd>> {
    match open_below(root, &mount.point, AS_PATH) {
        Ok(top) => Ok((place_of(&top)?.0 == mount.id).then_some(top)),
        Err(error)
            if matches!(
                Errno::from_io_error(&error),
                Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)
            ) =>
        {
            Ok(None)
        }
        Err(error) => Err(at(&mount.point)(error)),
    }
}

/// The mount that a path leads into. A program cannot race with this, as it can with a lookup.
pub fn mount_of(all: &[MountInfo], path: &Path) -> Option<u64> {
    let above = Vec::from_iter(all.iter().filter(|it| path.starts_with(&it.point)));
    let first = above
        .iter()
        .find(|it| above.iter().all(|other| other.id != it.parent || other.id == it.id));
    let next = |last: &u64| {
        above
            .iter()
            .filter(|it| it.parent == *last && it.id != *last)
            .min_by_key(|it| &it.point)
            .map(|it| it.id)
    };
    std::iter::successors(first.map(|it| it.id), next)
        .take(all.len())
        .last()
}

/// Opens a path if it leads to this file.
pub fn open_same(root: impl AsFd, path: &Path, file: impl AsFd) -> Option<OwnedFd> {
    let found = open_below(root, path.components().as_path(), AS_PATH | OFlags::NOFOLLOW).ok()?;
    (place_of(&found).ok()?.1 == place_of(file).ok()?.1).then_some(found)
}

/// The root directory of a namespace, and its mountinfo.
pub fn enter(namespace: BorrowedFd<'_>) -> io::Result<(OwnedFd, File)> {
    let proc = fs::open("/proc", AS_PATH, Mode::empty())?;
    in_mounts(namespace, || {
        Ok((
            fs::open("/", AS_PATH, Mode::empty())?,
            fs::openat(&proc, "thread-self/mountinfo", OFlags::CLOEXEC, Mode::empty())?.into(),
        ))
    })
}

pub(super) fn whole(mut file: &File) -> io::Result<Vec<u8>> {
    let mut text = Vec::with_capacity(8192);
    file.rewind()?;
    file.read_to_end(&mut text).map(|_| text)
}
