//! Installs descriptors in a traced process, at chosen numbers.
//!
//! The process is made to call pidfd_open(2) for a PID of another node. The nest's seccomp filter notifies this call to
//! the daemon. While the process waits for the answer, the daemon adds the descriptors to its table
//! (`SECCOMP_IOCTL_NOTIF_ADDFD`, seccomp_unotify(2)).
//!
//! Only the expected call of the expected thread gets descriptors. Any other is treated as an ordinary call of a
//! program.

use crate::error::AnyError;
use dunlin_proto::ids::{LAST_OWN_PID, Modulus, Pid, Slot};
use dunlin_sys::addfd;
use dunlin_sys::mutex::lock;
use dunlin_sys::ptrace::together::{ThreadCall, inject_all};
use dunlin_sys::ptrace::{Options, Stopped, TraceError};
use rustix::io::Errno;
use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard};

/// pidfd_open(2). For a PID that belongs to another node, the filter notifies it.
const TRIGGER_CALL: i64 = dunlin_sys::nr::PIDFD_OPEN;

/// Why descriptors were not installed. Some of them may be installed nevertheless.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The thread could not be made to call pidfd_open(2).
    #[error(transparent)]
    Trace(#[from] TraceError),
    /// The kernel refused a descriptor, for instance because of RLIMIT_NOFILE. Or the call was not notified.
    #[error(transparent)]
    Refused(#[from] io::Error),
}

impl From<InstallError> for AnyError {
    fn from(error: InstallError) -> Self {
        match error {
            InstallError::Trace(error) => error.into(),
            InstallError::Refused(error) => error.into(),
        }
    }
}

/// A descriptor to install.
#[derive(Debug)]
pub struct Wanted {
    /// The daemon's descriptor. It is shared, because closing a copy may wait for a file service.
    pub fd: Arc<OwnedFd>,
    /// The number that it gets in the process.
    pub number: i32,
    /// Whether it has the flag FD_CLOEXEC.
    pub close_on_exec: bool,
}

/// The descriptors for one stopped thread, whose signals are all blocked.
#[derive(Debug)]
pub struct Delivery<'a> {
    /// That thread.
    pub thread: &'a Stopped,
    /// The address of a `syscall` instruction in its process.
    pub at: u64,
    /// Its TID in the nest.
    pub tid: Pid,
    /// Those with which it is traced.
    pub options: Options,
    /// What it gets.
    pub wanted: Vec<Wanted>,
}

/// How to answer the notified call of an installation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// All descriptors are installed. The call returns this value.
    Return(i64),
    /// The installation failed. The call fails with this errno.
    Fail(i32),
}

#[derive(Debug)]
enum State {
    /// Waits for the call with this mark.
    Waiting(u64, Parcel),
    /// The call with this mark was answered with this result. Closing the descriptors may wait for a file service.
    Done(u64, Result<i32, i32>, Vec<Wanted>),
}

/// What one call brings.
#[derive(Debug)]
enum Parcel {
    Numbered(Vec<Wanted>),
    /// The descriptor gets the lowest free number, which is the result of the call.
    Anywhere(OwnedFd),
}

impl Parcel {
    fn install(&self, listener: BorrowedFd<'_>, id: u64) -> Result<i32, Errno> {
        let installed = match self {
            Parcel::Numbered(wanted) => wanted
                .iter()
                .try_for_each(|w| addfd::install(listener, id, w.fd.as_fd(), w.number, w.close_on_exec))
                .map(|()| 0),
            Parcel::Anywhere(fd) => addfd::install_anywhere(listener, id, fd.as_fd(), true),
        };
        installed.map_err(|errno| Errno::from_raw_os_error(errno.0))
    }
}

/// The pending installations of a node.
#[derive(Debug)]
pub struct Installer {
    foreign: Pid,
    pending: Mutex<HashMap<Pid, State>>,
}

impl Installer {
    /// Creates an installer for the nest of this slot.
    pub fn new(modulus: Modulus, slot: Slot) -> Installer {
        let foreign = (LAST_OWN_PID + 1..)
            .map(Pid)
            .find(|pid| modulus.home(*pid) != Some(slot));
        Installer {
            foreign: foreign.unwrap_or(Pid(LAST_OWN_PID + 1)),
            pending: Mutex::new(HashMap::new()),
        }
    }

    /// Installs descriptors in many processes at the same time.
    pub fn install_all(&self, deliveries: Vec<Delivery<'_>>) -> Result<(), InstallError> {
        let (mut calls, mut callers) = (Vec::new(), Vec::new());
        for delivery in deliveries {
            let Delivery {
                thread, tid, options, ..
            } = delivery;
            calls.push(ThreadCall {
                tid: thread.tid(),
                instruction: delivery.at,
                number: TRIGGER_CALL,
                arguments: self.arm(thread, tid, Parcel::Numbered(delivery.wanted), options)?,
            });
            callers.push((thread, tid, options));
        }
        let finish = |((thread, tid, options), answer): ((&Stopped, _, _), Result<i64, TraceError>)| {
            self.outcome(tid, answer?)?;
            Ok(thread.set_options(options)?)
        };
        // Each outcome is taken, also after a failure.
        let results = Vec::from_iter(callers.into_iter().zip(inject_all(&calls)).map(finish));
        results.into_iter().collect()
    }

    /// Installs descriptors through a stopped thread. The arguments are those of a [`Delivery`].
    pub fn install(
        &self,
        thread: &Stopped,
        at: u64,
        tid: Pid,
        wanted: Vec<Wanted>,
        options: Options,
    ) -> Result<(), InstallError> {
        self.bring(thread, at, tid, Parcel::Numbered(wanted), options).map(drop)
    }

    /// Installs a descriptor as the lowest free number, and returns that. Other threads of the process may run.
    pub fn install_anywhere(
        &self,
        thread: &Stopped,
        at: u64,
        tid: Pid,
        fd: OwnedFd,
        options: Options,
    ) -> Result<i32, InstallError> {
        self.bring(thread, at, tid, Parcel::Anywhere(fd), options)
    }

    fn bring(
        &self,
        thread: &Stopped,
        at: u64,
        tid: Pid,
        parcel: Parcel,
        options: Options,
    ) -> Result<i32, InstallError> {
        let arguments = self.arm(thread, tid, parcel, options)?;
        let outcome = self.outcome(tid, thread.inject(at, TRIGGER_CALL, arguments)?)?;
        thread.set_options(options)?;
        Ok(outcome)
    }

    /// Returns the arguments of the call that brings the parcel.
    fn arm(&self, thread: &Stopped, tid: Pid, parcel: Parcel, options: Options) -> Result<[u64; 6], InstallError> {
        // The nest's filter must see the call, so no filter may be suspended.
        thread.set_options(Options {
            suspend_seccomp: false,
            ..options
        })?;
        Ok([self.foreign.0 as u64, 0, 0, 0, 0, self.expect(tid, parcel)?])
    }

    /// Registers an installation for the next trigger call of thread `tid`. Returns the random mark that the call must
    /// carry. The process's user can read the mark in /proc, so it is valid for this one call only.
    fn expect(&self, tid: Pid, parcel: Parcel) -> io::Result<u64> {
        let mut mark = [0u8; 8];
        rustix::rand::getrandom(&mut mark, rustix::rand::GetRandomFlags::empty())?;
        let mark = u64::from_ne_bytes(mark);
        self.pending().insert(tid, State::Waiting(mark, parcel));
        Ok(mark)
    }

    /// The result of an installation, after the trigger call has returned `answer`.
    fn outcome(&self, tid: Pid, answer: i64) -> io::Result<i32> {
        let state = self.pending().remove(&tid);
        match state {
            Some(State::Done(_, Ok(number), wanted)) => {
                drop(wanted);
                Ok(number)
            }
            Some(State::Done(_, Err(errno), _)) => Err(io::Error::from_raw_os_error(errno)),
            Some(State::Waiting(..)) | None => Err(io::Error::other(format!(
                "the nest's filter did not report the call, which answered {answer}"
            ))),
        }
    }

    /// Handles a notified call. Returns `None` if it belongs to no installation.
    pub fn notified(
        &self,
        listener: BorrowedFd<'_>,
        id: u64,
        tid: Pid,
        number: i64,
        arguments: &[u64; 6],
    ) -> Option<Verdict> {
        if number != TRIGGER_CALL {
            return None;
        }
        let mut pending = self.pending();
        let state = pending.get_mut(&tid)?;
        let outcome = match state {
            State::Waiting(mark, parcel) if *mark == arguments[5] => {
                let installed = parcel.install(listener, id);
                tracing::debug!(%tid, ?parcel, ?installed, "installed");
                let outcome = installed.map_err(Errno::raw_os_error);
                // ENOENT means that a signal interrupted the thread while it waited. It repeats the call, so keep the
                // installation.
                if outcome != Err(Errno::NOENT.raw_os_error()) {
                    let wanted = match parcel {
                        Parcel::Numbered(wanted) => std::mem::take(wanted),
                        Parcel::Anywhere(_) => Vec::new(),
                    };
                    *state = State::Done(*mark, outcome, wanted);
                }
                outcome
            }
            // The thread was interrupted before it received the answer, and repeats the call.
            State::Done(mark, outcome, _) if *mark == arguments[5] => *outcome,
            State::Waiting(..) | State::Done(..) => return None,
        };
        Some(match outcome {
            Ok(number) => Verdict::Return(i64::from(number)),
            Err(errno) => Verdict::Fail(errno),
        })
    }

    fn pending(&self) -> MutexGuard<'_, HashMap<Pid, State>> {
        lock(&self.pending)
    }
}
