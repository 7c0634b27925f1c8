//! Carries out the calls of the kernel in the store, or has the daemon do that.
//!
//! The kernel has checked the caller's permissions. The number of a node is that of its inode in the store.

mod content;
mod inodes;
mod locks;
mod monopoly;
mod names;

pub(super) use inodes::KEPT_FOR;
pub(super) use names::NewInode;

use super::line::{Heard, Line};
use super::lock_table::LockTable;
use super::notes::Notes;
use super::payers::Payers;
use crate::client::callers::Caller;
use dunlin_files::shm::store::{Store, label_of};
use dunlin_files::shm::wire::{Label, ShmAnswer, ShmCall};
use dunlin_sys::fuse_connection::RESENT;
use dunlin_sys::mutex::{IgnorePoison, lock};
use rustix::io::{Errno, Result};
use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

/// How many threads read the kernel's requests. One of them is always free.
pub(super) const READERS: usize = 3;
/// How many calls of one user may have a thread of their own. Further ones fail with EIO.
const MAX_WAITING: usize = 1024;
const LONGEST_PAUSE: Duration = Duration::from_millis(20);

pub(super) struct Server {
    pub store: Store,
    device: Arc<OwnedFd>,
    line: Line,
    payers: Payers,
    notes: Arc<Notes>,
    /// A random number, which all services of this connection have.
    salt: u64,
    /// How many of them there were before this one.
    life: u64,
    /// Held for reading from the look at a label or the monopoly until the store is changed. The daemon waits for it after it
    /// has set a label or ended the monopoly.
    unlabelled: RwLock<()>,
    monopoly: monopoly::Monopoly,
    inodes: Mutex<inodes::Inodes>,
    open: Mutex<content::OpenFiles>,
    listings: Mutex<HashMap<u64, names::Listing>>,
    locks: locks::Locks,
    busy_readers: AtomicUsize,
    /// Each call that has a thread has a reference to the entry of its user.
    tickets: Mutex<BTreeMap<u32, Arc<()>>>,
}

/// Who asks, and the number of the request.
#[derive(Clone, Copy)]
pub(super) struct Call(Caller, u64);

impl Call {
    pub fn of(request: &fuser::Request) -> Call {
        Call(Caller::of(request), request.request_id().0)
    }
}

/// One call of the kernel.
pub(super) struct CallContext<'a> {
    server: &'a Server,
    pub caller: Caller,
    request: u64,
    is_daemon: OnceCell<bool>,
    /// Whether the daemon has been away for long.
    is_alone: bool,
    /// Whether a daemon has died that may have carried the call out.
    was_lost: bool,
    reservation: Option<UnixStream>,
}

/// What a look at the store has led to.
enum Step<T> {
    Done(T),
    Ask(ShmCall),
}

impl Server {
    /// Goes on with what an earlier service has noted.
    pub fn new(
        store: Store,
        device: Arc<OwnedFd>,
        line: Line,
        payers: Payers,
        notes: Arc<Notes>,
        (salt, life): (u64, u64),
    ) -> Result<Server> {
        let server = Server {
            inodes: Mutex::new(inodes::Inodes::new(&store, life > 0)?),
            locks: locks::Locks::new(LockTable::new(notes.clone())),
            store,
            device,
            line,
            payers,
            notes,
            salt,
            life,
            monopoly: monopoly::Monopoly::default(),
            unlabelled: RwLock::default(),
            open: Mutex::default(),
            listings: Mutex::default(),
            busy_readers: AtomicUsize::new(0),
            tickets: Mutex::default(),
        };
        server.take_up_files();
        Ok(server)
    }

    /// A number of a request that is the same when the kernel sends the request again.
    pub fn ticket(&self, request: u64) -> u64 {
        self.salt ^ (request & !RESENT)
    }

    /// Runs work that may wait.
    pub fn run(self: &Arc<Self>, call: Call, work: impl FnOnce(&mut CallContext<'_>) + Send + 'static) {
        if self.busy_readers.fetch_add(1, Ordering::SeqCst) + 1 < READERS {
            work(&mut self.context(call));
        } else {
            self.run_apart(call, work);
        }
        self.busy_readers.fetch_sub(1, Ordering::SeqCst);
    }

    /// Runs work on a thread of its own.
    pub fn run_apart(self: &Arc<Self>, call: Call, work: impl FnOnce(&mut CallContext<'_>) + Send + 'static) {
        let (server, mut tickets) = (self.clone(), lock(&self.tickets));
        tickets.retain(|_, ticket| Arc::strong_count(ticket) > 1);
        let ticket = tickets.entry(call.0.user).or_default().clone();
        if Arc::strong_count(&ticket) <= MAX_WAITING || self.line.is_daemon(call.0) {
            dunlin_files::spawn("shm call", move || {
                work(&mut server.context(call));
                drop(ticket);
            });
        }
    }

    fn context(&self, Call(caller, request): Call) -> CallContext<'_> {
        CallContext {
            server: self,
            caller,
            request,
            is_daemon: OnceCell::new(),
            is_alone: false,
            was_lost: false,
            reservation: None,
        }
    }
}

impl CallContext<'_> {
    /// The label that counts for this caller. The daemon sees the store as it is, so it never waits for itself.
    fn label(&self, file: &OwnedFd) -> Result<Option<Label>> {
        match label_of(file)? {
            Some(Label::Dropped) => Err(Errno::STALE),
            Some(Label::Stub(path)) if !self.is_daemon() => {
                self.server.check_stub(file, &path).map(|()| Some(Label::Stub(path)))
            }
            label => Ok(label.filter(|_| !self.is_daemon())),
        }
    }

    pub fn is_daemon(&self) -> bool {
        *self.is_daemon.get_or_init(|| self.server.line.is_daemon(self.caller))
    }

    /// Whether a service that was killed may have carried the call out.
    fn is_resent(&self) -> bool {
        self.request & RESENT != 0
    }

    /// Whether a service or a daemon may have carried the call out before its end.
    fn may_be_done(&self) -> bool {
        self.was_lost || self.is_resent()
    }

    /// See [`Server::ticket`]. That of an open(2) is its handle.
    pub fn ticket(&self) -> u64 {
        self.server.ticket(self.request)
    }

    /// Whether other nodes must be asked about the names in a directory.
    fn is_public(&self, directory: &OwnedFd) -> Result<bool> {
        Ok(!self.is_alone && self.label(directory)?.is_some())
    }

    /// Repeats `step` until it is done, or until the daemon has answered the call that it asks for.
    fn settle<T>(
        &mut self,
        step: impl Fn(&Self) -> Result<Step<T>>,
        take: impl FnOnce(ShmAnswer) -> Result<T>,
    ) -> Result<T> {
        let mut pause = Duration::from_micros(50);
        loop {
            let unlabelled = self.server.unlabelled.read().ignore_poison();
            let next = step(self);
            drop((unlabelled, self.reservation.take()));
            let call = match next? {
                Step::Done(result) => return Ok(result),
                Step::Ask(call) => call,
            };
            let reserves = matches!(call, ShmCall::Reserve(_));
            let monopolizes = matches!(call, ShmCall::Monopolize);
            match self.server.line.ask(self.caller, call)? {
                Heard::Answer(ShmAnswer::Entries(foreign), line) if monopolizes => {
                    self.server.monopoly.begin(line, foreign);
                    continue;
                }
                _ if monopolizes => continue,
                Heard::Answer(ShmAnswer::Done, line) if reserves => {
                    self.reservation = Some(line);
                    continue;
                }
                Heard::Answer(ShmAnswer::Failed(number), _) => return Err(Errno::from_raw_os_error(number)),
                Heard::Answer(ShmAnswer::Again, _) => {}
                Heard::Answer(answer, _) => return take(answer),
                Heard::Lost => self.was_lost = true,
                Heard::Nobody(is_long) => self.is_alone = is_long,
            }
            if self.caller.is_killed() {
                return Err(Errno::INTR);
            }
            std::thread::sleep(pause);
            pause = LONGEST_PAUSE.min(pause * 2);
        }
    }

    fn carry_out(&mut self, step: impl Fn(&Self) -> Result<Step<()>>) -> Result<()> {
        self.settle(step, |_| Ok(()))
    }
}
