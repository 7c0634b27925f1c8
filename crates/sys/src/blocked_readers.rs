//! Takes a descriptor away from the threads of a library that reads it in an endless loop.
//!
//! This works as pthread_cancel(3) does. The registers in a signal handler show whether the kernel is about to restart a
//! read(2). Such a read has taken nothing, so the handler can make it fail.

use crate::mutex::{IgnorePoison, lock, lock_after};
use crate::procfs::ProcDir;
use crate::{Errno, check};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

const SIGNAL: i32 = libc::SIGURG;
/// How long the readers are held while one of them is missing.
const GATHER_WITHIN: Duration = Duration::from_millis(50);
/// The length of the instruction `syscall`.
const SYSCALL_BYTES: i64 = 2;

/// One call of [`end_reads`].
struct Round {
    /// The descriptor, until the outcome is known.
    fd: Option<RawFd>,
    /// How many readers are in the handler.
    held: usize,
    ends: bool,
}

static ROUND: Mutex<Round> = Mutex::new(Round {
    fd: None,
    held: 0,
    ends: false,
});
static CHANGED: Condvar = Condvar::new();

/// Makes [`end_reads`] work for the threads that the calling thread starts later. It takes SIGURG.
pub fn prepare() -> Result<(), Errno> {
    // SAFETY: zeros are an action and an empty signal set. The handler has the signature of SA_SIGINFO.
    unsafe {
        let (mut action, mut set): (libc::sigaction, libc::sigset_t) = std::mem::zeroed();
        action.sa_sigaction = hold as extern "C" fn(_, _, _) as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
        check(libc::sigaction(SIGNAL, &action, std::ptr::null_mut()).into())?;
        libc::sigaddset(&mut set, SIGNAL);
        check(libc::sigprocmask(libc::SIG_UNBLOCK, &set, std::ptr::null_mut()).into()).map(drop)
    }
}

/// If `count` threads sleep in a read(2) of this descriptor, all those reads fail with ENODEV. Otherwise none does, and the
/// result is `false`. `may_end` has the last word, while none of the threads can read.
pub fn end_reads(fd: RawFd, count: usize, may_end: impl FnOnce() -> bool) -> bool {
    static ONE_ROUND: Mutex<()> = Mutex::new(());
    let (_turn, own) = (lock(&ONE_ROUND), std::process::id() as i32);
    let mut readers = ProcDir::own().threads().unwrap_or_default();
    readers
        .retain(|tid| matches!(ProcDir::thread(own, *tid).call(), Some((libc::SYS_read, [of, ..])) if of as i32 == fd));
    if readers.len() != count {
        return false;
    }
    lock(&ROUND).fd = Some(fd);
    for tid in readers {
        // SAFETY: a system call without pointers.
        unsafe { libc::syscall(libc::SYS_tgkill, own, tid, SIGNAL) };
    }
    let held = lock_after(&ROUND, &CHANGED, GATHER_WITHIN, |it| it.held < count).held;
    let ends = held == count && may_end();
    let mut round = lock(&ROUND);
    (round.fd, round.ends) = (None, ends);
    CHANGED.notify_all();
    drop(CHANGED.wait_while(round, |it| it.held > 0).ignore_poison());
    ends
}

extern "C" fn hold(_: i32, _: *mut libc::siginfo_t, context: *mut libc::ucontext_t) {
    // SAFETY: the kernel has put the context on this thread's stack, for this handler alone.
    let registers = unsafe { &mut (*context).uc_mcontext.gregs };
    let [rip, rcx, rax, rdi] = [libc::REG_RIP, libc::REG_RCX, libc::REG_RAX, libc::REG_RDI].map(|it| it as usize);
    // `syscall` leaves the address behind it in RCX. For a restart, the kernel sets RIP and RAX back.
    if registers[rip] + SYSCALL_BYTES != registers[rcx] || registers[rax] != libc::SYS_read {
        return;
    }
    // The lock is a bare futex, and no thread reads while it holds it.
    let mut round = lock(&ROUND);
    if round.fd != Some(registers[rdi] as i32) {
        return;
    }
    round.held += 1;
    CHANGED.notify_all();
    round = CHANGED.wait_while(round, |it| it.fd.is_some()).ignore_poison();
    if round.ends {
        (registers[rip], registers[rax]) = (registers[rcx], -i64::from(libc::ENODEV));
    }
    round.held -= 1;
    CHANGED.notify_all();
}

/// Makes a descriptor that a library owns refer to the description of `to`. See dup3(2).
pub fn redirect(fd: BorrowedFd<'_>, to: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: numbers only. The descriptor is open all the time, and keeps its owner.
    check(unsafe { libc::dup3(to.as_raw_fd(), fd.as_raw_fd(), libc::O_CLOEXEC) }.into()).map(drop)
}
