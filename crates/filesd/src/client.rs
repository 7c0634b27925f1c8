//! Shows the files of another node as a FUSE file system.
//!
//! [`kernel`] turns the kernel's requests into calls, and [`lanes`] carries them to the server. The kernel [`caches`] what
//! the server grants.

mod anchor;
mod boundaries;
pub(crate) mod buffers;
mod caches;
pub(crate) mod callers;
mod capabilities;
mod copies;
mod devices;
mod handles;
mod holds;
mod inbox;
pub(crate) mod kernel;
mod known_names;
mod lanes;
pub(crate) mod ledger;
mod limits;
mod listings;
mod locks;
mod lookups;
mod mount_points;
mod offsets;
mod oplocks;
mod pages;
mod prefetches;
mod readers;
pub(crate) mod replies;
mod sockets;
mod spares;
mod syncs;
mod transfers;
mod twins;
mod upkeep;
pub(crate) mod waits;

pub(crate) use lanes::Route;

use crate::daemon::Daemon;
use caches::Caches;
use callers::Caller;
use dunlin_files::barrier::Flag;
use dunlin_files::control::{Expectation, FileSet};
use dunlin_files::wire::{EntryName, FileAnswer, FileCall, NodeAttributes, ROOT};
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use lanes::Lanes;
use rustix::io::{Errno, Result};
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Weak};
use std::time::Instant;

/// How many threads read the kernel's requests for each device. One of them never waits for the server.
const READERS: usize = 4;

/// The files of one other node, or of a volume.
pub(crate) struct View {
    this: Weak<View>,
    set: FileSet,
    daemon: Arc<Daemon>,
    pub lanes: Lanes,
    /// How many readers wait for the server.
    busy: AtomicUsize,
    /// Whether a request has come since the last check for idleness.
    was_used: AtomicBool,
    state: Mutex<State>,
    caches: Caches,
    boundaries: Arc<boundaries::Boundaries>,
    copies: copies::LocalCopies,
    /// Wakes the thread of [`upkeep`].
    has_upkeep: Condvar,
    locks: locks::Locks,
    files: Mutex<oplocks::OpenFiles>,
    /// Raised while a barrier has work here.
    barrier: Arc<Flag>,
}

#[derive(Default)]
struct State {
    handles: HashMap<u64, Handle>,
    last_handle: u64,
    /// The handles with a shared offset, and whether a thread keeps those up to date.
    shared_offsets: HashSet<u64>,
    follows_offsets: bool,
    /// The names that are never looked up again, and the last attributes of their nodes and of the root.
    pins: HashMap<(u64, Vec<u8>), u64>,
    pinned: HashMap<u64, NodeAttributes>,
    kept: mount_points::KeptNames,
    known: known_names::KnownNames,
    /// The nodes whose last attributes had an ACL. The kernel asks for that of each directory in each path.
    with_acl: HashSet<u64>,
    /// By thread of the daemon.
    expected: HashMap<u32, Expectation>,
    upkeep: upkeep::Upkeep,
    refusals: limits::Refusals,
    /// How many times were made up for files that may have changed.
    false_times: u32,
}

/// An open file of the kernel.
#[derive(Clone, Default)]
struct Handle {
    node: u64,
    /// `None` while it is blank.
    opening: Option<u64>,
    /// The rights of the process that has opened it.
    rights: Option<Rights>,
    /// Whether the kernel has been told to pass on each read and write.
    is_uncached: bool,
    /// Whether it has O_RDWR. `None` for a directory.
    is_writer: Option<bool>,
    /// What the server's description does by itself after each write.
    durability: syncs::Durability,
    /// Whether an exclusive lock needs a lockout. `None` until the first one.
    is_lock_table: Option<bool>,
    offset: Option<Arc<offsets::SharedOffset>>,
}

impl View {
    /// Answers the kernel on this FUSE device, until its file system is gone. `root` is the nest's root directory.
    pub fn start(
        set: FileSet,
        daemon: Arc<Daemon>,
        barrier: Arc<Flag>,
        device: OwnedFd,
        root: OwnedFd,
    ) -> io::Result<Arc<View>> {
        let view = Arc::new_cyclic(|this| View {
            this: this.clone(),
            set,
            lanes: Lanes::new(set, daemon.clone()),
            boundaries: boundaries::Boundaries::new(set, daemon.clone()),
            daemon,
            busy: AtomicUsize::new(0),
            was_used: AtomicBool::new(false),
            state: Mutex::default(),
            caches: Caches::new(ledger::Ledger::default()),
            copies: copies::LocalCopies::new(root),
            has_upkeep: Condvar::new(),
            locks: locks::Locks::default(),
            files: Mutex::default(),
            barrier,
        });
        view.connect(device, 0)?;
        Ok(view)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns when the other nodes can see what programs here have done to offsets and mapped files.
    pub fn settle(self: &Arc<Self>) {
        self.settle_offsets();
        self.settle_stores();
    }

    /// Makes a call for the daemon.
    pub fn ask(&self, call: FileCall) -> Result<FileAnswer> {
        let deadline = Instant::now() + callers::DAEMON_PATIENCE;
        // After the deadline, only a call that was sent goes on. Its connection breaks in time.
        self.lanes.ask(None, call, &mut || Instant::now() > deadline)
    }

    /// See [`Order::Pin`](dunlin_files::control::Order::Pin).
    pub fn pin(&self, path: &[u8]) -> Result<()> {
        let FileAnswer::Node(root) = self.ask(FileCall::Attributes(ROOT))? else {
            return Err(Errno::IO);
        };
        self.state().pinned.insert(ROOT, root);
        let mut parent = ROOT;
        for name in dunlin_files::names_of(path).map(<[u8]>::to_vec) {
            let known = self.state().pins.get(&(parent, name.clone())).copied();
            parent = known.map_or_else(|| self.pin_one(EntryName { parent, name }), Ok)?;
        }
        self.lanes.add_pin(path);
        Ok(())
    }

    /// See [`Order::Unpin`](dunlin_files::control::Order::Unpin).
    pub fn unpin(&self, path: &[u8]) {
        self.lanes.remove_pin(path);
        let (mut names, mut state) = (
            Vec::from_iter(dunlin_files::names_of(path).map(<[u8]>::to_vec)),
            self.state(),
        );
        let (name, step) = (names.pop(), |parent, name| state.pins.get(&(parent, name)).copied());
        if let Some(((parent, name), _)) = names
            .into_iter()
            .try_fold(ROOT, step)
            .zip(name)
            .and_then(|at| state.pins.remove_entry(&at))
        {
            drop(state);
            self.caches.expire(&EntryName { parent, name });
        }
    }

    fn pin_one(&self, at: EntryName) -> Result<u64> {
        match self.ask(FileCall::Lookup(at.clone()))? {
            FileAnswer::Node(found) if replies::may_be_mount_point(&found) => {
                let mut state = self.state();
                state.pins.insert((at.parent, at.name), found.node);
                state.pinned.insert(found.node, found);
                Ok(found.node)
            }
            FileAnswer::Missing(_) => Err(Errno::NOENT),
            other => {
                self.undo(&other);
                Err(Errno::NOTDIR)
            }
        }
    }

    /// See [`Order::Expect`](dunlin_files::control::Order::Expect).
    pub fn expect(&self, thread: u32, expectation: Option<Expectation>) {
        if let Some(Expectation::Name(at, _) | Expectation::Rename([_, at], _)) = &expectation {
            self.caches.expire(at);
        }
        let expected = &mut self.state().expected;
        match expectation {
            Some(expectation) => expected.insert(thread, expectation),
            None => expected.remove(&thread),
        };
    }

    /// See [`Order::Bind`](dunlin_files::control::Order::Bind).
    pub fn bind(&self, all: Vec<(u64, u64, Rights)>) -> Result<()> {
        if let FileAnswer::Bytes(kinds) = self.ask(FileCall::Adopt(all.iter().map(|it| it.1).collect()))? {
            for ((handle, ..), kinds) in all.iter().zip(kinds).filter(|it| it.1 != 0) {
                let node = self.state().handles.get(handle).map(|it| it.node);
                node.inspect(|node| self.locks.note_adopted((*node, *handle), kinds));
            }
        }
        let mut result = Ok(());
        for (handle, opening, rights) in all {
            let mut state = self.state();
            match state.handles.get_mut(&handle).filter(|it| it.opening.is_none()) {
                Some(blank) => (blank.opening, blank.rights) = (Some(opening), Some(rights)),
                None => {
                    drop(state);
                    self.undo(&FileAnswer::Opened(opening, None));
                    result = Err(Errno::BADF);
                }
            }
        }
        result
    }

    /// Runs `work` on this reader, unless no other would be left to read.
    fn run(self: &Arc<Self>, work: impl FnOnce(&View) + Send + 'static) {
        self.was_used.store(true, Ordering::Relaxed);
        if self.busy.fetch_add(1, Ordering::Relaxed) < READERS - 1 {
            work(self);
        } else {
            let view = self.clone();
            dunlin_files::spawn("call", move || work(&view));
        }
        self.busy.fetch_sub(1, Ordering::Relaxed);
    }

    /// Makes a call for a request of the kernel. `done` gets the result, or an error if the caller cannot wait for it.
    fn send(
        self: &Arc<Self>,
        caller: Caller,
        rights: Option<Rights>,
        call: FileCall,
        done: impl FnOnce(&View, Result<FileAnswer>) + Send + 'static,
    ) {
        self.run(move |view| view.call(caller, rights, call, done));
    }

    fn call(
        &self,
        caller: Caller,
        rights: Option<Rights>,
        call: FileCall,
        done: impl FnOnce(&View, Result<FileAnswer>),
    ) {
        let (began, mut done) = (Instant::now(), Some(done));
        let is_needed = matches!(call, FileCall::Close(_) | FileCall::ReleaseRecords { .. });
        let takes = matches!(
            call,
            FileCall::Lookup(_)
                | FileCall::Hold(_)
                | FileCall::Make { .. }
                | FileCall::Open { .. }
                | FileCall::Create { .. }
        );
        let (is_lookup, thread) = (matches!(call, FileCall::Lookup(_)), caller.thread);
        let makes_name = !matches!(call, FileCall::Open { .. } | FileCall::Remove { .. });
        let (changes_nodes, names) = (call.changes_nodes(), call.changed_names());
        let known = call
            .is_repeatable()
            .then(|| self.caches.ledger().known_to(thread, makes_name))
            .flatten();
        let mut ask = |rights, call| {
            self.lanes.ask_knowing(known, rights, call, &mut || {
                if let Some(done) = done.take_if(|_| caller.cannot_wait(began, &self.daemon)) {
                    // After any other error of a lookup, the kernel takes the name for deleted.
                    done(self, Err(Errno::INTR));
                }
                done.is_none() && !is_needed
            })
        };
        let is_remote = self.lanes.own_volume().is_none();
        let result = capabilities::ask_with(caller, rights, call, &mut ask);
        if is_remote {
            waits::note(thread, began);
        }
        if let Ok(FileAnswer::Node(found)) = &result {
            self.boundaries.note(found);
        }
        if changes_nodes {
            self.caches.ledger().prefetches.distrust_all();
        }
        match result {
            Err(Errno::STALE) if known.is_some() => self.caches.ledger().retries(thread),
            Err(_) | Ok(FileAnswer::Missing(_)) if is_lookup => self.caches.ledger().misses(thread),
            _ => {}
        }
        if result.is_ok() {
            names.iter().for_each(|at| self.state().known.remove(at));
        }
        // The server takes it that the kernel learns of these changes by the reply.
        if done.is_none() && !names.is_empty() {
            self.caches.expire_soon(names);
        }
        match (done, result) {
            (Some(done), result) => done(self, result),
            (None, Ok(answer)) if takes => self.undo(&answer),
            (None, _) => {}
        }
    }

    /// Lets go of a node or an opening of which the kernel does not learn.
    fn undo(&self, answer: &FileAnswer) {
        if let FileAnswer::Node(found) | FileAnswer::Created(found, _) = answer {
            self.count_lookup(found);
            self.forget(found.node, 1);
        }
        if let FileAnswer::Opened(opening, _) | FileAnswer::Created(_, opening) = answer {
            let _ = self.lanes.ask(None, FileCall::Close(*opening), &mut || false);
        }
    }
}
