//! The mounts that root of a user namespace has made itself. The kernel locks all mounts of a namespace that gets a new owner,
//! so these are attached afterwards.

use super::paths::{AS_PATH, at, bind};
use super::renames::find_point;
use super::table::MountTable;
use dunlin_sys::namespace::users::give_mounts;
use dunlin_sys::namespace::{attach_mount, in_mounts};
use rustix::fs::{self, Mode};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

/// Linux refuses a locked mount with EINVAL, before it finds that `top` keeps the mount busy.
pub(super) fn is_locked(namespace: BorrowedFd<'_>, top: &OwnedFd) -> bool {
    let descriptors = fs::open("/proc/self/fd", AS_PATH, Mode::empty());
    let tried = in_mounts(namespace, || {
        rustix::process::fchdir(descriptors?)?;
        Ok(unmount(top.as_raw_fd().to_string(), UnmountFlags::EXPIRE))
    });
    !matches!(tried, Ok(Err(Errno::BUSY)))
}

/// Only a namespace with an owner has loose mounts, and none of them has a locked one below it.
pub(super) fn narrow(table: &mut MountTable, has_owner: bool) {
    for index in (0..table.mounts.len()).rev() {
        let has_locked = table.mounts.iter().any(|it| it.parent == Some(index) && !it.is_loose);
        table.mounts[index].is_loose &= has_owner && !has_locked;
    }
}

/// Loose mounts that are in no directory yet, each with its point and the directory of that.
pub(super) struct Loose(Vec<(OwnedFd, PathBuf, Option<u64>)>);

impl Loose {
    /// Copies the mounts at these paths of a namespace. Their flags are locked, so `owner` cannot widen them.
    pub fn take(
        namespace: BorrowedFd<'_>,
        owner: &File,
        paths_and_points: &[(PathBuf, &Path, Option<u64>)],
    ) -> io::Result<Loose> {
        in_mounts(give_mounts(owner, namespace)?.as_fd(), || {
            let root = fs::open("/", AS_PATH, Mode::empty())?;
            paths_and_points
                .iter()
                .map(|(path, point, directory)| Ok((bind(&root, path)?, point.into(), *directory)))
                .collect()
        })
        .map(Loose)
    }

    pub fn attach(self, namespace: BorrowedFd<'_>) -> io::Result<()> {
        in_mounts(namespace, || {
            let root = fs::open("/", AS_PATH, Mode::empty())?;
            self.0.iter().try_for_each(|(tree, point, directory)| {
                find_point(&root, point, *directory)
                    .and_then(|place| attach_mount(tree, place))
                    .map_err(at(point))
            })
        })
    }
}
