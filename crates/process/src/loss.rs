//! Ends a process when a part of its memory is lost: by SIGBUS, as after a memory error of one machine.
//!
//! The kernel writes the core dump, where the process's limits and the machine's `core_pattern` say so (core(5)). In place
//! of the missing memory, the process gets an inaccessible mapping of an empty file, whose name tells what is missing. So
//! the dump's list of mapped files (the note NT_FILE) names the ranges: gdb warns of them when it opens the dump, and lists
//! them by `info proc mappings`.

use crate::tracee::fatal::{die_by, fresh_page};
use crate::tracee::{SCRIPT_MASK, waker};
use dunlin_sys::foothold::syscall_instruction;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Event, Options, Running, Stopped, TraceError};
use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// MFD_CLOEXEC | MFD_NOEXEC_SEAL
const MEMFD_FLAGS: u64 = 1 | 8;
/// MAP_PRIVATE | MAP_FIXED
const IN_PLACE: u64 = 0x12;
const SIGBUS: i32 = 7;
/// The longest name that memfd_create(2) takes, without the final zero.
const LONGEST_NAME: usize = 249;
/// How many ranges are named at most, the largest ones. Each needs a mapping of its own, of which a process may have
/// 65,530.
const MOST_RANGES: usize = 4096;
/// How long the threads may take to stop.
const STOP_PATIENCE: Duration = Duration::from_secs(2);

/// Memory of a process that is not on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Missing {
    /// The name that it gets in the core dump. What exceeds 249 bytes is cut off.
    pub name: String,
    /// The first address and the length in bytes of each range.
    pub ranges: Vec<(u64, u64)>,
}

/// Ends a process by SIGBUS. `host` is its PID on this machine. Returns when its other threads have ended, which is after
/// the core dump.
///
/// Once the process runs no more, `release` is called. It lets the threads go that wait in the kernel for missing memory,
/// and returns what is missing.
///
/// Call this on a thread that ends afterwards: then the process is killed if something fails here, and also if this daemon
/// dies meanwhile. Its threads never run on.
///
/// # Errors
///
/// Among others if the process has another tracer.
pub fn end_by_bus_error(host: i32, release: impl FnOnce() -> Vec<Missing>) -> io::Result<()> {
    let dir = ProcDir::process(host);
    let _claim = waker::claim(host);
    let at = syscall_instruction(&dir).map_err(io::Error::other)?;
    let threads = stop_all(host, release).map_err(io::Error::other)?;
    let Threads {
        mut stopped,
        late,
        missing,
    } = threads;
    if stopped.is_empty() {
        return Err(io::Error::new(io::ErrorKind::TimedOut, "none of its threads stops"));
    }
    // The first one, where it is alive, because a debugger shows the thread that has died.
    let dying = stopped.remove(0);
    dying.set_signal_mask(SCRIPT_MASK).map_err(io::Error::other)?;
    if let Err(error) = name_missing(&dying, &dir, at, &missing) {
        tracing::warn!(host, %error, "its core dump does not name all missing memory");
    }
    die_by(dying, host, at, SIGBUS).map_err(io::Error::other)?;
    // The kernel ends them after the dump. As long as this thread traces them, it has to wait for them, and for the first
    // one last.
    let others = stopped.iter().map(Stopped::tid).chain(late).rev();
    others.for_each(wait_for_end);
    Ok(())
}

/// The threads of a process of which none runs.
struct Threads {
    stopped: Vec<Stopped>,
    /// They are in a system call that cannot be interrupted, and stop at its end.
    late: Vec<i32>,
    missing: Vec<Missing>,
}

fn stop_all(host: i32, release: impl FnOnce() -> Vec<Missing>) -> Result<Threads, TraceError> {
    let options = Options {
        exit_kill: true,
        suspend_seccomp: true,
        ..Options::default()
    };
    let mut release = Some(release);
    let mut threads = Threads {
        stopped: Vec::new(),
        late: Vec::new(),
        missing: Vec::new(),
    };
    let mut seen = BTreeSet::new();
    loop {
        let mut new = Vec::new();
        for tid in ProcDir::process(host).threads().unwrap_or_default() {
            let is_dead = || {
                ProcDir::thread(host, tid)
                    .status()
                    .is_ok_and(|it| "ZX".contains(it.state))
            };
            if !seen.insert(tid) || is_dead() {
                continue;
            }
            match Running::seize(tid, options).and_then(|thread| thread.interrupt().map(|()| thread)) {
                Ok(thread) => new.push(thread),
                Err(TraceError::Gone { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        if let Some(release) = release.take() {
            threads.missing = release();
        }
        if new.is_empty() {
            return Ok(threads);
        }
        let deadline = Instant::now() + STOP_PATIENCE;
        for thread in new {
            let tid = thread.tid();
            match thread.stopped(deadline) {
                Ok((thread, _)) => threads.stopped.push(thread),
                Err(TraceError::Gone { .. }) => {}
                Err(TraceError::Unstoppable { .. }) => threads.late.push(tid),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Puts named mappings in place of what is missing.
fn name_missing(thread: &Stopped, dir: &ProcDir, at: u64, missing: &[Missing]) -> io::Result<()> {
    let call = |number, arguments| match thread.inject(at, number, arguments) {
        Ok(answer @ 0..) => Ok(answer as u64),
        Ok(errno) => Err(io::Error::from_raw_os_error(-errno as i32)),
        Err(error) => Err(io::Error::other(error)),
    };
    let page = fresh_page(thread, at).map_err(io::Error::other)?;
    let page = page.ok_or(io::ErrorKind::OutOfMemory)?;
    let memory = OpenOptions::new().write(true).open(dir.path("mem"))?;
    let mut ranges: Vec<(usize, u64, u64)> = Vec::new();
    for (index, Missing { ranges: all, .. }) in missing.iter().enumerate() {
        ranges.extend(all.iter().map(|(start, length)| (index, *start, *length)));
    }
    ranges.sort_by_key(|(_, _, length)| std::cmp::Reverse(*length));
    ranges.truncate(MOST_RANGES);
    for (index, Missing { name, .. }) in missing.iter().enumerate() {
        let mut name = name.as_bytes()[..name.len().min(LONGEST_NAME)].to_vec();
        name.push(0);
        memory.write_all_at(&name, page)?;
        let file = call(nr::MEMFD_CREATE, [page, MEMFD_FLAGS, 0, 0, 0, 0])?;
        for (_, start, length) in ranges.iter().filter(|range| range.0 == index) {
            call(nr::MMAP, [*start, *length, 0, IN_PLACE, file, 0])?;
        }
    }
    Ok(())
}

fn wait_for_end(tid: i32) {
    // A thread that stops only now stays stopped until the kernel kills it.
    while let Ok(Event::Stopped(..)) = Running::announced(tid).wait() {}
}
