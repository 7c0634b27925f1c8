//! Leases, see "Leases" in fcntl(2). A lease belongs to a description, and ends with it.

use crate::{Errno, check};
use std::os::fd::{AsRawFd, BorrowedFd};

/// The signal that the process gets when somebody waits for one of its leases.
pub const SIGNAL: i32 = libc::SIGIO;

/// The command of fcntl(2) that takes and ends them.
pub const COMMAND: i32 = libc::F_SETLEASE;

/// Whether a call of fcntl(2) with this command and argument asks for a lease.
pub fn is_asked_by(command: u64, argument: u64) -> bool {
    command as i32 == COMMAND && [libc::F_RDLCK, libc::F_WRLCK].contains(&(argument as i32))
}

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

/// The strength of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub enum Strength {
    /// No lease.
    None,
    /// It keeps writers out.
    Read,
    /// It keeps all others out.
    Write,
}

/// What a description may keep. That is less than it has while somebody waits.
pub fn allowed(file: BorrowedFd<'_>) -> Strength {
    match fcntl(file, libc::F_GETLEASE, 0).map(|it| it as i32) {
        Ok(libc::F_RDLCK) => Strength::Read,
        Ok(libc::F_WRLCK) => Strength::Write,
        _ => Strength::None,
    }
}

/// What a description has. `None` while somebody waits.
pub fn held(file: BorrowedFd<'_>) -> Option<Strength> {
    let (before, info) = (
        allowed(file),
        std::fs::read_to_string(format!("/proc/thread-self/fdinfo/{}", file.as_raw_fd())).ok()?,
    );
    (!info.contains("BREAKING")).then_some(before)
}

/// Changes the lease of a description that a program has lent. The caller may get [`SIGNAL`] for it.
pub fn set(file: BorrowedFd<'_>, strength: Strength) -> Result<(), Errno> {
    const F_SETSIG: i32 = 10;
    fcntl(file, F_SETSIG, 0)?;
    fcntl(
        file,
        libc::F_SETLEASE,
        [libc::F_UNLCK, libc::F_RDLCK, libc::F_WRLCK][strength as usize],
    )
    .map(drop)
}
