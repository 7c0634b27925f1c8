//! Descriptions in /dev/shm whose offset a move has *parted*: processes have shared it, and each node now has its own.
//!
//! The shm service fails their calls that would use the offset. See docs/design/shm.md.

use crate::fdcalls::ask_words;
use crate::nr;
use std::os::fd::{AsFd, BorrowedFd};

/// The ioctl(2) whose first word tells whether a description is parted.
pub const TELL: u32 = 0x8018_d110;
/// The ioctl(2) that makes it so, for good.
pub const PART: u32 = 0x8018_d111;

/// Whether a description in /dev/shm is parted. A tmpfs and the service of release 0.2.0 have no such ones.
pub fn is_parted(file: BorrowedFd<'_>) -> bool {
    ask_words(file, TELL).is_ok_and(|words| words[0] != 0)
}

/// Parts a description in /dev/shm, if its file system knows that.
pub fn part(file: impl AsFd) -> std::io::Result<()> {
    match ask_words(file.as_fd(), PART) {
        Err(error) if error.0 != libc::ENOTTY => Err(error.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Whether a system call uses the offset of the description that it `writes`, or else of the one that it reads.
pub fn is_used_by((number, arguments): (i64, [u64; 6]), writes: bool) -> bool {
    match number {
        nr::READ | nr::READV | nr::WRITE | nr::WRITEV => true,
        nr::PREADV2 | nr::PWRITEV2 => arguments[3] == u64::MAX,
        nr::SENDFILE => writes || arguments[2] == 0,
        nr::SPLICE | nr::COPY_FILE_RANGE => arguments[if writes { 3 } else { 1 }] == 0,
        _ => false,
    }
}
