//! Turns SIGTERM and SIGINT into a readable descriptor.
//!
//! It uses signal handlers. A blocked mask with a signalfd would have to be set before the first thread starts.

use rustix::event::{EventfdFlags, eventfd};
use std::io;
use std::os::fd::{AsFd, IntoRawFd, OwnedFd};
use std::sync::atomic::{AtomicI32, Ordering};

/// The eventfd to which the handler writes; -1 until [`watch`] is called.
static WAKE: AtomicI32 = AtomicI32::new(-1);

extern "C" fn handler(_signal: libc::c_int) {
    // SAFETY: write(2) is async-signal-safe; the descriptor is never closed and the buffer is eight bytes. errno is
    // put back, because the interrupted code may be about to read it.
    unsafe {
        let errno = *libc::__errno_location();
        let one = 1u64;
        libc::write(WAKE.load(Ordering::Relaxed), (&raw const one).cast(), 8);
        *libc::__errno_location() = errno;
    }
}

/// From now on SIGTERM and SIGINT make the returned descriptor readable, for good. They no longer end the process.
pub fn watch() -> io::Result<OwnedFd> {
    let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
    let seen = event.as_fd().try_clone_to_owned()?;
    // It is never closed: a handler may still run while another call of this function replaces it.
    WAKE.store(event.into_raw_fd(), Ordering::Relaxed);
    for signal in [libc::SIGTERM, libc::SIGINT] {
        // SAFETY: the action is fully initialised and its handler is async-signal-safe.
        let r = unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = handler as *const () as usize;
            action.sa_flags = libc::SA_RESTART;
            libc::sigemptyset(&mut action.sa_mask);
            libc::sigaction(signal, &action, std::ptr::null_mut())
        };
        if r != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(seen)
}

/// From now on SIGTERM has no effect on this process.
pub fn ignore() {
    // SAFETY: no handler is installed. The call cannot fail for this signal.
    unsafe { libc::signal(libc::SIGTERM, libc::SIG_IGN) };
}

/// Has SIGALRM end this process after so many seconds, also in a frozen control group. The next call replaces the time.
pub fn end_after(seconds: u32) {
    // SAFETY: no handler is installed, and both calls take only numbers.
    unsafe {
        libc::signal(libc::SIGALRM, libc::SIG_DFL);
        libc::alarm(seconds);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_termination_signal_is_reported_and_does_not_kill() {
        let fd = super::watch().unwrap();
        let pid = rustix::process::getpid();
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        let mut polled = [rustix::event::PollFd::new(&fd, rustix::event::PollFlags::IN)];
        while rustix::event::poll(&mut polled, None).is_err() {}
        assert!(polled[0].revents().contains(rustix::event::PollFlags::IN));
    }
}
