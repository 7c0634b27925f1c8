//! Answers the system calls that the nest's seccomp filter passes to the daemon. See seccomp_unotify(2).
//!
//! A program may live in namespaces of its own (unshare(2), a sandbox, a container). Its PIDs and ports are its own
//! then, and its capabilities mean nothing outside its user namespace. So only this module reads the arguments of a
//! call. It gives the handlers a [`Call`], which returns only values that mean something in the nest.
//!
//! A module that answers calls provides a [`Handler`]. The [table](Notified) in `sys` says which calls it gets.
//! Each call is answered once. If a [`Call`] is dropped without an answer, the kernel carries it out. What is read
//! about a caller is read while the caller waits in this call, so it cannot be about a later task with the same number.

pub mod escorts;
mod paths;
pub mod search;
mod worker_pool;

use crate::Tasks;
use crate::processes::NamespaceKind;
use crate::processes::NestProc;
use dunlin_nest::Nest;
use dunlin_nest::Response;
use dunlin_proto::ids::Pid;
use dunlin_proto::peer::Caller;
use dunlin_sys::foothold::{Table, take_descriptor};
use dunlin_sys::namespace;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::status::{Ids, Status};
use dunlin_sys::rights::Rights;
use dunlin_sys::seccomp::{Answerer, Notified};
use dunlin_sys::vmcopy::{self, Span};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, OnceLock};
pub use worker_pool::WorkerPool;

/// A capability, with its number in `linux/capability.h`. See capabilities(7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capability {
    /// CAP_KILL: signal processes of any user.
    Kill = 5,
    /// CAP_NET_BIND_SERVICE: bind ports below 1024.
    NetBindService = 10,
}

/// The calls that one module answers.
pub struct Handler {
    /// Its name in the table of notified calls.
    pub answerer: Answerer,
    /// Handles one call. It must not block; use [`Call::answer_by`] for work that may wait.
    pub take: Box<dyn Fn(Call) + Send + Sync>,
}

impl Handler {
    /// Passes the calls to a part of the daemon.
    pub fn of<T: Send + Sync + 'static>(
        answerer: Answerer,
        part: &Arc<T>,
        take: impl Fn(&Arc<T>, Call) + Send + Sync + 'static,
    ) -> Handler {
        let part = part.clone();
        let take = Box::new(move |call| take(&part, call));
        Handler { answerer, take }
    }
}

/// The answer by which a call fails.
pub const fn fail(errno: Errno) -> Response {
    Response::Errno(errno.raw_os_error())
}

/// All handlers.
pub struct Calls {
    nest: Nest,
    proc: Arc<NestProc>,
    worker_pool: Arc<WorkerPool>,
    handlers: Vec<Handler>,
}

impl Calls {
    /// If two handlers name the same answerer, the first one gets the calls.
    pub fn new(tasks: &Tasks, handlers: Vec<Handler>) -> Arc<Calls> {
        Arc::new(Calls {
            nest: tasks.nest.clone(),
            proc: tasks.proc.clone(),
            worker_pool: Arc::default(),
            handlers,
        })
    }

    /// Passes a call to its handler, which may answer it later. A call without a handler is carried out by the kernel.
    pub fn take(self: &Arc<Self>, id: u64, tid: Pid, nr: i64, arguments: [u64; 6]) {
        let call = Call {
            calls: self.clone(),
            id,
            tid,
            host: OnceLock::new(),
            nr,
            arguments,
            unanswered: Some(Response::Continue),
        };
        let answerer = Notified::of(nr).map(|call| call.answerer);
        match self.handlers.iter().find(|handler| Some(handler.answerer) == answerer) {
            Some(handler) => (handler.take)(call),
            None => drop(call),
        }
    }
}

/// A system call of a program. The caller waits until the call is answered or dropped.
pub struct Call {
    calls: Arc<Calls>,
    id: u64,
    tid: Pid,
    host: OnceLock<i32>,
    /// The x86-64 number of the call.
    pub nr: i64,
    arguments: [u64; 6],
    /// The answer that is given when this is dropped.
    unanswered: Option<Response>,
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(response) = self.unanswered.take() {
            self.respond(response);
        }
    }
}

/// The process that makes a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sender {
    /// Its PID in the nest.
    pub process: Pid,
    /// Its user IDs, and whether it may signal processes of any user.
    pub who: Caller,
}

impl Call {
    /// The calling thread's ID in the nest.
    pub fn tid(&self) -> Pid {
        self.tid
    }

    /// An argument that means the same in all namespaces, like a signal or a length.
    pub fn number(&self, index: usize) -> u64 {
        self.arguments[index]
    }

    /// An argument that is a PID. `None` if the caller has a PID namespace of its own, where the PID means another
    /// process.
    pub fn process(&self, index: usize) -> io::Result<Option<Pid>> {
        let is_nests = self.is_in_nests(NamespaceKind::Pid)?;
        Ok(is_nests.then_some(Pid(self.arguments[index] as i32)))
    }

    /// The arguments of a System V call. `None` if the caller has an IPC namespace of its own.
    pub fn ipc_arguments(&self) -> io::Result<Option<[u64; 6]>> {
        Ok(self.is_in_nests(NamespaceKind::Ipc)?.then_some(self.arguments))
    }

    /// Identifies the call. The next daemon gets an unanswered call with the same number.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Whether a signal, a stop or a tracer waits for the caller.
    ///
    /// The caller sleeps interruptibly at first. When it is woken, it sleeps again, and only a fatal signal ends that
    /// sleep (SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV). So its state tells exactly whether the kernel has chosen it.
    pub fn is_interrupted(&self) -> io::Result<bool> {
        let (state, _) = self.calls.proc.activity(self.tid)?.ok_or_else(gone)?;
        self.check_waiting()?;
        Ok(state == 'D')
    }

    /// The caller's effective user and groups, and its capabilities in the nest.
    pub fn rights(&self) -> io::Result<Rights> {
        self.rights_by(Ids::Effective)
    }

    /// Like [`Call::rights`], with the user and group that count for files. See setfsuid(2).
    pub fn file_rights(&self) -> io::Result<Rights> {
        self.rights_by(Ids::FileSystem)
    }

    fn rights_by(&self, ids: Ids) -> io::Result<Rights> {
        Ok(self.status()?.rights(ids, self.is_in_nests(NamespaceKind::User)?))
    }

    /// Reads the caller's memory as its call would: this fails where the caller may not read.
    pub fn read(&self, address: u64, into: &mut [u8]) -> io::Result<()> {
        let len = into.len();
        match vmcopy::gather(self.host()?, &[Span { address, len }], into)? == len {
            true => self.check_waiting(),
            false => Err(Errno::FAULT.into()),
        }
    }

    /// Writes the caller's memory as its call would.
    pub fn write(&self, address: u64, bytes: &[u8]) -> io::Result<()> {
        match vmcopy::store(self.host()?, address, bytes)? == bytes.len() {
            true => Ok(()),
            false => Err(Errno::FAULT.into()),
        }
    }

    /// A copy of the socket that an argument names. `None` if the socket belongs to another network namespace than the
    /// nest's.
    pub fn socket(&self, index: usize) -> io::Result<Option<OwnedFd>> {
        let socket = self.descriptor(index)?;
        let network = namespace::of_socket(socket.as_fd())?;
        Ok((network == self.calls.proc.nests(NamespaceKind::Network)?).then_some(socket))
    }

    /// A copy of the descriptor that an argument names.
    pub fn descriptor(&self, index: usize) -> io::Result<OwnedFd> {
        let number = self.arguments[index] as i32;
        // Use the thread's own descriptor table, which may differ from that of its process. Before Linux 6.9, only the
        // table of the process can be reached.
        let taken = match self.calls.nest.thread_pidfd(self.tid) {
            Ok(Some(thread)) => Table::from(thread).take(number),
            Ok(None) => return Err(gone()),
            Err(_) => {
                let process = self.sender()?.process;
                take_descriptor(self.calls.nest.host_pid(process)?.ok_or_else(gone)?, number)
            }
        };
        self.check_waiting()?;
        taken
    }

    /// Gives the caller a copy of a descriptor. The result is the answer that returns its number.
    pub fn install(&self, fd: BorrowedFd<'_>, close_on_exec: bool) -> Response {
        match dunlin_sys::addfd::install_anywhere(self.calls.nest.listener().as_fd(), self.id, fd, close_on_exec) {
            Ok(number) => Response::Value(number.into()),
            Err(errno) => Response::Errno(errno.0),
        }
    }

    /// Fills `into` from the caller's memory. This waits for pages that are on other nodes.
    pub fn memory(&self, address: u64, into: &mut [u8]) -> io::Result<()> {
        self.calls.proc.memory(self.tid, address, into)?;
        self.check_waiting()
    }

    /// The calling process, with its credentials in the nest's user namespace.
    pub fn sender(&self) -> io::Result<Sender> {
        let status = self.calls.proc.status(self.tid)?.ok_or_else(gone)?;
        let [uid, euid, ..] = status.uids;
        let privileged = self.may(Capability::Kill)?;
        Ok(Sender {
            process: Pid(status.tgid),
            who: Caller { uid, euid, privileged },
        })
    }

    /// Whether the caller has this capability in the nest. One that it has only in a user namespace of its own does not
    /// count.
    pub fn may(&self, capability: Capability) -> io::Result<bool> {
        let status = self.calls.proc.status(self.tid)?.ok_or_else(gone)?;
        let [_, _, effective, ..] = status.capabilities;
        let is_nests = self.is_in_nests(NamespaceKind::User)?;
        Ok(is_nests && effective & (1 << capability as u32) != 0)
    }

    /// Answers the call.
    pub fn answer(mut self, response: Response) {
        self.unanswered = Some(response);
    }

    /// Answers the call from another thread, with the result of `decide`, which may block. If no thread can be started,
    /// the answer is `otherwise`.
    pub fn answer_by(mut self, otherwise: Response, decide: impl FnOnce(&Call) -> Response + Send + 'static) {
        self.unanswered = Some(otherwise);
        // If the caller cannot be read, it was killed, and nobody needs the answer.
        let Ok(sender) = self.sender() else { return };
        self.pass_on(sender.who.uid, otherwise, move |call| {
            let response = decide(&call);
            call.answer(response);
        });
    }

    /// Gives the call to `work` on a thread that counts for the user `uid`. If the call is dropped from now on, the
    /// answer is `otherwise`.
    pub fn pass_on(mut self, uid: u32, otherwise: Response, work: impl FnOnce(Call) + Send + 'static) {
        self.unanswered = Some(otherwise);
        let (worker_pool, nr) = (self.calls.worker_pool.clone(), self.nr);
        if let Err(e) = worker_pool.take(uid, move || work(self)) {
            tracing::error!("no thread to serve system call {nr} of a program: {e}");
        }
    }

    /// Answers the call. Returns `false` if the caller was killed, and so never sees the answer.
    pub fn hand_over(mut self, response: Response) -> bool {
        const SIGKILL: u64 = 1 << 8;
        // A killed thread still takes an answer until it gets a processor.
        let is_killed = self
            .status()
            .is_ok_and(|status| (status.pending | status.process_pending) & SIGKILL != 0);
        self.unanswered = None;
        self.respond(response) && !is_killed
    }

    /// Answers the call now. A later answer has no effect. Returns whether the caller still waited.
    pub fn respond(&self, response: Response) -> bool {
        let taken = self.calls.nest.respond(self.id, response);
        taken
            .inspect_err(|e| tracing::warn!("a program's call stays unanswered: {e}"))
            .unwrap_or(false)
    }

    /// The calling thread's ID on the machine. Fails if the caller was killed.
    pub fn host(&self) -> io::Result<i32> {
        let host = match self.host.get() {
            Some(host) => *host,
            None => self.calls.nest.host_pid(self.tid)?.ok_or_else(gone)?,
        };
        self.check_waiting()?;
        Ok(*self.host.get_or_init(|| host))
    }

    /// The caller's /proc/PID/status.
    pub fn status(&self) -> io::Result<Status> {
        ProcDir::process(self.host()?).status()
    }

    /// Whether the caller has the nest's namespace of this kind.
    pub fn is_in_nests(&self, kind: NamespaceKind) -> io::Result<bool> {
        let own = self.calls.proc.namespace(self.tid, kind)?;
        self.check_waiting()?;
        Ok(own == self.calls.proc.nests(kind)?)
    }

    /// Fails if the caller was killed. Another task may have its number by now, so what was read must not be used.
    pub fn check_waiting(&self) -> io::Result<()> {
        match self.calls.nest.listener().is_waiting(self.id) {
            true => Ok(()),
            false => Err(gone()),
        }
    }
}

fn gone() -> io::Error {
    Errno::SRCH.into()
}
