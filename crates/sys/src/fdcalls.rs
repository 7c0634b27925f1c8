//! System calls on files, inotify, signalfd, timerfd and O_ASYNC descriptors that libc and rustix do not offer.

use crate::nr;
use crate::{Errno, check};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

/// Closes a copy of a descriptor, and returns the error of close(2). NFS writes the file back then, and reports a failed
/// write that nobody has seen yet. Unlike fsync(2), this does not mark the error as seen.
pub fn flush(fd: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: numbers only.
    let copy = check(unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_DUPFD_CLOEXEC, 0) }.into())?;
    // SAFETY: nobody else knows the copy.
    check(unsafe { libc::close(copy as i32) }.into()).map(drop)
}

/// Starts to write the dirty pages of a file to its disk. The next fsync(2) reports any error. See sync_file_range(2).
pub fn begin_writeback(fd: BorrowedFd<'_>) {
    // SAFETY: numbers only.
    unsafe { libc::sync_file_range(fd.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Starts to write a range of a file to its disk. If it `waits`, the disk has got it, but perhaps only in its cache.
pub fn write_back(fd: BorrowedFd<'_>, range: &std::ops::Range<u64>, waits: bool) -> Result<(), Errno> {
    let how = libc::SYNC_FILE_RANGE_WRITE | if waits { libc::SYNC_FILE_RANGE_WAIT_AFTER } else { 0 };
    let (start, length) = (range.start as i64, (range.end - range.start) as i64);
    // SAFETY: numbers only.
    check(unsafe { libc::sync_file_range(fd.as_raw_fd(), start, length, how) }.into()).map(drop)
}

/// See truncate(2). It opens no file, so a watch reports no IN_CLOSE_WRITE.
pub fn truncate(path: impl rustix::path::Arg, size: u64) -> rustix::io::Result<()> {
    path.into_with_c_str(|path| {
        // SAFETY: the path ends with a zero byte, and outlives the call.
        let result = check(unsafe { libc::truncate(path.as_ptr(), size as i64) }.into());
        result
            .map(drop)
            .map_err(|error| rustix::io::Errno::from_raw_os_error(error.0))
    })
}

/// How many pages of a file are in the page cache. See cachestat(2).
pub fn cached_pages(fd: BorrowedFd<'_>) -> Result<u64, Errno> {
    cached_pages_in(fd, 0..0)
}

/// The same for a range of bytes. An empty one reaches to the end of the file.
pub fn cached_pages_in(fd: BorrowedFd<'_>, bytes: std::ops::Range<u64>) -> Result<u64, Errno> {
    let range = [bytes.start, bytes.end.saturating_sub(bytes.start)];
    let mut counts = [0u64; 5];
    // SAFETY: the kernel reads a range of two words and writes five counts. Both outlive the call.
    check(unsafe { libc::syscall(nr::CACHESTAT, fd.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0) })?;
    Ok(counts[0])
}

/// Makes an ioctl(2) that returns three words, as `_IOR` encodes it. Errors: EINVAL for any other request.
pub fn ask_words(fd: BorrowedFd<'_>, request: u32) -> Result<[u64; 3], Errno> {
    let mut words = [0u64; 3];
    if request >> 16 != 0x8000 | size_of_val(&words) as u32 {
        return Err(Errno(libc::EINVAL));
    }
    // SAFETY: the request says that the kernel writes as many bytes as `words` has.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), request.into(), words.as_mut_ptr()) }.into())?;
    Ok(words)
}

/// Makes an ioctl(2) that takes three words, as `_IOW` encodes it. Errors: EINVAL for any other request.
pub fn tell_words(fd: BorrowedFd<'_>, request: u32, words: [u64; 3]) -> Result<(), Errno> {
    if request >> 16 != 0x4000 | size_of_val(&words) as u32 {
        return Err(Errno(libc::EINVAL));
    }
    // SAFETY: the request says that the kernel reads as many bytes as `words` has, and writes none.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), request.into(), words.as_ptr()) }.into()).map(drop)
}

/// Chooses the number of the next watch of an inotify instance.
pub fn set_next_watch(fd: BorrowedFd<'_>, number: i32) -> Result<(), Errno> {
    const INOTIFY_IOC_SETNEXTWD: libc::Ioctl = 0x4004_4900;
    // SAFETY: the request takes the number itself, and writes nothing.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), INOTIFY_IOC_SETNEXTWD, i64::from(number)) }.into()).map(drop)
}

/// A new signalfd, close-on-exec. Signal N is bit N − 1 of the mask. See signalfd(2).
pub fn signalfd(mask: u64, nonblocking: bool) -> Result<OwnedFd, Errno> {
    let flags = libc::SFD_CLOEXEC | if nonblocking { libc::SFD_NONBLOCK } else { 0 };
    let fd = signalfd4(-1, mask, flags)?;
    // SAFETY: the kernel has just given us this descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Changes the signals of a signalfd. See signalfd(2).
pub fn set_signalfd(fd: BorrowedFd<'_>, mask: u64) -> Result<(), Errno> {
    signalfd4(fd.as_raw_fd(), mask, 0).map(|_| ())
}

fn signalfd4(fd: i32, mask: u64, flags: i32) -> Result<i32, Errno> {
    // SAFETY: the kernel reads eight bytes of the mask, which outlives the call.
    let answer = unsafe { libc::syscall(libc::SYS_signalfd4, fd, &raw const mask, 8usize, flags) };
    check(answer).map(|fd| fd as i32)
}

/// Sets the number of unread expirations of a timerfd; it must not be 0. Errors: ENOTTY without
/// CONFIG_CHECKPOINT_RESTORE; ECANCELED if its clock was set. See TFD_IOC_SET_TICKS in timerfd_create(2).
pub fn set_ticks(timerfd: BorrowedFd<'_>, ticks: u64) -> Result<(), Errno> {
    /// `_IOW('T', 0, __u64)`.
    const TFD_IOC_SET_TICKS: libc::c_ulong = 0x4008_5400;
    // SAFETY: the kernel reads eight bytes, which outlive the call.
    let answer = unsafe { libc::ioctl(timerfd.as_raw_fd(), TFD_IOC_SET_TICKS, &raw const ticks) };
    check(i64::from(answer)).map(|_| ())
}

/// Who gets a signal when a descriptor with O_ASYNC is ready. Returns the kind of owner (F_OWNER_TID 0, F_OWNER_PID 1,
/// F_OWNER_PGRP 2), its number in the caller's PID namespace (0: there is none, or it is not visible) and the signal
/// (0: SIGIO). See fcntl(2).
pub fn signal_owner(fd: BorrowedFd<'_>) -> Result<(i32, i32, i32), Errno> {
    const F_GETSIG: i32 = 11;
    const F_GETOWN_EX: i32 = 16;
    let mut owner = [0i32; 2];
    // SAFETY: the kernel writes two ints, which outlive the call.
    check(i64::from(unsafe {
        libc::fcntl(fd.as_raw_fd(), F_GETOWN_EX, owner.as_mut_ptr())
    }))?;
    // SAFETY: numbers only.
    let signal = check(i64::from(unsafe { libc::fcntl(fd.as_raw_fd(), F_GETSIG) }))?;
    Ok((owner[0], owner[1], signal as i32))
}

/// Raises the size that the kernel has of a file of FUSE. This then waits while the file's last page is locked.
///
/// Only FUSE_NOTIFY_STORE of at least one byte does that. The byte has no valid address, so no page changes.
pub fn raise_fuse_size(device: BorrowedFd<'_>, node: u64, size: u64) {
    const NOTIFY_STORE: u64 = 4;
    let Some(last) = size.checked_sub(1) else { return };
    // `fuse_out_header` with the whole length, and `fuse_notify_store_out`.
    let mut message: [u64; 5] = [41 | NOTIFY_STORE << 32, 0, node, last, 1];
    let parts = [
        (message.as_mut_ptr().cast(), size_of_val(&message)),
        (std::ptr::null_mut(), 1),
    ];
    let parts = parts.map(|(iov_base, iov_len)| libc::iovec { iov_base, iov_len });
    // SAFETY: the kernel only reads the parts. The first is valid, and the second makes the call end with EFAULT.
    unsafe { libc::writev(device.as_raw_fd(), parts.as_ptr(), 2) };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::procfs::ProcDir;
    use crate::procfs::special;
    use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};
    use std::os::fd::AsFd;

    fn info(fd: &OwnedFd) -> String {
        let own = ProcDir::own();
        own.text(&format!("fdinfo/{}", fd.as_raw_fd())).unwrap()
    }

    #[test]
    fn a_signalfd_has_the_given_mask() {
        let fd = signalfd(1 << 9, true).unwrap();
        assert_eq!(special::signal_mask(&info(&fd)).unwrap(), 1 << 9);
        set_signalfd(fd.as_fd(), 1 << 11 | 1).unwrap();
        assert_eq!(special::signal_mask(&info(&fd)).unwrap(), 1 << 11 | 1);
    }

    #[test]
    fn a_timerfd_that_never_ran_has_the_given_expirations() {
        let fd = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC).unwrap();
        set_ticks(fd.as_fd(), 7).unwrap();
        assert_eq!(special::timer(&info(&fd)).unwrap().ticks, 7);
        let mut bytes = [0u8; 8];
        assert_eq!(rustix::io::read(&fd, &mut bytes).unwrap(), 8);
        assert_eq!(u64::from_le_bytes(bytes), 7);
    }
}
