//! Marks a socket in whose queue an empty datagram was seen behind the first. The kernel shows that datagram to only one peek.
//! So if a move is aborted, the next one would miss it.
//!
//! The mark is the access time of the socket's inode, which the kernel leaves at 0. So it outlives the daemon.

use rustix::fs::{Timespec, Timestamps, UTIME_OMIT, fstat, futimens};
use std::io;
use std::os::fd::BorrowedFd;

const MARK: i64 = 1;

/// Whether the socket has the mark.
pub fn is_set(socket: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(fstat(socket)?.st_atime == MARK)
}

/// Sets the mark, or removes it.
pub fn set(socket: BorrowedFd<'_>, is_set: bool) -> io::Result<()> {
    let time = |tv_sec, tv_nsec| Timespec { tv_sec, tv_nsec };
    let times = Timestamps {
        last_access: time(if is_set { MARK } else { 0 }, 0),
        last_modification: time(0, UTIME_OMIT),
    };
    Ok(futimens(socket, &times)?)
}
