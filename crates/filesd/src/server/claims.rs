//! Keeps this node's processes from a file that clients map for writing. Nobody can recall the pages of their mappings.
//!
//! A client joins the file's *claim* before its first permit for writing. That is refused while a process here can map the file
//! for writing. While the claim lasts, an open(2) here with O_RDWR waits.

use super::link_of;
use super::openers::{Identity, flags_of, has_open, identify, reopen, start_gate};
use super::turns::ClientInode;
use crate::daemon::Daemon;
use dunlin_files::local::awaited_call;
use dunlin_sys::fanotify::{AccessWatch, FileAccess};
use dunlin_sys::mutex::lock;
use dunlin_sys::nr;
use dunlin_sys::procfs::{self, ProcDir};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, Result};
use std::collections::{BTreeMap, HashMap};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// A thread that was let through has its descriptor after this time.
const OPENS_WITHIN: Duration = Duration::from_secs(1);

pub(super) struct Claims {
    daemon: Arc<Daemon>,
    /// `None` if the kernel cannot make an open(2) wait.
    gate: OnceLock<Option<Arc<AccessWatch>>>,
    state: Mutex<State>,
    /// The process that was last in the way of a claim. A client asks again and again.
    suspect: AtomicI32,
}

#[derive(Default)]
struct State {
    claims: HashMap<Identity, Claim>,
    /// The threads that were let through, and may not show their descriptors yet.
    admitted: Vec<(Identity, i32, Instant)>,
}

struct Claim {
    /// Each with whether it has searched the processes of this node.
    parties: BTreeMap<ClientInode, bool>,
    /// How many processes have come home with the file mapped.
    arrivals: u64,
    directory: Option<PathBuf>,
    /// A description of its own, because that of an opening has locks.
    file: OwnedFd,
    waiting: Vec<FileAccess>,
    is_logged: bool,
}

impl Claims {
    pub fn new(daemon: Arc<Daemon>) -> Arc<Claims> {
        Arc::new(Claims {
            daemon,
            gate: OnceLock::new(),
            state: Mutex::default(),
            suspect: AtomicI32::new(0),
        })
    }

    /// Fails with EBUSY if the party must wait. `opened` is its opening of the file.
    pub fn join(self: &Arc<Self>, party: ClientInode, opened: &OwnedFd) -> Result<()> {
        let identity = identify(opened, "")?;
        if lock(&self.state)
            .claims
            .get(&identity)
            .and_then(|it| it.parties.get(&party))
            == Some(&true)
        {
            return Ok(());
        }
        let suspect = Some(self.suspect.load(Ordering::Relaxed)).filter(|it| can_map(*it, identity));
        // The gate closes first, so that a process is either found or held up.
        let arrivals = suspect
            .is_none()
            .then(|| self.begin(identity, party, opened))
            .transpose()?;
        if let Some(process) = suspect.or_else(|| self.find_mapper(identity)) {
            self.suspect.store(process, Ordering::Relaxed);
            self.leave(|it| it == party);
            return Err(Errno::BUSY);
        }
        let mut state = lock(&self.state);
        let claim = state
            .claims
            .get_mut(&identity)
            .filter(|it| Some(it.arrivals) == arrivals);
        *claim.and_then(|it| it.parties.get_mut(&party)).ok_or(Errno::BUSY)? = true;
        Ok(())
    }

    /// A process has come here with the file mapped, from the node of the holder `from`. That holder has to search again.
    /// Returns whether there is a claim. Fails with EBUSY if another holder has joined it.
    pub fn doubt(&self, file: &OwnedFd, from: Option<u64>) -> Result<bool> {
        let (identity, mut state) = (identify(file, "")?, lock(&self.state));
        let Some(claim) = state.claims.get_mut(&identity) else {
            return Ok(false);
        };
        if claim.parties.keys().any(|party| Some(party.0) != from) {
            return Err(Errno::BUSY);
        }
        claim.arrivals += 1;
        claim
            .parties
            .values_mut()
            .for_each(|has_searched| *has_searched = false);
        Ok(true)
    }

    /// The nodes that a holder has claimed.
    pub fn nodes_of(&self, holder: u64) -> Vec<u64> {
        let state = lock(&self.state);
        let all = state.claims.values().flat_map(|it| it.parties.keys());
        all.filter(|party| party.0 == holder).map(|party| party.1).collect()
    }

    /// Whether a file in the same directory is claimed.
    pub fn has_one_beside(&self, file: &OwnedFd) -> bool {
        let (state, directory) = (lock(&self.state), std::cell::LazyCell::new(|| directory_of(file)));
        state.claims.values().any(|it| it.directory == *directory)
    }

    /// A claim ends with its last party.
    pub fn leave(&self, is_one: impl Fn(ClientInode) -> bool) {
        let (mut state, mut unused) = (lock(&self.state), Vec::new());
        for (identity, claim) in &mut state.claims {
            claim.parties.retain(|party, _| !is_one(*party));
            unused.extend(claim.parties.is_empty().then_some(*identity));
        }
        for identity in unused {
            self.end(&mut state, identity);
        }
    }

    /// Returns the claim's count of arrivals.
    fn begin(self: &Arc<Self>, identity: Identity, party: ClientInode, opened: &OwnedFd) -> Result<u64> {
        // An open(2) may wait at the gate, whose thread needs the state.
        let file = reopen(opened)?;
        let gate = self.gate.get_or_init(|| self.start_gate(&file));
        let mut state = lock(&self.state);
        state
            .admitted
            .retain(|(_, thread, since)| since.elapsed() < OPENS_WITHIN && may_be_opening(*thread));
        if state.admitted.iter().any(|it| it.0 == identity) {
            return Err(Errno::BUSY);
        }
        let claim = state.claims.entry(identity).or_insert_with(|| {
            if let Some(Err(error)) = gate.as_ref().map(|gate| gate.hold_opens(&file, true)) {
                tracing::warn!(%error, "programs here can map a file that another node has mapped for writing");
            }
            Claim {
                parties: BTreeMap::new(),
                arrivals: 0,
                directory: directory_of(&file),
                file,
                waiting: Vec::new(),
                is_logged: false,
            }
        });
        claim.parties.insert(party, false);
        Ok(claim.arrivals)
    }

    fn end(&self, state: &mut State, identity: Identity) {
        let (Some(claim), Some(Some(gate))) = (state.claims.remove(&identity), self.gate.get()) else {
            return;
        };
        let _ = gate.hold_opens(&claim.file, false);
        for access in claim.waiting {
            state.admit(gate, identity, &access);
        }
    }

    fn find_mapper(&self, identity: Identity) -> Option<i32> {
        let mut all = procfs::pids().ok()?;
        all.find(|process| !self.daemon.is_ours(*process) && can_map(*process, identity))
    }

    fn start_gate(self: &Arc<Self>, unwatched: &OwnedFd) -> Option<Arc<AccessWatch>> {
        let this = self.clone();
        let gate = start_gate("claims", unwatched, move |gate| this.keep_gate(gate));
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
            .is_ok_and(|it| self.daemon.is_ours(it.tgid));
        let may_map = !is_ours && awaited_call(access.tid).is_some_and(opens_for_both);
        let Some(identity) = identify(&access.file, "").ok().filter(|_| may_map) else {
            gate.answer(&access, true);
            return false;
        };
        let mut state = lock(&self.state);
        let Some(claim) = state.claims.get_mut(&identity) else {
            state.admit(gate, identity, &access);
            return false;
        };
        claim.waiting.push(access);
        true
    }

    /// Forgets the threads that were killed, and logs the wait of the others. Returns whether any is left.
    fn look_at_waiting(&self) -> bool {
        let mut state = lock(&self.state);
        for claim in state.claims.values_mut() {
            claim.waiting.retain(|it| !ProcDir::process(it.tid).is_exiting());
            if let Some(first) = claim.waiting.first().filter(|_| !claim.is_logged) {
                let file = std::fs::read_link(link_of(&claim.file)).unwrap_or_default();
                tracing::warn!(
                    thread = first.tid,
                    ?file,
                    "a program waits for a file that another node has mapped"
                );
                claim.is_logged = true;
            }
        }
        state.claims.values().any(|claim| !claim.waiting.is_empty())
    }
}

impl State {
    fn admit(&mut self, gate: &AccessWatch, identity: Identity, access: &FileAccess) {
        self.admitted.push((identity, access.tid, Instant::now()));
        gate.answer(access, true);
    }
}

fn directory_of(file: &OwnedFd) -> Option<PathBuf> {
    Some(std::fs::read_link(link_of(file)).ok()?.parent()?.to_owned())
}

fn opens_for_both(call: (i64, [u64; 6])) -> bool {
    flags_of(call).map_or(call.0 == nr::OPENAT2, |flags| flags & OFlags::ACCMODE == OFlags::RDWR)
}

fn may_be_opening(thread: i32) -> bool {
    let text = ProcDir::process(thread).text("syscall").unwrap_or_default();
    text.starts_with("running") || procfs::parse_call(&text).is_some_and(opens_for_both)
}

fn can_map(process: i32, identity: Identity) -> bool {
    has_open(process, identity, Mode::RUSR | Mode::WUSR) == Some(true)
}
