//! Lets one node at a time map a file for writing. Each node has its own copy of a mapped page.
//!
//! A client takes a *permit* before its kernel gets such a page. A permit is refused while another client has one, or a
//! process here can map the file for writing. While it lasts, an open(2) here with O_RDWR waits.

use super::link_of;
use crate::daemon::Daemon;
use crate::local::{awaited_call, unless_stalled};
use dunlin_sys::fanotify::{AccessWatch, FileAccess};
use dunlin_sys::mutex::lock;
use dunlin_sys::nr;
use dunlin_sys::procfs::{self, ProcDir};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{self, AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// A thread that was let through has its descriptor after this time.
const OPENS_WITHIN: Duration = Duration::from_secs(1);

/// The device and the inode of a file.
type Identity = (u32, u32, u64);

pub(super) struct Permits {
    daemon: Arc<Daemon>,
    /// `None` if the kernel cannot make an open(2) wait.
    gate: OnceLock<Option<AccessWatch>>,
    state: Mutex<State>,
    /// The process that was last in the way of a permit. A client asks again and again.
    suspect: AtomicI32,
}

#[derive(Default)]
struct State {
    permits: HashMap<Identity, Permit>,
    /// The threads that were let through, and may not show their descriptors yet.
    admitted: Vec<(Identity, i32, Instant)>,
}

struct Permit {
    holder: u64,
    node: u64,
    /// A description of its own, because that of an opening has locks.
    file: OwnedFd,
    /// `false` while the processes of this node are searched.
    is_granted: bool,
    waiting: Vec<FileAccess>,
    is_logged: bool,
}

impl Permits {
    pub fn new(daemon: Arc<Daemon>) -> Arc<Permits> {
        Arc::new(Permits {
            daemon,
            gate: OnceLock::new(),
            state: Mutex::default(),
            suspect: AtomicI32::new(0),
        })
    }

    /// Fails with EAGAIN if the holder must wait. `opened` is its opening of the node.
    pub fn take(self: &Arc<Self>, holder: u64, node: u64, opened: &OwnedFd) -> Result<()> {
        let identity = identify(opened, "")?;
        if let Some(permit) = lock(&self.state).permits.get(&identity) {
            return (permit.holder == holder && permit.is_granted)
                .then_some(())
                .ok_or(Errno::AGAIN);
        }
        if can_map(self.suspect.load(Ordering::Relaxed), identity) {
            return Err(Errno::AGAIN);
        }
        let permit = Permit {
            holder,
            node,
            file: reopen(opened)?,
            is_granted: false,
            waiting: Vec::new(),
            is_logged: false,
        };
        // The gate closes first, so that a process is either found or held up.
        self.begin(identity, permit)?;
        let found = self.find_mapper(identity);
        let mut state = lock(&self.state);
        let permit = state.permits.get_mut(&identity).filter(|it| it.holder == holder);
        match (permit.ok_or(Errno::AGAIN)?, found) {
            (permit, None) => permit.is_granted = true,
            (_, Some(process)) => {
                self.suspect.store(process, Ordering::Relaxed);
                self.end(&mut state, identity);
                return Err(Errno::AGAIN);
            }
        }
        Ok(())
    }

    /// The nodes for which a holder has a permit.
    pub fn nodes_of(&self, holder: u64) -> Vec<u64> {
        lock(&self.state)
            .permits
            .values()
            .filter(|it| it.holder == holder)
            .map(|it| it.node)
            .collect()
    }

    /// Ends the permits of a holder, except those of the nodes that it may still have mapped.
    pub fn release(&self, holder: u64, is_in_use: impl Fn(u64) -> bool) {
        let mut state = lock(&self.state);
        let unused = state.permits.iter();
        let unused = unused.filter(|(_, permit)| permit.holder == holder && !is_in_use(permit.node));
        for identity in Vec::from_iter(unused.map(|(identity, _)| *identity)) {
            self.end(&mut state, identity);
        }
    }

    fn begin(self: &Arc<Self>, identity: Identity, permit: Permit) -> Result<()> {
        let gate = self.gate.get_or_init(|| self.start_gate(&permit.file));
        let mut state = lock(&self.state);
        state
            .admitted
            .retain(|(_, thread, since)| since.elapsed() < OPENS_WITHIN && may_be_opening(*thread));
        if state.permits.contains_key(&identity) || state.admitted.iter().any(|it| it.0 == identity) {
            return Err(Errno::AGAIN);
        }
        if let Some(Err(error)) = gate.as_ref().map(|gate| gate.hold_opens(&permit.file, true)) {
            tracing::warn!(%error, "programs here can map a file that another node has mapped for writing");
        }
        state.permits.insert(identity, permit);
        Ok(())
    }

    fn end(&self, state: &mut State, identity: Identity) {
        let (Some(permit), Some(Some(gate))) = (state.permits.remove(&identity), self.gate.get()) else {
            return;
        };
        let _ = gate.hold_opens(&permit.file, false);
        for access in permit.waiting {
            state.admit(gate, identity, &access);
        }
    }

    /// The service and the daemon have files open for moves, and map none.
    fn is_ours(&self, process: i32) -> bool {
        [std::process::id() as i32, self.daemon.pid()].contains(&process)
    }

    fn find_mapper(&self, identity: Identity) -> Option<i32> {
        let mut all = procfs::pids().ok()?;
        all.find(|process| !self.is_ours(*process) && can_map(*process, identity))
    }

    fn start_gate(self: &Arc<Self>, unwatched: &OwnedFd) -> Option<AccessWatch> {
        let gate = AccessWatch::new().ok().filter(|gate| gate.can_block(unwatched));
        let this = self.clone();
        let keep = move || this.gate.wait().iter().for_each(|gate| this.keep_gate(gate));
        let gate = gate.filter(|_| std::thread::Builder::new().name("permits".into()).spawn(keep).is_ok());
        if gate.is_none() {
            tracing::warn!("without fanotify, programs here can map a file that another node has mapped for writing");
        }
        gate
    }

    fn keep_gate(&self, gate: &AccessWatch) {
        const LOOK_EVERY: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
        let mut first_waits: Option<Instant> = None;
        loop {
            let _ = poll(
                &mut [PollFd::new(gate, PollFlags::IN)],
                first_waits.map(|_| &LOOK_EVERY),
            );
            if gate.take_any().is_some_and(|access| self.holds_up(gate, access)) {
                first_waits.get_or_insert_with(Instant::now);
            }
            if first_waits.is_some_and(|since| since.elapsed().as_secs() >= LOOK_EVERY.tv_sec as u64) {
                first_waits = self.look_at_waiting().then(Instant::now);
            }
        }
    }

    /// Returns whether the thread waits on.
    fn holds_up(&self, gate: &AccessWatch, access: FileAccess) -> bool {
        let is_ours = ProcDir::process(access.tid)
            .status()
            .is_ok_and(|it| self.is_ours(it.tgid));
        let may_map = !is_ours && awaited_call(access.tid).is_some_and(opens_for_both);
        let Some(identity) = identify(&access.file, "").ok().filter(|_| may_map) else {
            gate.answer(&access, true);
            return false;
        };
        let mut state = lock(&self.state);
        let Some(permit) = state.permits.get_mut(&identity) else {
            state.admit(gate, identity, &access);
            return false;
        };
        permit.waiting.push(access);
        true
    }

    /// Forgets the threads that were killed, and logs the wait of the others. Returns whether any is left.
    fn look_at_waiting(&self) -> bool {
        let mut state = lock(&self.state);
        for permit in state.permits.values_mut() {
            permit.waiting.retain(|it| !ProcDir::process(it.tid).is_exiting());
            if let Some(first) = permit.waiting.first().filter(|_| !permit.is_logged) {
                let file = std::fs::read_link(link_of(&permit.file)).unwrap_or_default();
                tracing::warn!(
                    thread = first.tid,
                    ?file,
                    "a program waits for a file that another node has mapped"
                );
                permit.is_logged = true;
            }
        }
        state.permits.values().any(|permit| !permit.waiting.is_empty())
    }
}

impl State {
    fn admit(&mut self, gate: &AccessWatch, identity: Identity, access: &FileAccess) {
        self.admitted.push((identity, access.tid, Instant::now()));
        gate.answer(access, true);
    }
}

fn identify(directory: impl AsFd, path: impl AsRef<Path>) -> Result<Identity> {
    let how = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let stat = fs::statx(directory, path.as_ref(), how, StatxFlags::INO)?;
    Ok((stat.stx_dev_major, stat.stx_dev_minor, stat.stx_ino))
}

/// A file server may take root for nobody. A copy of the opening then has to do.
fn reopen(opened: &OwnedFd) -> Result<OwnedFd> {
    let own = fs::open(link_of(opened), OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
    own.or_else(|_| rustix::io::fcntl_dupfd_cloexec(opened, 0))
}

/// The flags of openat2(2) are in memory that its caller can stall.
fn opens_for_both((number, arguments): (i64, [u64; 6])) -> bool {
    let flags = match number {
        nr::OPEN => arguments[1],
        nr::OPENAT | nr::OPEN_BY_HANDLE_AT => arguments[2],
        other => return other == nr::OPENAT2,
    };
    OFlags::from_bits_retain(flags as u32) & OFlags::ACCMODE == OFlags::RDWR
}

fn may_be_opening(thread: i32) -> bool {
    let text = ProcDir::process(thread).text("syscall").unwrap_or_default();
    text.starts_with("running") || procfs::parse_call(&text).is_some_and(opens_for_both)
}

/// Whether a process has a file open or mapped for reading and writing. The links in /proc have that as their mode.
fn can_map(process: i32, identity: Identity) -> bool {
    let is_it = move |link: &Path| {
        let is_for_both = |stat: fs::Stat| Mode::from_raw_mode(stat.st_mode).contains(Mode::RUSR | Mode::WUSR);
        identify(CWD, link) == Ok(identity) && fs::lstat(link).is_ok_and(is_for_both)
    };
    let (thread, numbers) = procfs::descriptor_numbers(process);
    let dir = ProcDir::process(thread);
    // A mapping is made before its descriptor is closed, so the descriptors come first.
    numbers.iter().any(|number| is_it(&dir.path(&format!("fd/{number}"))))
        || unless_stalled(thread, move || {
            let links = std::fs::read_dir(dir.path("map_files")).into_iter().flatten();
            links.flatten().any(|link| is_it(&link.path()))
        }) == Some(true)
}
