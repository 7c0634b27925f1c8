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
