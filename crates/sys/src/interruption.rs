//! Ends the system call in which another thread of this process sleeps.

use crate::{Errno, check};

const SIGNAL: i32 = libc::SIGUSR1;

/// Makes [`send`] work for the calling thread, and for those that it starts later. It unblocks all their signals.
pub fn allow() -> Result<(), Errno> {
    extern "C" fn nothing(_: i32) {}
    // SAFETY: zeros are an action and an empty signal set. The handler does nothing.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = nothing as extern "C" fn(i32) as usize;
        check(libc::sigaction(SIGNAL, &action, std::ptr::null_mut()).into())?;
        check(libc::sigprocmask(libc::SIG_SETMASK, &action.sa_mask, std::ptr::null_mut()).into()).map(drop)
    }
}

/// Ends the call in which a thread of this process sleeps with EINTR. It has no effect if the thread does not sleep yet.
pub fn send(tid: i32) {
    // SAFETY: calls on plain integers.
    unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), tid, SIGNAL) };
}
