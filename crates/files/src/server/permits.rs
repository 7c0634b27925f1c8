//! Lets one node at a time map a file for writing. Each node has its own copy of a mapped page.
//!
//! A client takes a *permit* before its kernel gets such a page. A permit is refused while another client has one, or a
//! process here can map the file for writing. While it lasts, an open(2) here with O_RDWR waits.
//!
//! A permit follows a process that moves. That may hold a lock in the file, for which the next holder would wait for ever.

use super::link_of;
use super::table::Table;
use crate::daemon::Daemon;
use crate::local::{awaited_call, unless_stalled};
use crate::wire::RESERVED_FOR;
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
    stage: Stage,
    /// How often a process has returned to this node with the file. A search may have missed the last one.
    returns: u64,
    /// The next holder, and the opening that a moving process brings to it.
    heir: Option<(u64, u64)>,
    waiting: Vec<FileAccess>,
    is_logged: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The processes of this node are searched for the first time.
    Asked,
    /// A process of this node is on its way to the holder, with this opening.
    Reserved {
        opening: u64,
        since: Instant,
    },
    Granted,
    /// A process of the holder is on its way to this node. If the move fails, it goes on with its pages.
    Returning,
}

impl Permit {
    fn new(holder: u64, node: u64, opened: &OwnedFd, stage: Stage) -> Result<Permit> {
        Ok(Permit {
            holder,
            node,
            file: reopen(opened)?,
            stage,
            returns: 0,
            heir: None,
            waiting: Vec::new(),
            is_logged: false,
        })
    }

    fn is_in_use(&self, table: &Table) -> bool {
        match self.stage {
            Stage::Reserved { opening, .. } => table.held_opening(self.holder, opening).is_ok(),
            Stage::Asked | Stage::Granted | Stage::Returning => table.can_map(self.holder, self.node, &[]),
        }
    }

    /// Returns whether there is an heir.
    fn pass_on(&mut self, table: &Table) -> bool {
        let has_come = |(heir, opening): &(u64, u64)| table.held_opening(*heir, *opening).is_ok();
        let Some((heir, opening)) = self.heir.take().filter(has_come) else {
            return false;
        };
        self.holder = heir;
        if self.stage != Stage::Granted {
            self.stage = Stage::Reserved {
                opening,
                since: Instant::now(),
            };
        }
        true
    }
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
        let known = lock(&self.state)
            .permits
            .get(&identity)
            .map(|it| (it.holder == holder, it.stage, it.returns));
        let suspect = || Some(self.suspect.load(Ordering::Relaxed)).filter(|process| can_map(*process, identity));
        let returns = match known {
            Some((true, Stage::Granted, _)) => return Ok(()),
            Some((true, Stage::Reserved { .. } | Stage::Returning, returns)) => returns,
            Some((false, ..) | (true, Stage::Asked, _)) => return Err(Errno::AGAIN),
            None if suspect().is_some() => return Err(Errno::AGAIN),
            // The gate closes first, so that a process is either found or held up.
            None => self
                .begin(identity, Permit::new(holder, node, opened, Stage::Asked)?)
                .map(|()| 0)?,
        };
        let found = suspect().or_else(|| self.find_mapper(identity));
        found.inspect(|process| self.suspect.store(*process, Ordering::Relaxed));
        let mut state = lock(&self.state);
        let permit = state.permits.get_mut(&identity).filter(|it| it.holder == holder);
        let permit = permit.ok_or(Errno::AGAIN)?;
        if found.is_none() && permit.returns == returns {
            permit.stage = Stage::Granted;
            return Ok(());
        }
        match permit.stage {
            Stage::Reserved { since, .. } if since.elapsed() < RESERVED_FOR => {}
            Stage::Asked | Stage::Reserved { .. } => self.end(&mut state, identity),
            Stage::Granted | Stage::Returning => {}
        }
        Err(Errno::AGAIN)
    }

    /// See [`FileCall::ReservePermit`](crate::wire::FileCall::ReservePermit).
    pub fn reserve(self: &Arc<Self>, table: &Table, holder: u64, opening: u64) -> Result<()> {
        let opened = table.held_opening(holder, opening)?;
        let (identity, since) = (identify(&opened.file, "")?, Instant::now());
        let stage = Stage::Reserved { opening, since };
        let reserve = |permit: &mut Permit| match permit.stage {
            Stage::Asked => (permit.holder, permit.node, permit.stage) = (holder, opened.node, stage),
            Stage::Reserved { .. } | Stage::Granted | Stage::Returning => permit.heir = Some((holder, opening)),
        };
        if lock(&self.state).permits.get_mut(&identity).map(reserve).is_none() {
            self.begin(identity, Permit::new(holder, opened.node, &opened.file, stage)?)?;
        }
        // The opening may have been closed meanwhile.
        self.release(table, holder);
        Ok(())
    }

    /// See [`Order::AdmitMapper`](crate::control::Order::AdmitMapper). The processes have the file by now, so each later
    /// search finds them. If they have it mapped, their `source` has made sure that no other process there uses it.
    pub fn admit_mapper(
        &self,
        table: &Table,
        source: Option<u64>,
        node: u64,
        openings: &[u64],
        maps: bool,
    ) -> Result<()> {
        let identity = identify(&table.any_node(node)?.file, "")?;
        let mut state = lock(&self.state);
        let Some(permit) = state.permits.get_mut(&identity) else {
            return Ok(());
        };
        let is_theirs = Some(permit.holder) == source && (maps || !table.can_map(permit.holder, permit.node, openings));
        match permit.stage {
            Stage::Asked => {}
            Stage::Reserved { .. } | Stage::Granted | Stage::Returning if !is_theirs => return Err(Errno::BUSY),
            Stage::Reserved { .. } => {}
            Stage::Granted | Stage::Returning => permit.stage = Stage::Returning,
        }
        (permit.returns, permit.heir) = (permit.returns + 1, None);
        Ok(())
    }

    /// Ends the permits of a holder or passes them on, except those of the nodes that it may still have mapped.
    pub fn release(&self, table: &Table, holder: u64) {
        let (mut state, mut unused) = (lock(&self.state), Vec::new());
        for (identity, permit) in &mut state.permits {
            if permit.holder == holder && !permit.is_in_use(table) && !permit.pass_on(table) {
                unused.push(*identity);
            }
        }
        unused.into_iter().for_each(|identity| self.end(&mut state, identity));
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
