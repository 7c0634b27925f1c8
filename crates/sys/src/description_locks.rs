//! Locks of byte ranges that belong to an open file description (F_OFD_SETLK). See fcntl(2).

use crate::{Errno, check};
use std::os::fd::{AsRawFd, BorrowedFd};

/// A lock of a range of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// Whether it is exclusive. `None` is no lock.
    pub write: Option<bool>,
    /// The first byte.
    pub start: u64,
    /// The number of bytes. 0 reaches beyond any end of the file.
    pub length: u64,
}

/// Sets or releases a lock without waiting. Errors: EAGAIN if another owner's lock is in the way.
pub fn set(file: BorrowedFd<'_>, wanted: Range) -> Result<(), Errno> {
    fcntl(file, libc::F_OFD_SETLK, wanted).map(drop)
}

/// A lock that is in the way of this one. It has no [`Range::write`] if there is none.
///
/// It comes with the PID of its process, which is -1 for the lock of a description.
pub fn test(file: BorrowedFd<'_>, wanted: Range) -> Result<(Range, i32), Errno> {
    fcntl(file, libc::F_OFD_GETLK, wanted)
}

fn fcntl(file: BorrowedFd<'_>, command: i32, range: Range) -> Result<(Range, i32), Errno> {
    let mut lock = libc::flock {
        l_type: range.write.map_or(libc::F_UNLCK, i32::from) as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: range.start as i64,
        l_len: range.length as i64,
        l_pid: 0,
    };
    // SAFETY: the kernel reads and writes one `struct flock`, which outlives the call.
    check(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) }.into())?;
    let kind = i32::from(lock.l_type);
    let found = Range {
        write: (kind != libc::F_UNLCK).then_some(kind == libc::F_WRLCK),
        start: lock.l_start as u64,
        length: lock.l_len as u64,
    };
    Ok((found, lock.l_pid))
}
