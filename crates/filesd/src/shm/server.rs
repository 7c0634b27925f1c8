//! Carries out the calls of the kernel in the store, or has the daemon do that.
//!
//! The kernel has checked the caller's permissions. The number of a node is that of its inode in the store.

mod content;
mod inodes;
mod locks;
mod names;

pub(super) use inodes::KEPT_FOR;
pub(super) use names::NewInode;

use super::line::{Heard, Line};
use crate::client::callers::Caller;
use dunlin_files::shm::store::{Store, handle_of, label_of};
use dunlin_files::shm::wire::{Label, ShmAnswer, ShmCall};
use dunlin_sys::mutex::{IgnorePoison, lock};
use rustix::io::{Errno, Result};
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
    line: Line,
    /// Held for reading from the look at a label until the store is changed. The daemon waits for it after it has set a label.
    unlabelled: RwLock<()>,
    inodes: Mutex<inodes::Inodes>,
    open: Mutex<HashMap<u64, content::OpenFile>>,
    listings: Mutex<HashMap<u64, names::Listing>>,
    locks: locks::Locks,
    busy_readers: AtomicUsize,
    /// Each call that has a thread has a reference to the entry of its user.
    tickets: Mutex<BTreeMap<u32, Arc<()>>>,
}

/// One call of the kernel.
pub(super) struct CallContext<'a> {
    server: &'a Server,
    caller: Caller,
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
    pub fn new(store: Store, line: Line) -> Result<Server> {
        Ok(Server {
            inodes: Mutex::new(inodes::Inodes::new(handle_of(&store.0)?)),
            store,
            line,
            unlabelled: RwLock::default(),
            open: Mutex::default(),
            listings: Mutex::default(),
            locks: locks::Locks::default(),
            busy_readers: AtomicUsize::new(0),
            tickets: Mutex::default(),
        })
    }

    /// Runs work that may wait.
    pub fn run(self: &Arc<Self>, caller: Caller, work: impl FnOnce(&mut CallContext<'_>) + Send + 'static) {
        if self.busy_readers.fetch_add(1, Ordering::SeqCst) + 1 < READERS {
            work(&mut self.context(caller));
        } else {
            self.run_apart(caller, work);
        }
        self.busy_readers.fetch_sub(1, Ordering::SeqCst);
    }

    /// Runs work on a thread of its own.
    pub fn run_apart(self: &Arc<Self>, caller: Caller, work: impl FnOnce(&mut CallContext<'_>) + Send + 'static) {
        let (server, mut tickets) = (self.clone(), lock(&self.tickets));
        tickets.retain(|_, ticket| Arc::strong_count(ticket) > 1);
        let ticket = tickets.entry(caller.user).or_default().clone();
        if Arc::strong_count(&ticket) <= MAX_WAITING || self.line.is_daemon(caller) {
            dunlin_files::spawn("shm call", move || {
                work(&mut server.context(caller));
                drop(ticket);
            });
        }
    }

    fn context(&self, caller: Caller) -> CallContext<'_> {
        CallContext {
            server: self,
            caller,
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
        self.server.line.is_daemon(self.caller)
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
            match self.server.line.ask(self.caller, call)? {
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
