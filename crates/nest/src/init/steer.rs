//! Gives each new task of the nest the PID that the [`Allotment`] chooses for it.
//!
//! The kernel gives a new task the next free PID after `ns_last_pid`. So we write the wanted PID minus one there, and
//! then let the call continue that makes the task. Only one such call continues at a time. The next one waits until
//! `ns_last_pid` shows that the PID was taken, or until it is *proven* that the caller has left its call without taking
//! it.
//!
//! Any of these is a proof:
//! - The caller has ended, is a zombie or is stopped.
//! - The caller blocks in another system call.
//! - The caller makes another call that makes a task.
//! - The caller was interrupted by the [`nudger`](super::nudger) and has stopped.
//!
//! After a proof, `ns_last_pid` is read once more, because the caller may have taken the PID just before it left. A
//! caller is nudged after [`PATIENCE`]. This time doubles with each nudge, because a nudge makes the fork of a large
//! process start over.
//!
//! The common path costs one read, one write and one look-up of a PID, and allocates no memory.

mod turns;

use super::lasting::LastingPid;
use super::nudger::{Nudger, Outcome, Request};
use super::scan;
use dunlin_cluster::allotment::{Allotment, NoPid};
use dunlin_proto::ids::Pid;
use dunlin_sys::cookie;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::seccomp::{Answer, Listener, Notification};
use rustix::event::EventfdFlags;
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

pub use turns::Turn;

/// How long a caller may run without taking its PID before it is nudged.
const PATIENCE: Duration = Duration::from_millis(20);
/// How often `PATIENCE` doubles at most.
const MAX_DOUBLINGS: u32 = 9;
/// How long we only read `ns_last_pid`, which is cheap, before we also look for proofs in /proc.
const LOOK_AFTER: Duration = Duration::from_micros(200);
/// The PID steering of one nest.
#[derive(Debug)]
pub struct Steering {
    state: Mutex<State>,
    lasting: Mutex<Option<LastingPid>>,
    last_pid: File,
    cookie: u64,
    nudger: Nudger,
    released: OwnedFd,
}

#[derive(Debug)]
struct State {
    allotment: Allotment,
    /// The last call that was let through, if it has not taken its PID yet.
    pending: Option<Pending>,
    /// A PID from the allotment that was not taken. It is used next.
    spare: Option<Pid>,
    /// The PID of a task that the daemon is making. Meanwhile, nobody else makes one.
    held: Option<Pid>,
    /// Whether the next task is init's or the daemon's, see [`Steering::take_turn`].
    is_reserved: bool,
    /// Callers that were nudged recently, and how often.
    nudged: Vec<(i32, u32)>,
}

#[derive(Debug)]
struct Pending {
    wanted: Pid,
    tid: i32,
    /// The number of the system call, as its entry (64-bit or 32-bit) counts.
    nr: i32,
    since: Option<Instant>,
    nudge: Option<Request>,
}

/// Whether a notified call was answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Served {
    /// It was let through, or it failed with EAGAIN.
    Yes,
    /// The call before it has not taken its PID yet.
    NotYet,
}

impl Steering {
    /// `last_pid` is `/proc/sys/kernel/ns_last_pid`, open for reading and writing.
    pub fn new(
        allotment: Allotment,
        lasting: Option<LastingPid>,
        last_pid: File,
        cookie: u64,
        nudger: Nudger,
    ) -> io::Result<Steering> {
        let state = State {
            allotment,
            pending: None,
            spare: None,
            held: None,
            is_reserved: false,
            nudged: Vec::with_capacity(16),
        };
        Ok(Steering {
            state: Mutex::new(state),
            lasting: Mutex::new(lasting),
            last_pid,
            cookie,
            nudger,
            released: rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        })
    }

    /// Chooses a PID for a call that makes a task, and lets the call continue. If no PID is free, the call fails with
    /// EAGAIN.
    pub fn serve(&self, call: &Notification, listener: &Listener) -> Served {
        let mut state = self.state();
        if state.held.is_some() || state.is_reserved || !self.settled(&mut state) {
            return Served::NotYet;
        }
        let aimed = self.next_pid(&mut state).and_then(|pid| {
            self.write_last(pid.0 - 1)?;
            Ok(pid)
        });
        let pid = match aimed {
            Ok(pid) => pid,
            Err(e) => {
                if e.raw_os_error() != Some(Errno::AGAIN.raw_os_error()) {
                    super::complain(format_args!("steering: {e}"));
                }
                let _ = listener.answer(call.id, Answer::Errno(Errno::AGAIN.raw_os_error()));
                return Served::Yes;
            }
        };
        match listener.answer(call.id, Answer::Continue) {
            Ok(true) => {
                state.pending = Some(Pending {
                    wanted: pid,
                    tid: call.tid as i32,
                    nr: call.nr,
                    since: None,
                    nudge: None,
                });
            }
            // The caller was killed before the answer.
            Ok(false) => state.spare = Some(pid),
            Err(e) => {
                super::complain(format_args!("answering a clone: {e}"));
                state.spare = Some(pid);
            }
        }
        Served::Yes
    }

    /// The PID that the last call will take or has just taken.
    pub fn pending(&self) -> Option<Pid> {
        self.state().pending.as_ref().map(|pending| pending.wanted)
    }

    /// Notes that this thread has made a new call that makes a task. This proves that it has left its last one.
    pub fn has_called_again(&self, tid: i32) {
        let mut state = self.state();
        if state.pending.as_ref().is_some_and(|p| p.tid == tid) {
            self.clear_pending(&mut state);
        }
    }

    /// Wakes the thread whose calls wait.
    pub fn wake(&self) {
        let _ = rustix::io::write(&self.released, &1u64.to_ne_bytes());
    }

    /// An eventfd that becomes readable when programs may make tasks again.
    pub fn released(&self) -> BorrowedFd<'_> {
        self.released.as_fd()
    }

    /// Resets the eventfd of [`Steering::released`].
    pub fn seen(&self) {
        let mut count = [0u8; 8];
        let _ = rustix::io::read(&self.released, &mut count);
    }

    /// See [`Allotment::reserve`].
    pub fn reserve(&self, pids: Vec<Pid>) {
        let mut state = self.state();
        if state.spare.is_some_and(|s| pids.contains(&s)) {
            state.spare = None;
        }
        state.allotment.reserve(pids);
    }

    /// See [`Allotment::release`].
    pub fn release(&self, pids: Vec<Pid>) {
        self.state().allotment.release(pids);
    }

    /// See [`Allotment::occupy`].
    pub fn occupy(&self, pids: Vec<Pid>) {
        let mut state = self.state();
        for pid in pids {
            if state.spare == Some(pid) {
                state.spare = None;
            }
            state.allotment.occupy(pid);
        }
    }

    fn next_pid(&self, state: &mut State) -> io::Result<Pid> {
        if let Some(spare) = state.spare.take()
            && !cookie::pid_is_known(spare.0, self.cookie)
        {
            return Ok(spare);
        }
        // A new task has its PID before it appears in /proc, so the scan may have missed it. Ask the kernel about each
        // PID.
        for _ in 0..2 * u64::from(state.allotment.candidates()) + 4 {
            match state.allotment.next_pid() {
                Ok(pid) if cookie::pid_is_known(pid.0, self.cookie) => state.allotment.occupy(pid),
                Ok(pid) => return Ok(pid),
                Err(NoPid::NeedsScan(window)) => {
                    if let Some(lasting) = &mut *lock(&self.lasting)
                        && let Err(error) = lasting.reach(window)
                    {
                        super::complain(format_args!(
                            "after a reboot, PIDs may come again: saving the last one: {error}"
                        ));
                    }
                    state.allotment.scanned(window, scan::ids_in_use());
                }
                Err(NoPid::Exhausted) => break,
            }
        }
        Err(Errno::AGAIN.into())
    }

    /// Whether the last call has taken its PID or has left. The longer the call takes, the more expensive the checks
    /// are.
    fn settled(&self, state: &mut State) -> bool {
        let Some(pending) = &mut state.pending else {
            return true;
        };
        match self.read_last() {
            Ok(last) if last == pending.wanted.0 => {
                state.pending = None;
                return true;
            }
            Ok(last) if last == pending.wanted.0 - 1 => {}
            Ok(last) => {
                super::complain(format_args!(
                    "BUG: a task of {} was to be {} and is {last}",
                    pending.tid, pending.wanted
                ));
                state.allotment.occupy(Pid(last));
                state.pending = None;
                return true;
            }
            Err(e) => {
                super::complain(format_args!("reading ns_last_pid: {e}"));
                return false;
            }
        }
        let waited = pending.since.get_or_insert_with(Instant::now).elapsed();
        if waited < LOOK_AFTER {
            return false;
        }
        if is_outside(pending) {
            self.clear_pending(state);
            return true;
        }
        if pending.nudge.as_ref().is_some_and(|n| n.outcome() == Outcome::Refused) {
            // The thread may have ended, or a process that traced it may have let go of it.
            pending.nudge = None;
        }
        let times = state.nudged.iter().find(|(t, _)| *t == pending.tid).map_or(0, |n| n.1);
        if pending.nudge.is_none() && waited > PATIENCE * (1 << times.min(MAX_DOUBLINGS)) {
            pending.nudge = Some(self.nudger.nudge(pending.tid));
            let tid = pending.tid;
            state.nudged.retain(|(t, _)| *t != tid);
            if state.nudged.len() == state.nudged.capacity() {
                state.nudged.remove(0);
            }
            state.nudged.push((tid, times + 1));
        }
        false
    }

    /// The caller has left its call. If it did not take its PID, the PID is used next.
    fn clear_pending(&self, state: &mut State) {
        if let Some(pending) = state.pending.take()
            && self.read_last().is_ok_and(|last| last == pending.wanted.0 - 1)
        {
            state.spare = Some(pending.wanted);
        }
    }

    fn read_last(&self) -> io::Result<i32> {
        let mut text = [0u8; 16];
        let n = self.last_pid.read_at(&mut text, 0)?;
        let number = std::str::from_utf8(&text[..n])
            .ok()
            .and_then(|t| t.trim_ascii().parse().ok());
        number.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn write_last(&self, last: i32) -> io::Result<()> {
        use io::Write;
        let mut text = [0u8; 16];
        let mut rest = &mut text[..];
        write!(rest, "{last}")?;
        let length = 16 - rest.len();
        self.last_pid.write_all_at(&text[..length], 0)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// Whether it is proven that the caller has left its call.
fn is_outside(pending: &Pending) -> bool {
    if pending
        .nudge
        .as_ref()
        .is_some_and(|n| n.outcome() == Outcome::WasOutside)
    {
        return true;
    }
    let task = ProcDir::process(pending.tid);
    match task.state() {
        // Zombie, dead, stopped or traced. A thread in one of these states is not inside the call. If the leader of
        // a process is a zombie, `tid` is the leader, which can make no call.
        Ok(Some('Z' | 'X' | 'T' | 't')) => return true,
        Ok(_) => {}
        Err(e) => return matches!(e.raw_os_error(), Some(2 | 3)), // ENOENT, ESRCH
    }
    // The file has "running", or the number of the call that the thread blocks in. If that is the same number, the
    // thread may still be inside.
    let Ok(call) = task.text("syscall") else {
        return false;
    };
    match call.split_ascii_whitespace().next().map(str::parse::<i32>) {
        Some(Ok(nr)) => nr != pending.nr,
        Some(Err(_)) | None => false,
    }
}
