//! What both the server and the client find out about files of this node.

use rustix::fs::{self, StatxTimestamp};
use rustix::io::{Errno, Result, pread};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, SystemTime};

/// The largest file that is compared by its digest.
pub const MAX_DIGESTED: u64 = 256 << 20;
/// What has changed a moment ago is likely to change again. After this time, a change also gives a new ctime.
const QUIET_FOR: Duration = Duration::from_secs(1);

/// A file system whose changes all pass through this kernel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    Disk,
    Memory,
    Overlay,
}

/// `None` for network file systems, FUSE and those of the kernel.
pub fn file_system(file: &OwnedFd) -> Option<FileSystem> {
    match fs::fstatfs(file).ok()?.f_type as u32 {
        // ext4, XFS, Btrfs and F2FS.
        0xef53 | 0x5846_5342 | 0x9123_683e | 0xf2f5_2010 => Some(FileSystem::Disk),
        // ZFS, bcachefs, SquashFS and EROFS.
        0x2fc1_2fc1 | 0xca45_1a4e | 0x7371_7368 | 0xe0f5_e1e2 => Some(FileSystem::Disk),
        0x0102_1994 => Some(FileSystem::Memory),
        0x794c_7630 => Some(FileSystem::Overlay),
        _ => None,
    }
}

pub fn since_1970(time: StatxTimestamp) -> Duration {
    Duration::from_secs(time.tv_sec.max(0) as u64) + Duration::from_nanos(time.tv_nsec.into())
}

/// How long ago a file with this ctime has changed. `None` unless it is quiet.
pub fn age(changed: StatxTimestamp) -> Option<Duration> {
    let age = SystemTime::UNIX_EPOCH.elapsed().ok()?.checked_sub(since_1970(changed));
    age.filter(|age| *age >= QUIET_FOR)
}

/// The BLAKE3 hash of a file.
pub fn digest(file: &OwnedFd) -> Result<[u8; 32]> {
    let (mut hasher, mut buffer) = (blake3::Hasher::new(), vec![0; 256 << 10]);
    while hasher.count() <= MAX_DIGESTED {
        match pread(file, &mut buffer, hasher.count())? {
            0 => return Ok(hasher.finalize().into()),
            length => hasher.update(&buffer[..length]),
        };
    }
    Err(Errno::FBIG)
}

/// The path by which calls without a variant for descriptors reach this very file, also a symbolic link.
pub fn link_of(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}
