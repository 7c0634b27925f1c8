//! Makes a process die by a signal, also if it blocks, ignores or handles that signal.

use super::SCRIPT_MASK;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Event, Stop, Stopped, TraceError};
use dunlin_sys::{PAGE, nr};
use std::time::{Duration, Instant};

/// PROT_READ | PROT_WRITE
const READ_WRITE: u64 = 3;
/// MAP_PRIVATE | MAP_ANONYMOUS
const FRESH: u64 = 0x22;
/// How long the kernel may take to deliver the signal to the thread.
const PATIENCE: Duration = Duration::from_secs(2);

/// Maps a page of zeros in the process of a stopped thread, whose signals are blocked. `at` is the address of a
/// `syscall` instruction there. Returns the page's address.
pub(crate) fn fresh_page(thread: &Stopped, at: u64) -> Result<Option<u64>, TraceError> {
    let answer = thread.inject(at, nr::MMAP, [0, PAGE, READ_WRITE, FRESH, u64::MAX, 0])?;
    Ok((answer > 0).then_some(answer as u64))
}

/// Ends a process by a signal whose default action that is. `host` is its PID on this machine, and `thread` its only
/// thread that can run: the others are stopped, or there are none. `at` is the address of a `syscall` instruction.
///
/// The parent sees the signal, and a core dump is written if the signal and the process's limits say so. After this
/// returns, the thread is not traced any more.
///
/// # Errors
///
/// The process may live on, with the default action for the signal.
pub fn die_by(thread: Stopped, host: i32, at: u64, signal: i32) -> Result<(), TraceError> {
    let tid = thread.tid();
    let refused = |what| TraceError::Refused {
        tid,
        what,
        errno: dunlin_sys::Errno(12),
    };
    let process = rustix::process::Pid::from_raw(host).ok_or(TraceError::Gone { tid })?;
    // No other signal ends PID 1 of a namespace.
    let is_init = ProcDir::process(host).status().is_ok_and(|it| it.is_inner_init());
    let named = rustix::process::Signal::from_named_raw(signal)
        .filter(|_| !is_init)
        .unwrap_or(rustix::process::Signal::KILL);
    let send = || rustix::process::kill_process(process, named).map_err(|_| TraceError::Gone { tid });
    if named == rustix::process::Signal::KILL {
        // If it ended while it is traced, its parent could not wait for it before this thread has ended.
        thread.detach(0)?;
        return send();
    }
    thread.set_signal_mask(SCRIPT_MASK)?;
    // Zeros are the default action (SIG_DFL).
    let zeros = fresh_page(&thread, at)?.ok_or_else(|| refused("mmap"))?;
    thread.inject(at, nr::RT_SIGACTION, [named.as_raw() as u64, zeros, 0, 8, 0, 0])?;
    thread.set_signal_mask(!(1u64 << (named.as_raw() - 1)))?;
    send()?;
    let deadline = Instant::now() + PATIENCE;
    let mut running = thread.resume(0)?;
    loop {
        running = match running.wait_until(Some(deadline))? {
            Event::Ended(_) => return Ok(()),
            // A process that is stopped (SIGSTOP) dies nevertheless, because the tracer delivers the signal.
            Event::Stopped(thread, Stop::Signal(found)) if found == named.as_raw() => return thread.detach(found),
            Event::Stopped(thread, _) => thread.resume(0)?,
        };
    }
}
