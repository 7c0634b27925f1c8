//! Makes a few system calls in a child that shares the caller's descriptors, while the calling thread sleeps.

use crate::check;
use rustix::io::Errno;
use rustix::process::{Signal, set_parent_process_death_signal};
use std::ffi::c_void;
use std::io;

const STACK_BYTES: usize = 64 << 10;

/// They may neither allocate nor take a lock.
pub(crate) type Calls<'a> = &'a dyn Fn() -> Result<(), Errno>;

/// A child that has ended. /proc shows its credentials until this is dropped.
pub(crate) struct Zombie(pub i32);

impl Drop for Zombie {
    fn drop(&mut self) {
        // SAFETY: numbers only. The child sends no signal, so no other thread waits for it.
        let reap = || check(unsafe { libc::waitpid(self.0, std::ptr::null_mut(), libc::__WCLONE) }.into());
        while reap() == Err(crate::Errno(libc::EINTR)) {}
    }
}

struct Errand<'a> {
    calls: Calls<'a>,
    result: Result<(), Errno>,
}

pub(crate) fn in_own_process(calls: Calls<'_>) -> io::Result<()> {
    run(calls).map(drop)
}

/// The child shares the memory too.
pub(crate) fn run(calls: Calls<'_>) -> io::Result<Zombie> {
    let (child, result) = start(calls, libc::CLONE_VM)?;
    Ok(result.map(|()| child)?)
}

/// The child has a copy of the memory, so its errors are lost.
pub(crate) fn run_apart(calls: Calls<'_>) -> io::Result<()> {
    start(calls, 0).map(drop)
}

/// For calls that end the child themselves. Only one that is to die by a signal needs a copy of the memory.
pub(crate) fn run_to_end(calls: Calls<'_>, shares_memory: bool) -> io::Result<Zombie> {
    let (child, _) = start(calls, if shares_memory { libc::CLONE_VM } else { 0 })?;
    Ok(child)
}

/// For a child that others can signal. It runs no handler of its parent, and is killed if it has not ended in time.
pub(crate) fn shield(seconds: i64) -> Result<(), Errno> {
    // These are a struct sigevent with SIGEV_SIGNAL, and a struct itimerspec.
    let (mut event, time, mut timer) = ([0i32; 16], [0, 0, seconds, 0], 0i32);
    event[2] = libc::SIGKILL;
    // SAFETY: the kernel reads a mask and those structures, and writes the number of the timer. All outlive the calls.
    let done = unsafe {
        check(libc::syscall(
            libc::SYS_rt_sigprocmask,
            libc::SIG_BLOCK,
            &u64::MAX,
            0usize,
            8usize,
        ))
        .and_then(|_| {
            check(libc::syscall(
                libc::SYS_timer_create,
                libc::CLOCK_MONOTONIC,
                event.as_ptr(),
                &raw mut timer,
            ))
        })
        .and_then(|_| check(libc::syscall(libc::SYS_timer_settime, timer, 0, time.as_ptr(), 0usize)))
    };
    done.map(drop).map_err(|error| Errno::from_raw_os_error(error.0))
}

fn start(calls: Calls<'_>, flags: i32) -> io::Result<(Zombie, Result<(), Errno>)> {
    extern "C" fn begin(errand: *mut c_void) -> i32 {
        // SAFETY: it is the errand below, whose thread sleeps until this process has ended.
        let errand = unsafe { &mut *errand.cast::<Errand<'_>>() };
        // It must not keep the descriptors of a dead daemon open.
        errand.result = set_parent_process_death_signal(Some(Signal::KILL)).and_then(|()| (errand.calls)());
        0
    }
    let mut errand = Errand {
        calls,
        result: Err(Errno::INTR),
    };
    let mut stack = vec![0u128; STACK_BYTES / size_of::<u128>()];
    let (top, flags) = (
        stack.as_mut_ptr_range().end,
        flags | libc::CLONE_VFORK | libc::CLONE_FILES,
    );
    // SAFETY: the child has an aligned stack of its own. With CLONE_VFORK, that and the errand outlive it.
    let child = check(unsafe { libc::clone(begin, top.cast(), flags, (&raw mut errand).cast()) }.into())?;
    Ok((Zombie(child as i32), errand.result))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shielded_child_ignores_signals_and_does_not_stay_stopped() {
        let after = |signal, seconds| {
            in_own_process(&|| {
                shield(seconds).and_then(|()| rustix::process::kill_process(rustix::process::getpid(), signal))
            })
        };
        after(Signal::TERM, 600).unwrap();
        assert_eq!(after(Signal::STOP, 1).unwrap_err().kind(), io::ErrorKind::Interrupted);
    }
}
