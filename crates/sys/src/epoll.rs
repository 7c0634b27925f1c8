//! Waits for an epoll set with a timeout in nanoseconds. epoll_wait(2) counts in milliseconds.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

/// The keys of the descriptors that are ready, at most 64. Empty after the timeout or a signal. See epoll_pwait2(2).
pub fn wait(epoll: BorrowedFd<'_>, within: Duration) -> Vec<u64> {
    let mut events = [libc::epoll_event { events: 0, u64: 0 }; 64];
    let timeout = libc::timespec {
        tv_sec: within.as_secs() as i64,
        tv_nsec: i64::from(within.subsec_nanos()),
    };
    let (fd, list, most) = (epoll.as_raw_fd(), events.as_mut_ptr(), events.len());
    // SAFETY: the kernel reads `timeout` and writes at most `most` events. There is no signal mask.
    let ready = unsafe { libc::syscall(libc::SYS_epoll_pwait2, fd, list, most, &raw const timeout, 0u64, 0u64) };
    events[..ready.max(0) as usize].iter().map(|event| event.u64).collect()
}
