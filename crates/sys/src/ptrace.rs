//! One traced thread, as a value that is either running or stopped. See ptrace(2), which also describes the kinds of
//! stops.
//!
//! [`Stopped`] and [`Running`] are moved into each other, so code that reads the registers of a running thread does not
//! compile. The kernel takes requests for a thread only from the OS thread that attached to it, so neither type is
//! `Send`. If a request fails with ESRCH, somebody has killed the thread: that is [`TraceError::Gone`].

mod calls;
pub mod escort;
pub mod registers;
mod running;
mod stopped;
pub mod together;

pub use stopped::Rseq;

use crate::critical::Section;
use crate::{Errno, check};
use std::io;
use std::marker::PhantomData;

/// How long a [`nap`] takes.
const NAP: std::time::Duration = std::time::Duration::from_micros(15);

/// General registers, in the form of `PTRACE_GETREGS`.
pub type Registers = libc::user_regs_struct;

/// Why a traced thread could not be used.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    /// The thread has died; nothing of it is left to restore.
    #[error("thread {tid} is gone")]
    Gone {
        /// The thread's TID in the tracer's PID namespace.
        tid: i32,
    },
    /// The kernel refused; the thread is as it was before the call.
    #[error("ptrace {what} of thread {tid}: {errno}")]
    Refused {
        /// The thread's TID in the tracer's PID namespace.
        tid: i32,
        /// The name of the request.
        what: &'static str,
        /// The kernel's answer.
        errno: Errno,
    },
    /// The thread did not stop in time: it sleeps uninterruptibly (vfork, a hung file system).
    #[error("thread {tid} did not stop within {millis} ms")]
    Unstoppable {
        /// The thread's TID in the tracer's PID namespace.
        tid: i32,
        /// How long the tracer waited. Zero if [`Running::wait_until`] gave up.
        millis: u64,
    },
    /// The thread stopped for a reason that the caller did not expect.
    #[error("thread {tid} stopped unexpectedly: {stop:?}{}", at.map(|at| format!(" ({at})")).unwrap_or_default())]
    Unexpected {
        /// The thread's TID in the tracer's PID namespace.
        tid: i32,
        /// Why it stopped.
        stop: Stop,
        /// Where the signal came from, if a signal stopped it.
        at: Option<Origin>,
    },
}

impl From<TraceError> for io::Error {
    fn from(error: TraceError) -> Self {
        io::Error::other(error)
    }
}

/// Where a signal came from that stopped a thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// `si_code`, see sigaction(2).
    pub code: i32,
    /// `si_addr` of a fault. Of a signal that was sent: the sender's PID in the low half, its UID in the high half.
    pub address: u64,
    /// The thread's instruction pointer.
    pub instruction: u64,
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Origin {
            code,
            address,
            instruction,
        } = self;
        write!(f, "code {code}, address {address:#x}, instruction {instruction:#x}")
    }
}

/// Why a thread is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// The thread is about to receive this signal. The signal that [`Stopped::resume`] is given is delivered in its
    /// place.
    Signal(i32),
    /// This signal has stopped the whole process (group-stop).
    Group(i32),
    /// The tracer asked by `PTRACE_INTERRUPT`, or the thread is newly attached and has not run yet.
    Interrupt,
    /// The thread enters or leaves a system call.
    Syscall,
    /// The thread made a thread or a process with this number (in the tracer's PID namespace). The kernel has attached
    /// it to the tracer, too.
    Cloned(i32),
    /// It has just executed a new program.
    Exec,
}

/// What happened to a running thread.
pub enum Event {
    /// It stopped for this reason.
    Stopped(Stopped, Stop),
    /// It ended, with this raw wait status.
    Ended(i32),
}

/// Binds a tracee to its OS thread, and delays an orderly end of this process: the tracee would run on from where it stands.
#[derive(Debug)]
struct Trace {
    _section: Section,
    not_send: PhantomData<*const ()>,
}

impl Trace {
    fn begin() -> Trace {
        Trace {
            _section: Section::begin(),
            not_send: PhantomData,
        }
    }
}

/// A thread that is traced and runs.
#[derive(Debug)]
pub struct Running {
    tid: i32,
    _trace: Trace,
}

/// A thread that is traced and stopped.
#[derive(Debug)]
pub struct Stopped {
    tid: i32,
    _trace: Trace,
}

/// Options for [`Running::seize`] and [`Stopped::set_options`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Options {
    /// The thread is killed when the tracer dies.
    pub exit_kill: bool,
    /// The threads and processes that it makes are traced, too, with the same options.
    pub follow: bool,
    /// The thread's own seccomp filters do not apply while it is traced. Needs CAP_SYS_ADMIN.
    pub suspend_seccomp: bool,
}

impl Options {
    fn bits(self) -> libc::c_ulong {
        let mut bits = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_TRACEEXEC;
        if self.exit_kill {
            bits |= libc::PTRACE_O_EXITKILL;
        }
        if self.follow {
            bits |= libc::PTRACE_O_TRACECLONE | libc::PTRACE_O_TRACEFORK | libc::PTRACE_O_TRACEVFORK;
        }
        if self.suspend_seccomp {
            bits |= libc::PTRACE_O_SUSPEND_SECCOMP;
        }
        bits as libc::c_ulong
    }
}

/// Runs `work` on a thread of its own with this name. When that ends, the kernel lets go of all that it still traces, also
/// of a tracee that has never stopped and so cannot be detached.
///
/// # Errors
///
/// If no thread can be started, or if `work` panics.
pub fn as_tracer<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let done = crate::threads::scoped_catching(name, work)?;
    done.map_err(|_| io::Error::other(format!("the thread {name} has panicked; see the log")))
}

/// The name for [`as_tracer`] of a tracer that keeps its thread only for a few calls. [`Running::seize`] waits for it.
pub const BRIEF_TRACER: &str = "attach";

fn request(tid: i32, what: &'static str, op: libc::c_uint, addr: usize, data: usize) -> Result<(), TraceError> {
    request_count(tid, what, op, addr, data).map(|_| ())
}

fn request_count(
    tid: i32,
    what: &'static str,
    op: libc::c_uint,
    addr: usize,
    data: usize,
) -> Result<usize, TraceError> {
    crate::fuse::step();
    // SAFETY: for its request, every caller in this module passes null, a number, or the address of a live value of the
    // type and size that ptrace(2) demands. The kernel checks the rest.
    let answer = unsafe { libc::syscall(libc::SYS_ptrace, op as usize, tid as usize, addr, data) };
    match check(answer) {
        Ok(count) => Ok(count as usize),
        Err(Errno(libc::ESRCH)) => Err(TraceError::Gone { tid }),
        Err(errno) => Err(TraceError::Refused { tid, what, errno }),
    }
}

/// Waits a moment for a traced thread. The kernel often wakes it on the tracer's CPU, so spinning would delay it. On a busy
/// machine, sched_yield(2) would give that CPU to another task for a whole slice.
pub(crate) fn nap() {
    std::thread::sleep(NAP);
}
