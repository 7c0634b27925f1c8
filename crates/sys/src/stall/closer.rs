//! The *closer* is a child of the daemon that shares its descriptor table, and closes the descriptors when the daemon ends.
//!
//! Without it, a user could keep a dead daemon's port, lock and sockets open: exit(2) flushes each file of FUSE, and SIGKILL
//! does not end a wait for a FUSE server or for the lock of a pipe. See docs/design/stalls.md.

use super::{Subject, Task};
use crate::mutex::lock;
use crate::namespace::leave_descriptors;
use crate::procfs::ProcDir;
use crate::procfs::fdinfo::{FdInfo, Lock, LockKind};
use crate::sigwait::SignalFd;
use crate::{check, poll, threads};
use rustix::event::PollFlags;
use rustix::process::{Pid, PidfdFlags, Signal, getpid, getppid, pidfd_open, set_parent_process_death_signal};
use rustix::thread::gettid;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The name of the process.
pub const NAME: &std::ffi::CStr = c"dunlin-closer";
/// A thread that still sleeps so long after SIGKILL is left behind.
const ENDS_WITHIN: Duration = Duration::from_secs(2);
const CLOSE: Task = Task::within("close", Duration::from_secs(1));
/// If all workers are late, so many times as many take the remaining descriptors.
const GROWTH: usize = 16;

/// Starts the closer of this process, which must have one thread. The closer calls `on_stall` if it has closed the descriptors
/// while threads are left, because the parent of the process then hears of no exit.
pub fn start(on_stall: fn()) -> io::Result<()> {
    let daemon = getpid();
    assert_eq!(ProcDir::own().threads()?.len(), 1, "a fork with several threads");
    let flags = libc::CLONE_FILES as usize;
    // SAFETY: without CLONE_VM this is a fork, and no other thread can hold a lock. The child never returns, so it drops no
    // descriptor that the parent owns.
    if check(unsafe { libc::syscall(libc::SYS_clone, flags, 0usize, 0usize, 0usize, 0usize) })? != 0 {
        return Ok(());
    }
    let is_done = matches!(std::panic::catch_unwind(|| serve(daemon, on_stall)), Ok(Ok(())));
    // SAFETY: it takes a number.
    unsafe { libc::_exit(i32::from(!is_done)) }
}

/// Takes a record lock at the start of a file, without waiting. If this process ends, the lock lasts until the calling thread has
/// left the kernel. Its last byte tells the closer the TID.
pub fn lock_for_thread(file: impl AsFd) -> io::Result<()> {
    thread_local! {
        static TID: i32 = gettid().as_raw_nonzero().get();
    }
    let range = libc::flock {
        l_type: libc::F_WRLCK as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: 0,
        l_len: TID.with(|tid| i64::from(*tid) + 1),
        l_pid: 0,
    };
    // SAFETY: the kernel reads the structure, which outlives the call.
    check(unsafe { libc::fcntl(file.as_fd().as_raw_fd(), libc::F_SETLK, &raw const range) }.into())?;
    Ok(())
}

fn serve(parent: Pid, on_stall: fn()) -> io::Result<()> {
    for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP] {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    rustix::thread::set_name(NAME)?;
    let table = Table::hand_to_thread()?;
    let daemon = Daemon::await_exit(parent)?;
    let mut stalled = daemon.stalled_threads()?;
    table.close_except_for(&stalled)?;
    if !stalled.is_empty() {
        on_stall();
    }
    while !stalled.is_empty() {
        stalled = daemon.stalled_threads()?;
        table.close_except_for(&stalled)?;
    }
    Ok(())
}

/// A daemon whose first thread has ended.
struct Daemon {
    pid: i32,
    pidfd: OwnedFd,
}

impl Daemon {
    /// A pidfd reports only the end of the last thread. The death signal reports that of the first.
    fn await_exit(parent: Pid) -> io::Result<Daemon> {
        let signals = SignalFd::new(&[libc::SIGUSR1])?;
        set_parent_process_death_signal(Some(Signal::USR1))?;
        let (pid, pidfd) = (parent.as_raw_nonzero().get(), pidfd_open(parent, PidfdFlags::empty())?);
        while getppid() == Some(parent) && !ProcDir::process(pid).is_exiting() {
            poll::until(&signals, PollFlags::IN, Instant::now() + Duration::from_secs(86_400))?;
            signals.drain();
        }
        Ok(Daemon { pid, pidfd })
    }

    /// Waits until each thread has ended or sleeps in its last call. Returns those that sleep.
    fn stalled_threads(&self) -> io::Result<Vec<i32>> {
        while !poll::until(&self.pidfd, PollFlags::IN, Instant::now() + ENDS_WITHIN)? {
            let threads = ProcDir::process(self.pid).threads().unwrap_or_default();
            let runs = |tid: &i32| matches!(ProcDir::thread(self.pid, *tid).state(), Ok(Some('R')));
            if !threads.iter().any(runs) {
                return Ok(threads);
            }
        }
        Ok(Vec::new())
    }
}

/// The daemon's descriptor table. Only the closer's second thread has it, so a search of `/proc/PID/fd` finds no second holder
/// of the daemon's files.
struct Table {
    dir: ProcDir,
    batches: Sender<Vec<i32>>,
    /// The thread sends its TID whenever it is idle.
    idle: Receiver<i32>,
}

impl Table {
    fn hand_to_thread() -> io::Result<Table> {
        let ((batches, queue), (tell, idle)) = (channel(), channel());
        threads::spawn("table", move || {
            // SAFETY: the kernel reads the mask. The death signal is for the first thread.
            unsafe { libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_BLOCK, &u64::MAX, 0usize, 8usize) };
            while tell.send(gettid().as_raw_nonzero().get()).is_ok()
                && let Ok(batch) = queue.recv()
            {
                close_all(batch);
            }
        })?;
        leave_descriptors()?;
        let dir = ProcDir::process(idle.recv().map_err(io::Error::other)?);
        Ok(Table { dir, batches, idle })
    }

    /// Keeps the files that these threads have [locked](lock_for_thread). A file with a lock of flock(2) is closed last, because
    /// that lets the next daemon in.
    fn close_except_for(&self, stalled: &[i32]) -> io::Result<()> {
        let (mut first, mut last) = (Vec::new(), Vec::new());
        for number in self.dir.numbers("fd")? {
            match self.lock_of(number).map(|it| (it.kind, it.last)) {
                Some((LockKind::Posix, Some(tid))) if stalled.contains(&(tid as i32)) => {}
                Some((LockKind::Flock, _)) => last.push(number),
                Some(_) | None => first.push(number),
            }
        }
        for batch in [first, last] {
            self.batches.send(batch).map_err(io::Error::other)?;
            self.idle.recv().map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn lock_of(&self, number: i32) -> Option<Lock> {
        // The fdinfo of an epoll set waits for a lock that a program can hold.
        self.dir
            .link(&format!("fd/{number}"))
            .ok()
            .filter(|it| it.is_absolute())?;
        FdInfo::parse(&self.dir.text(&format!("fdinfo/{number}")).ok()?)
            .ok()?
            .locks
            .pop()
    }
}

fn close_all(numbers: Vec<i32>) {
    let (mut left, mut count) = (numbers.len(), 1);
    let queue = Arc::new(Mutex::new(numbers));
    let next = {
        let queue = queue.clone();
        move || lock(&queue).pop()
    };
    let close = move || {
        while let Some(number) = next() {
            // SAFETY: the daemon owned the descriptor, and executes no further instruction.
            unsafe { libc::close(number) };
        }
    };
    while left > 0 {
        let workers = Vec::from_iter((0..count).flat_map(|_| CLOSE.spawn(Subject::Object(0), close.clone())));
        if workers.is_empty() {
            close();
        }
        workers.iter().for_each(|worker| _ = worker.ends_in_time());
        left = lock(&queue).len();
        count = left.min(count * GROWTH);
    }
}
