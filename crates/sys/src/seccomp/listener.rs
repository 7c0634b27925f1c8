//! The listener of the filter: receives the notified calls, and answers them. See seccomp_unotify(2).

use super::table::{Notified, Route};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// A notified call. The layout is that of `struct seccomp_notif`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Notification {
    /// Identifies the call until it is answered.
    pub id: u64,
    /// The calling thread's TID in the receiver's PID namespace.
    pub tid: u32,
    flags: u32,
    /// The call's number at its entry.
    pub nr: i32,
    /// The entry: [`ARCH_X86_64`](super::ARCH_X86_64) or [`ARCH_I386`](super::ARCH_I386).
    pub arch: u32,
    /// The caller's instruction pointer.
    pub ip: u64,
    /// The call's six arguments.
    pub args: [u64; 6],
}

impl Notification {
    /// The x86-64 number of the call, whatever entry it came through. -1 if the filter does not notify it.
    pub fn number(&self) -> i64 {
        Notified::at(self.arch, self.nr).map_or(-1, |call| call.number)
    }

    /// What init does with the call.
    pub fn route(&self) -> Route {
        Notified::at(self.arch, self.nr).map_or(Route::Pass, |call| call.route)
    }
}

/// The answer to a notified call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The kernel executes the call.
    Continue,
    /// The call fails with this error number.
    Errno(i32),
    /// The call returns this value and is not executed.
    Value(i64),
}

/// The listener of the filter's notifications.
#[derive(Debug)]
pub struct Listener(OwnedFd);

impl From<OwnedFd> for Listener {
    fn from(fd: OwnedFd) -> Self {
        Listener(fd)
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

const IOCTL_RECV: libc::c_ulong = 0xc050_2100;
const IOCTL_SEND: libc::c_ulong = 0xc018_2101;
const IOCTL_ID_VALID: libc::c_ulong = 0x4008_2102;
const IOCTL_SET_FLAGS: libc::c_ulong = 0x4008_2104;

impl Listener {
    /// Blocks until a call is notified. `None` if the caller is gone already, or if a signal interrupted the wait.
    pub fn receive(&self) -> io::Result<Option<Notification>> {
        let mut notification = Notification {
            id: 0,
            tid: 0,
            flags: 0,
            nr: 0,
            arch: 0,
            ip: 0,
            args: [0; 6],
        };
        // SAFETY: the structure has the layout of `struct seccomp_notif` (80 bytes, all zero as the kernel demands).
        let r = unsafe { libc::ioctl(self.0.as_raw_fd(), IOCTL_RECV, &mut notification) };
        match r {
            0 => Ok(Some(notification)),
            _ => match io::Error::last_os_error() {
                e if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::EINTR)) => Ok(None),
                e => Err(e),
            },
        }
    }

    /// Answers a call. Returns `false` if the caller is gone, or was answered before.
    pub fn answer(&self, id: u64, answer: Answer) -> io::Result<bool> {
        #[repr(C)]
        struct Response {
            id: u64,
            value: i64,
            error: i32,
            flags: u32,
        }
        let (value, error, flags) = match answer {
            Answer::Continue => (0, 0, 1),
            Answer::Errno(e) => (0, -e, 0),
            Answer::Value(v) => (v, 0, 0),
        };
        let response = Response {
            id,
            value,
            error,
            flags,
        };
        // SAFETY: the structure has the layout of `struct seccomp_notif_resp` and is only read.
        let r = unsafe { libc::ioctl(self.0.as_raw_fd(), IOCTL_SEND, &response) };
        match r {
            0 => Ok(true),
            _ => match io::Error::last_os_error() {
                e if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::EINPROGRESS)) => Ok(false),
                e => Err(e),
            },
        }
    }

    /// Whether this call still waits for its answer.
    pub fn is_waiting(&self, id: u64) -> bool {
        // SAFETY: the ioctl reads one u64.
        unsafe { libc::ioctl(self.0.as_raw_fd(), IOCTL_ID_VALID, &id) == 0 }
    }

    /// Caller and receiver take turns, so it is cheapest to wake each on the other's CPU (Linux 6.6). An older kernel
    /// refuses, which does no harm.
    pub(super) fn wake_on_this_cpu(&self) {
        // SAFETY: the ioctl takes its flags by value.
        let _ = unsafe { libc::ioctl(self.0.as_raw_fd(), IOCTL_SET_FLAGS, 1 as libc::c_ulong) };
    }
}
