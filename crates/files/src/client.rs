//! Shows the files of another node as a FUSE file system.
//!
//! The kernel caches no name and no content, apart from mapped pages. [`kernel`] turns its requests into calls, and
//! [`lanes`] carries them to the server.

mod callers;
mod kernel;
mod lanes;
mod locks;
mod replies;

use crate::control::{Expectation, Wish};
use crate::daemon::Daemon;
use crate::wire::{EntryName, FileAnswer, FileCall, NodeAttributes, ROOT};
use callers::Caller;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::{IgnorePoison, lock, lock_after};
use dunlin_sys::rights::Rights;
use lanes::Lanes;
use rustix::io::{Errno, Result};
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How many threads read the kernel's requests. One of them never waits for the server.
const READERS: usize = 4;
/// The unused names are dropped after so many lookups, or so long after the first.
const PRUNE_AFTER: (usize, Duration) = (1000, Duration::from_secs(1));
/// How long forgotten nodes are collected for one call.
const FORGET_AFTER: Duration = Duration::from_millis(100);

/// The files of one other node.
pub(crate) struct View {
    node: Slot,
    daemon: Arc<Daemon>,
    pub lanes: Lanes,
    /// How many readers wait for the server.
    busy: AtomicUsize,
    state: Mutex<State>,
    /// Wakes the thread that prunes and forgets.
    has_upkeep: Condvar,
    locks: locks::Locks,
}

#[derive(Default)]
struct State {
    handles: HashMap<u64, Handle>,
    last_handle: u64,
    /// The names that are never looked up again, and the last attributes of their nodes and of the root.
    pins: HashMap<(u64, Vec<u8>), u64>,
    pinned: HashMap<u64, NodeAttributes>,
    /// The nodes whose last attributes had an ACL. The kernel asks for that of each directory in each path.
    with_acl: HashSet<u64>,
    /// By thread of the daemon.
    expected: HashMap<u32, Expectation>,
    /// The lookups since the names were last dropped.
    lookups: usize,
    forgotten: Vec<(u64, u64)>,
    is_unmounted: bool,
}

/// An open file of the kernel.
#[derive(Clone)]
struct Handle {
    /// `None` while it is blank.
    opening: Option<u64>,
    /// The rights of the process that has opened it.
    rights: Option<Rights>,
}

impl View {
    /// Answers the kernel on this FUSE device, until its file system is gone.
    pub fn start(node: Slot, daemon: Arc<Daemon>, device: OwnedFd) -> io::Result<Arc<View>> {
        let view = Arc::new(View {
            node,
            lanes: Lanes::new(node, daemon.clone()),
            daemon,
            busy: AtomicUsize::new(0),
            state: Mutex::default(),
            has_upkeep: Condvar::new(),
            locks: locks::Locks::default(),
        });
        let mut config = fuser::Config::default();
        config.n_threads = Some(READERS);
        let session = fuser::Session::from_fd(kernel::Kernel(view.clone()), device, fuser::SessionACL::All, config)?;
        let (served, kept) = (view.clone(), view.clone());
        crate::spawn("view", move || {
            if let Err(error) = session.run() {
                tracing::error!(%node, %error, "the files of this node are not shown any more");
            }
            served.state().is_unmounted = true;
            served.has_upkeep.notify_one();
        });
        crate::spawn("upkeep", move || kept.keep_up());
        Ok(view)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Makes a call for the daemon.
    pub fn ask(&self, call: FileCall) -> Result<FileAnswer> {
        let deadline = Instant::now() + callers::DAEMON_PATIENCE;
        // After the deadline, only a call that was sent goes on. Its connection breaks in time.
        self.lanes.ask(None, call, &mut || Instant::now() > deadline)
    }

    /// See [`Order::Pin`](crate::control::Order::Pin).
    pub fn pin(&self, path: &[u8]) -> Result<()> {
        let FileAnswer::Node(root) = self.ask(FileCall::Attributes(ROOT))? else {
            return Err(Errno::IO);
        };
        self.state().pinned.insert(ROOT, root);
        let mut parent = ROOT;
        for name in crate::names_of(path).map(<[u8]>::to_vec) {
            let known = self.state().pins.get(&(parent, name.clone())).copied();
            parent = known.map_or_else(|| self.pin_one(EntryName { parent, name }), Ok)?;
        }
        self.lanes.add_pin(path);
        Ok(())
    }

    fn pin_one(&self, at: EntryName) -> Result<u64> {
        match self.ask(FileCall::Lookup(at.clone()))? {
            FileAnswer::Node(found) if replies::is_directory(&found) => {
                let mut state = self.state();
                state.pins.insert((at.parent, at.name), found.node);
                state.pinned.insert(found.node, found);
                Ok(found.node)
            }
            other => {
                self.undo(&other);
                Err(Errno::NOTDIR)
            }
        }
    }

    /// See [`Order::Expect`](crate::control::Order::Expect).
    pub fn expect(&self, thread: u32, expectation: Option<Expectation>) {
        let expected = &mut self.state().expected;
        match expectation {
            Some(expectation) => expected.insert(thread, expectation),
            None => expected.remove(&thread),
        };
    }

    /// See [`Order::Bind`](crate::control::Order::Bind).
    pub fn bind(&self, all: Vec<(u64, u64, Rights)>) -> Result<()> {
        self.ask(FileCall::Adopt(all.iter().map(|(_, opening, _)| *opening).collect()))?;
        let mut result = Ok(());
        for (handle, opening, rights) in all {
            let mut state = self.state();
            match state.handles.get_mut(&handle).filter(|it| it.opening.is_none()) {
                Some(blank) => (blank.opening, blank.rights) = (Some(opening), Some(rights)),
                None => {
                    drop(state);
                    self.undo(&FileAnswer::Number(opening));
                    result = Err(Errno::BADF);
                }
            }
        }
        result
    }

    /// Runs `work` on this reader, unless no other would be left to read.
    fn run(self: &Arc<Self>, work: impl FnOnce(&View) + Send + 'static) {
        if self.busy.fetch_add(1, Ordering::Relaxed) < READERS - 1 {
            work(self);
        } else {
            let view = self.clone();
            crate::spawn("call", move || work(&view));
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
        let result = self.lanes.ask(rights, call, &mut || {
            if let Some(done) = done.take_if(|_| caller.cannot_wait(began, &self.daemon)) {
                // After any other error of a lookup, the kernel takes the name for deleted.
                done(self, Err(Errno::INTR));
            }
            done.is_none() && !is_needed
        });
        match (done, result) {
            (Some(done), result) => done(self, result),
            (None, Ok(answer)) if takes => self.undo(&answer),
            (None, _) => {}
        }
    }

    /// Lets go of a node or an opening of which the kernel does not learn.
    fn undo(&self, answer: &FileAnswer) {
        if let FileAnswer::Node(found) | FileAnswer::Created(found, _) = answer {
            self.forget(found.node, 1);
        }
        if let FileAnswer::Number(opening) | FileAnswer::Created(_, opening) = answer {
            let _ = self.lanes.ask(None, FileCall::Close(*opening), &mut || false);
        }
    }

    fn forget(&self, node: u64, times: u64) {
        let mut state = self.state();
        if !state.pinned.contains_key(&node) {
            state.forgotten.push((node, times));
            if state.forgotten.len() == 1 {
                self.has_upkeep.notify_one();
            }
        }
    }

    /// Notes that the kernel holds a node once more.
    fn count_lookup(&self) {
        let mut state = self.state();
        state.lookups += 1;
        if state.lookups == 1 || state.lookups == PRUNE_AFTER.0 {
            self.has_upkeep.notify_one();
        }
    }

    fn add_handle(&self, handle: Handle) -> u64 {
        let mut state = self.state();
        state.last_handle += 1;
        let number = state.last_handle;
        state.handles.insert(number, handle);
        number
    }

    /// The opening of a handle. 0, which no opening has, if it is blank.
    fn opening(&self, handle: u64) -> u64 {
        self.state().handles.get(&handle).and_then(|it| it.opening).unwrap_or(0)
    }

    /// Has unused nodes closed at the server. The kernel would keep them until it is short of memory.
    fn keep_up(&self) {
        const AT_ONCE: usize = 16 << 10;
        let mut pruned = Instant::now();
        loop {
            let is_idle = |state: &mut State| state.lookups == 0 && state.forgotten.is_empty() && !state.is_unmounted;
            if self
                .has_upkeep
                .wait_while(self.state(), is_idle)
                .ignore_poison()
                .is_unmounted
            {
                return;
            }
            let is_early = |state: &State| state.lookups != PRUNE_AFTER.0;
            let mut state = lock_after(&self.state, &self.has_upkeep, FORGET_AFTER, is_early);
            let is_due = state.lookups >= PRUNE_AFTER.0 || state.lookups > 0 && pruned.elapsed() > PRUNE_AFTER.1;
            if is_due {
                // Without a daemon, it is due again soon.
                state.lookups = match self.daemon.wish(Wish::Prune(self.node)) {
                    true => 0,
                    false => PRUNE_AFTER.0 + 1,
                };
                pruned = Instant::now();
            }
            let forgotten = std::mem::take(&mut state.forgotten);
            drop(state);
            for some in forgotten.chunks(AT_ONCE) {
                // It fails only if the server has lost its nodes.
                let _ = self.lanes.ask(None, FileCall::Forget(some.to_vec()), &mut || false);
            }
        }
    }
}
