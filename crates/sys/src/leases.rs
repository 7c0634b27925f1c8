//! Read leases, see "Leases" in fcntl(2). A lease belongs to a description, and ends with it.

use crate::{Errno, check};
use std::os::fd::{AsRawFd, BorrowedFd};

/// The signal that the process gets when somebody waits for one of its leases.
pub const SIGNAL: i32 = libc::SIGIO;

fn fcntl(file: BorrowedFd<'_>, command: i32, argument: i32) -> Result<i64, Errno> {
    // SAFETY: numbers only.
    check(unsafe { libc::fcntl(file.as_raw_fd(), command, argument) }.into())
}

/// Makes writers wait in open(2) and truncate(2). Errors: EAGAIN if the file is open for writing.
pub fn take(file: BorrowedFd<'_>) -> Result<(), Errno> {
    // The kernel would note the calling thread as the owner, and find no process of that number.
    fcntl(file, libc::F_SETOWN, std::process::id() as i32)?;
    fcntl(file, libc::F_SETLEASE, libc::F_RDLCK).map(drop)
}

/// Whether the lease is held, and no writer has come.
pub fn stands(file: BorrowedFd<'_>) -> bool {
    fcntl(file, libc::F_GETLEASE, 0) == Ok(libc::F_RDLCK.into())
}

/// Lets the writers in.
pub fn give_up(file: BorrowedFd<'_>) {
    // It fails only if the kernel has removed the lease.
    let _ = fcntl(file, libc::F_SETLEASE, libc::F_UNLCK);
}
