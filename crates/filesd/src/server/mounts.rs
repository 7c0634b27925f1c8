//! Finds the mounts of the nest, from its root directory.

use dunlin_files::errno;
use dunlin_files::local::link_of;
use dunlin_sys::procfs::mounts::{self, MountInfo};
use rustix::fs::{self, AtFlags, Mode, OFlags, ResolveFlags, StatxFlags};
use rustix::io::Result;
use std::os::fd::OwnedFd;
use std::path::Path;

pub(super) fn all(root: &OwnedFd) -> Result<Vec<MountInfo>> {
    let text = std::fs::read(format!("{}/proc/1/mountinfo", link_of(root))).map_err(errno)?;
    Ok(mounts::parse(&text).collect())
}

/// Opens a mount point with O_PATH, which wakes no automounter there.
pub(super) fn open(root: &OwnedFd, point: &Path) -> Result<OwnedFd> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    fs::openat2(root, point, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)
}

/// The number of a file's mount. No file server is asked.
pub(super) fn id_of(file: &OwnedFd) -> Result<u64> {
    let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    Ok(fs::statx(file, "", cached, StatxFlags::MNT_ID)?.stx_mnt_id)
}
