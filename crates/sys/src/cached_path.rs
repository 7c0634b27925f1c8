//! Follows a path without asking any file system, so that no server of a user can hold the caller up.

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::{Errno, Result};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

/// Any mount or unmount on the machine ends such a walk with the same EAGAIN as a name that is not cached.
const ATTEMPTS: usize = 64;

/// Opens the file with O_PATH and these further `flags`. See RESOLVE_CACHED in openat2(2).
pub fn open(start: impl AsFd, path: &Path, flags: OFlags, resolve: ResolveFlags) -> Result<OwnedFd> {
    let (flags, resolve) = (flags | OFlags::PATH | OFlags::CLOEXEC, resolve | ResolveFlags::CACHED);
    let mut attempts = (0..ATTEMPTS).map(|_| openat2(&start, path, flags, Mode::empty(), resolve));
    let decided = attempts.find(|it| !matches!(it, Err(Errno::AGAIN)));
    decided.unwrap_or(Err(Errno::AGAIN))
}
