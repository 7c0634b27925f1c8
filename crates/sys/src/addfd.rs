//! Puts a descriptor into the descriptor table of a thread that waits for the answer to its notified system call. See
//! SECCOMP_IOCTL_NOTIF_ADDFD in seccomp_unotify(2).

use crate::{Errno, check};
use std::os::fd::{AsRawFd, BorrowedFd};

#[repr(C)]
struct AddFd {
    id: u64,
    flags: u32,
    source: u32,
    number: u32,
    descriptor_flags: u32,
}

/// `_IOW('!', 3, struct seccomp_notif_addfd)`.
const SECCOMP_IOCTL_NOTIF_ADDFD: libc::c_ulong = 0x4018_2103;
const SETFD: u32 = 1;

/// Installs `fd` as descriptor `number` of the thread whose notification is `id`. A descriptor with that number is
/// closed.
///
/// Errors: ENOENT if the thread died or was interrupted; EBADF if `number` is beyond the target's limit of descriptors;
/// EINPROGRESS if nobody has received the notification yet.
pub fn install(
    listener: BorrowedFd<'_>,
    id: u64,
    fd: BorrowedFd<'_>,
    number: i32,
    close_on_exec: bool,
) -> Result<(), Errno> {
    add(listener, id, fd, Some(number), close_on_exec).map(drop)
}

/// Like [`install`], as the lowest free number, which is returned.
pub fn install_anywhere(
    listener: BorrowedFd<'_>,
    id: u64,
    fd: BorrowedFd<'_>,
    close_on_exec: bool,
) -> Result<i32, Errno> {
    add(listener, id, fd, None, close_on_exec)
}

fn add(
    listener: BorrowedFd<'_>,
    id: u64,
    fd: BorrowedFd<'_>,
    number: Option<i32>,
    close_on_exec: bool,
) -> Result<i32, Errno> {
    let request = AddFd {
        id,
        flags: if number.is_some() { SETFD } else { 0 },
        source: fd.as_raw_fd() as u32,
        number: number.unwrap_or(0) as u32,
        descriptor_flags: if close_on_exec { libc::O_CLOEXEC as u32 } else { 0 },
    };
    // SAFETY: the request outlives the call; both descriptors are open.
    let answer = unsafe { libc::ioctl(listener.as_raw_fd(), SECCOMP_IOCTL_NOTIF_ADDFD, &raw const request) };
    check(i64::from(answer)).map(|number| number as i32)
}
