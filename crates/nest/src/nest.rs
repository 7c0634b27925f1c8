//! The daemon's handle to the nest. It finds or starts init, and requests what only PID 1 can do.
//!
//! [`Nest`] can be cloned and used from any thread. Its methods wait for init's answer, unless their names end in
//! `soon`. If init is gone, they fail.
//!
//! [`Nest::open`] also returns the receiver of events. Events are in order among each other, but not with the answers:
//! one thread may read the `Reaped` of a process before [`Nest::spawn`] returns its PID to another. The last event is
//! [`NestEvent::InitGone`].
//!
//! When the last handle is dropped, the nest stays as it is, for the next daemon.

mod backlog;
mod connection;
mod failure;
mod groups;
mod ipc;
mod lease;
mod services;
mod sessions;
mod start;
mod steer;
mod store;
mod tags;
mod written;

use crate::cgroup;
use crate::shelf::{Record, Shelf};
use crate::wire::{self, Answer, Blueprint, Request};
use connection::Connection;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::seccomp::Listener;
use failure::{expect_done, unexpected};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};

pub use crate::wire::Bounds;
pub use dunlin_sys::seccomp::Answer as Response;
pub use failure::{NestFailure, errno};
pub use groups::Grouping;
pub use steer::SteerGuard;
pub use tags::RunMembers;

/// A handle to the node's nest.
#[derive(Debug, Clone)]
pub struct Nest(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    connection: Connection,
    backlog: Mutex<backlog::Backlog>,
    init_pid: i32,
    init: OwnedFd,
    root: OwnedFd,
    listener: Listener,
    program: OwnedFd,
    /// Held while one of the daemon's threads makes a task, so that no other thread changes the steering.
    steering: Mutex<()>,
    cgroup: Option<PathBuf>,
    /// Held while a process changes its control group, because the new one depends on the old.
    regrouping: Mutex<()>,
    socket: PathBuf,
}

/// Why the nest could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum NestError {
    /// The init process could not be started.
    #[error("starting {exe} init: {source}")]
    Exec {
        /// The executable.
        exe: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// A step of building the nest failed. Nothing of the nest is left.
    #[error("the nest could not be built: {step}: {why}; hint: `dunlin doctor` tells what is missing")]
    Build {
        /// What was being done.
        step: String,
        /// The reason, from init.
        why: String,
    },
    /// Init ended without reporting a result.
    #[error("init ended before the nest stood; hint: see {log}")]
    Silent {
        /// The file that init writes messages to.
        log: PathBuf,
    },
    /// The running nest is of a release that this one cannot work with. It is left as it is.
    #[error(
        "the running nest is too old: its init (pid {init_pid}) has version {version}, and this daemon needs {oldest}; \
         hint: install the previous dunlin again, and follow \"Upgrading\" in the manual",
        oldest = crate::wire::OLDEST_VERSION
    )]
    TooOld {
        /// The version of its messages.
        version: u32,
        /// The PID of its init on this machine.
        init_pid: i32,
    },
    /// A nest is running that this daemon cannot work with. It is left as it is.
    #[error("the running nest is of {what}; hint: end its programs and its init (pid {init_pid}) first")]
    Foreign {
        /// Its version, or its slot and modulus.
        what: String,
        /// The PID of its init on this machine.
        init_pid: i32,
    },
    /// Sending to init or receiving from it failed.
    #[error("{socket}: {source}; hint: see init.log beside it")]
    Talk {
        /// The path of `init.sock`.
        socket: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
}

/// A program to start in the nest.
#[derive(Debug)]
pub struct SpawnSpec {
    /// The program and its arguments; not empty. The program is looked up in the `PATH` of `env`.
    pub argv: Vec<Vec<u8>>,
    /// The whole environment, as `KEY=VALUE`.
    pub env: Vec<Vec<u8>>,
    /// The path in the nest.
    pub cwd: Vec<u8>,
    /// The file mode creation mask, see umask(2).
    pub umask: u32,
    /// The user id.
    pub uid: u32,
    /// The group id.
    pub gid: u32,
    /// The supplementary group ids.
    pub groups: Vec<u32>,
    /// Descriptors 0, 1 and 2.
    pub stdio: [OwnedFd; 3],
    /// Whether descriptor 0 is a terminal that becomes the program's controlling terminal.
    pub controlling_tty: bool,
    /// Resource limits and priorities. `None` gives the program init's original ones.
    pub bounds: Option<Bounds>,
    /// Its mount namespace, unless that is the nest's.
    pub mounts: Option<OwnedFd>,
    /// `cgroup.procs` of its control groups, where those are not the nest's.
    pub control_groups: Vec<OwnedFd>,
}

/// Why a program was not started. Nothing of it is left.
#[derive(Debug, thiserror::Error)]
pub enum SpawnError {
    /// The program was not found or could not be executed.
    #[error("{program}: {source}")]
    Exec {
        /// The name that was looked up.
        program: String,
        /// The kernel's reason.
        source: io::Error,
    },
    /// Any other failure.
    #[error("the program was not started: {0}")]
    Other(#[from] io::Error),
}

/// An event in the nest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NestEvent {
    /// A child of init has ended and was reaped: a program, a surrogate or an orphan. Each new daemon gets the event
    /// again until [`Nest::confirm_end_soon`].
    Reaped {
        /// The PID in the nest.
        pid: Pid,
        /// As wait(2) returns it; [`crate::status::decode`] reads it.
        status: i32,
    },
    /// A program's system call that waits for [`Nest::respond`]. The call acts on a PID that belongs to another node
    /// (kill(2), pidfd_open(2) and their like), or it binds a port of the cluster. If a daemon dies before it answers,
    /// the next one gets the event again.
    Notification {
        /// Identifies the call in [`Nest::respond`].
        id: u64,
        /// The TID of the caller in the nest.
        pid: Pid,
        /// The number of the call, as x86-64 counts, even if a 32-bit program makes it.
        nr: i64,
        /// The arguments, as the program passed them.
        args: [u64; 6],
    },
    /// A surrogate received a signal.
    SurrogateSignal {
        /// The surrogate's PID.
        pid: Pid,
        /// The `siginfo_t` of the signal.
        siginfo: [u8; 128],
    },
    /// A child of a surrogate was stopped, was continued, or has ended and was reaped.
    SurrogateChild {
        /// The surrogate's PID.
        parent: Pid,
        /// The `siginfo_t`, as waitid(2) fills it.
        siginfo: [u8; 128],
    },
    /// SIGSTOP stopped a surrogate.
    SurrogateStopped {
        /// The surrogate's PID.
        pid: Pid,
    },
    /// SIGCONT continued a surrogate.
    SurrogateContinued {
        /// The surrogate's PID.
        pid: Pid,
    },
    /// A surrogate has ended. It is no longer registered.
    SurrogateGone {
        /// The surrogate's PID.
        pid: Pid,
    },
    /// Everything that [`Nest::tell`] asked for with this number has been reported.
    Told(u64),
    /// The node has lost its lease, or has it again. This is told later if there was no daemon.
    Lease {
        /// Whether it has it now.
        is_held: bool,
        /// The milliseconds since 1970.
        at_ms: u64,
    },
    /// This thread makes notified calls that a signal is likely to interrupt, so it needs an escort.
    Exposed(Pid),
    /// Init needs to attach to this thread, so its escort must end.
    GiveWay(Pid),
    /// A program has made a task since [`Nest::report_fork`].
    Forked,
    /// Init has ended, and so has everything in the nest. No event follows.
    InitGone,
}

impl Nest {
    /// Connects to the node's nest. If there is none, builds it by running `exe init`.
    pub fn open(blueprint: &Blueprint, exe: &Path) -> Result<(Nest, Receiver<NestEvent>), NestError> {
        start::open(blueprint, exe)
    }

    /// The PID of the nest's init on this machine.
    pub fn init_pid(&self) -> i32 {
        self.0.init_pid
    }

    /// A pidfd of the nest's init.
    pub fn init(&self) -> BorrowedFd<'_> {
        self.0.init.as_fd()
    }

    /// The root directory of the nest, as an `O_PATH` descriptor. It leads to the nest's own /proc and /dev/shm.
    pub fn root(&self) -> BorrowedFd<'_> {
        self.0.root.as_fd()
    }

    /// The listener of the nest's seccomp filter. To answer a call, [`Nest::respond`] is enough.
    pub fn listener(&self) -> &Listener {
        &self.0.listener
    }

    /// Starts a program as a child of init, in a session of its own. Returns its PID.
    pub fn spawn(&self, spec: SpawnSpec) -> Result<Pid, SpawnError> {
        let fds = Vec::from_iter(
            spec.stdio
                .iter()
                .chain(&spec.mounts)
                .chain(&spec.control_groups)
                .map(AsFd::as_fd),
        );
        let request = Request::Spawn(wire::Spawn {
            argv: spec.argv,
            env: spec.env,
            cwd: spec.cwd,
            umask: spec.umask,
            uid: spec.uid,
            gid: spec.gid,
            groups: spec.groups,
            controlling_tty: spec.controlling_tty,
            bounds: spec.bounds,
            control_groups: spec.control_groups.len() as u8,
        });
        match self.0.connection.ask(request, &fds)?.answer {
            Answer::Started(pid) => Ok(pid),
            Answer::NotExecuted { program, errno } => Err(SpawnError::Exec {
                program,
                source: io::Error::from_raw_os_error(errno),
            }),
            other => Err(SpawnError::Other(unexpected(other))),
        }
    }

    /// A pidfd of a process of the nest. `None` if there is no such process.
    pub fn pidfd(&self, pid: Pid) -> io::Result<Option<OwnedFd>> {
        self.pidfd_of(pid, false)
    }

    /// A pidfd of a thread of the nest. `None` if there is no such thread. Needs Linux 6.9.
    pub fn thread_pidfd(&self, tid: Pid) -> io::Result<Option<OwnedFd>> {
        self.pidfd_of(tid, true)
    }

    fn pidfd_of(&self, pid: Pid, thread: bool) -> io::Result<Option<OwnedFd>> {
        let mut reply = self.0.connection.ask(Request::Pidfd { pid, thread }, &[])?;
        match reply.answer {
            Answer::Done => Ok(reply.fds.pop()),
            Answer::Absent => Ok(None),
            other => Err(unexpected(other)),
        }
    }

    /// Translates a PID or TID of the nest into this machine's. `None` if there is no such task.
    pub fn host_pid(&self, pid: Pid) -> io::Result<Option<i32>> {
        let reply = self.0.connection.ask(Request::HostPid(pid), &[])?;
        match reply.answer {
            // Init also finds a PID that no task has any more, but a process group or session still uses.
            Answer::Done => Ok(reply.pid.filter(|host| ProcDir::process(*host).path("stat").exists())),
            Answer::Absent => Ok(None),
            other => Err(unexpected(other)),
        }
    }

    /// Which System V semaphores or message queues a process may use, in words. `None` if it uses none.
    pub fn shared_objects(&self, pid: Pid) -> io::Result<Option<String>> {
        match self.0.connection.ask(Request::SharedObjects(pid), &[])?.answer {
            Answer::Uses(what) => Ok(Some(what)),
            Answer::Absent => Ok(None),
            other => Err(unexpected(other)),
        }
    }

    /// Sends a signal with this `siginfo_t`, which names the sender. The signal must come from inside the nest: for a
    /// sender outside, the kernel sets the sender's PID to 0. Returns `false` if there is no such process.
    pub fn signal(&self, pid: Pid, signal: i32, info: &[u8; 128]) -> io::Result<bool> {
        let info = info.to_vec();
        match self
            .0
            .connection
            .ask(Request::Signal { pid, signal, info }, &[])?
            .answer
        {
            Answer::Done => Ok(true),
            Answer::Absent => Ok(false),
            other => Err(unexpected(other)),
        }
    }

    /// Reserves the next new task of the nest for the caller, with this PID. Nobody else can make a task until the
    /// guard is dropped. Fails with EEXIST if the PID is in use. A thread that already has a guard would deadlock here;
    /// it must call [`SteerGuard::aim`].
    pub fn steer(&self, pid: Pid) -> io::Result<SteerGuard<'_>> {
        SteerGuard::begin(self, pid)
    }

    /// Makes a surrogate as a child of init, and registers it.
    pub fn make_surrogate(&self, spec: wire::MakeSurrogate) -> io::Result<()> {
        self.done(Request::MakeSurrogate(spec))
    }

    /// Accepts the reports of this process as a surrogate's. Must be called before the process becomes a surrogate, or
    /// else its first reports are lost.
    pub fn register_surrogate(&self, pid: Pid) -> io::Result<()> {
        self.done(Request::RegisterSurrogate(pid))
    }

    /// Ignores further reports of this process. It is about to become a program again, or to end.
    pub fn unregister_surrogate(&self, pid: Pid) -> io::Result<()> {
        self.done(Request::UnregisterSurrogate(pid))
    }

    /// Does that for many in one request.
    pub fn unregister_surrogates(&self, pids: Vec<Pid>) -> io::Result<()> {
        self.done(Request::UnregisterSurrogates(pids))
    }

    /// Requests the events of all reports that surrogates have sent so far, and of the states of these surrogates.
    /// [`NestEvent::Told`] with this number follows them.
    pub fn tell(&self, surrogates: Vec<Pid>, number: u64) -> io::Result<()> {
        self.done(Request::Tell {
            surrogates,
            number,
            then_pauses: false,
        })
    }

    /// Like [`Nest::tell`]. Init keeps later events until either is called again, or for the next daemon.
    pub fn tell_and_pause(&self, number: u64) -> io::Result<()> {
        self.done(Request::Tell {
            surrogates: Vec::new(),
            number,
            then_pauses: true,
        })
    }

    /// The executable that surrogates run, for `execveat(…, AT_EMPTY_PATH)`. Its first argument becomes the process's
    /// name.
    pub fn surrogate_program(&self) -> BorrowedFd<'_> {
        self.0.program.as_fd()
    }

    /// Keeps these PIDs from being given out until [`Nest::release`].
    pub fn reserve(&self, pids: &[Pid]) -> io::Result<()> {
        self.done(Request::Reserve(pids.to_vec()))
    }

    /// Ends the reservation of these PIDs.
    pub fn release(&self, pids: &[Pid]) -> io::Result<()> {
        self.done(Request::Release(pids.to_vec()))
    }

    /// Notes PIDs that came into use without being given out by this nest, such as those of arriving processes.
    pub fn occupy(&self, pids: &[Pid]) -> io::Result<()> {
        self.done(Request::Occupy(pids.to_vec()))
    }

    /// Answers a notified call. Returns `false` if the caller has ended or the call is already answered.
    pub fn respond(&self, id: u64, response: Response) -> io::Result<bool> {
        self.0.listener.answer(id, response)
    }

    /// Tells init that a [`NestEvent::Reaped`] is recorded.
    pub fn confirm_end_soon(&self, pid: Pid) -> io::Result<()> {
        self.0.connection.tell(Request::ConfirmEnd(pid), &[])
    }

    /// Answers a [`NestEvent::Exposed`]: the thread has its escort, or gets none. Its fork waits for that.
    pub fn escorted_soon(&self, tid: Pid) -> io::Result<()> {
        self.0.connection.tell(Request::Escorted(tid), &[])
    }

    /// Like [`Nest::reserve`], but does not wait for the answer. Later requests are still carried out later.
    pub fn reserve_soon(&self, pids: &[Pid]) -> io::Result<()> {
        self.0.connection.tell(Request::Reserve(pids.to_vec()), &[])
    }

    /// Like [`Nest::release`], but does not wait for the answer.
    pub fn release_soon(&self, pids: &[Pid]) -> io::Result<()> {
        self.0.connection.tell(Request::Release(pids.to_vec()), &[])
    }

    /// The directory of the control group with all processes of the nest, if dunlin has made one.
    pub fn cgroup(&self) -> Option<&Path> {
        self.0.cgroup.as_deref()
    }

    /// The records of type `T` that init keeps for the next daemon.
    pub fn shelf<T: Record>(&self) -> Shelf<T> {
        Shelf::of(Arc::new(self.clone()))
    }

    /// Kills everything in the nest, waits until it has ended, and removes the nest's socket and cgroup.
    pub fn destroy(&self) -> io::Result<()> {
        match rustix::process::pidfd_send_signal(&self.0.init, rustix::process::Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(e) => return Err(e.into()),
        }
        // The kernel lets PID 1 end only after all other processes of its PID namespace.
        start::until_ended(&self.0.init);
        let _ = std::fs::remove_file(&self.0.socket);
        if let Some(cgroup) = &self.0.cgroup {
            cgroup::remove(cgroup);
        }
        Ok(())
    }

    fn done(&self, request: Request) -> io::Result<()> {
        expect_done(self.0.connection.ask(request, &[])?.answer)
    }

    fn steering_turn(&self) -> std::sync::MutexGuard<'_, ()> {
        lock(&self.0.steering)
    }
}
