//! Keeps rivals from the exclusive record locks of processes that leave this node or return to it.
//!
//! Linux gives no lock to another owner, so such a lock is a shared one for a moment. Meanwhile a *guard* refuses it to the
//! processes of other nodes, and holds up each open(2) of its file here. The daemon deals with those that have the file open.

use super::openers::{Identity, identify};
use crate::daemon::Daemon;
use dunlin_files::control::{GuardedLock, MOST_OPENERS};
use dunlin_files::wire::RangeLock;
use dunlin_sys::fanotify::AccessWatch;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{self, ProcDir};
use rustix::event::PollFlags;
use rustix::fs::CWD;
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// How long a guard lasts at most.
const LONGEST: Duration = Duration::from_secs(30);
/// How long it waits for a copy on another node, after the daemon here is done.
const TAKEN_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// The guards of all moves.
#[derive(Default)]
pub(crate) struct Guards(Mutex<Vec<Weak<Mutex<State>>>>);

/// The guard of one move. Its thread ends it.
pub(crate) struct Guard {
    state: Arc<Mutex<State>>,
    /// `None` without fanotify(7).
    gate: Option<Arc<AccessWatch>>,
    daemon: Arc<Daemon>,
}

struct State {
    locks: HashMap<Identity, Vec<GuardedLock>>,
    until: Instant,
    /// Whether a copy on another node has asked for a lock. The move is committed then.
    is_asked: bool,
}

impl Guards {
    pub fn begin(&self, daemon: Arc<Daemon>) -> Guard {
        let state = State {
            locks: HashMap::new(),
            until: Instant::now() + LONGEST,
            is_asked: false,
        };
        let (state, gate) = (Arc::new(Mutex::new(state)), AccessWatch::new().ok().map(Arc::new));
        lock(&self.0).push(Arc::downgrade(&state));
        let kept = (state.clone(), gate.clone(), daemon.clone());
        dunlin_files::spawn("guard", move || keep(&kept.0, kept.1.as_deref(), &kept.2));
        Guard { state, gate, daemon }
    }

    /// Calls `set`, unless a guarded lock of another process is in the way. `pid` is that of the caller in the nest.
    pub(super) fn admit(
        &self,
        file: &OwnedFd,
        pid: Option<i32>,
        wanted: RangeLock,
        set: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        if self.blocker(file, pid, wanted).is_some() {
            return Err(Errno::AGAIN);
        }
        let result = set();
        for state in self.all() {
            let State { locks, until, is_asked } = &mut *lock(&state);
            let Some(of_file) = identify(file, "").ok().and_then(|it| locks.get_mut(&it)) else {
                continue;
            };
            let is_it = |it: &GuardedLock| it.is_leaving && Some(it.pid) == pid && it.lock == wanted;
            *is_asked |= of_file.iter().any(is_it);
            of_file.retain(|it| result.is_err() || !is_it(it));
            if locks.values().all(Vec::is_empty) {
                *until = Instant::now();
            }
        }
        result
    }

    pub(super) fn blocker(&self, file: &OwnedFd, pid: Option<i32>, wanted: RangeLock) -> Option<GuardedLock> {
        let blocks = |it: &&GuardedLock| Some(it.pid) != pid && it.lock.excludes(wanted);
        self.all().iter().find_map(|state| {
            lock(state)
                .locks
                .get(&identify(file, "").ok()?)?
                .iter()
                .find(blocks)
                .copied()
        })
    }

    fn all(&self) -> Vec<Arc<Mutex<State>>> {
        let mut all = lock(&self.0);
        all.retain(|it| it.upgrade().is_some_and(|it| Instant::now() < lock(&it).until));
        all.iter().filter_map(Weak::upgrade).collect()
    }
}

impl Guard {
    pub fn add(&self, file: &OwnedFd, guarded: GuardedLock) -> Result<()> {
        lock(&self.state)
            .locks
            .entry(identify(file, "")?)
            .or_default()
            .push(guarded);
        if self
            .gate
            .as_ref()
            .is_none_or(|gate| gate.hold_opens(file, true).is_err())
        {
            tracing::warn!("without fanotify, a program that opens a file just now can get the lock of a moving one");
        }
        Ok(())
    }

    /// The processes of this machine that have a guarded file open, each with the opening of a lock of that file.
    /// The processes that move are left out.
    pub fn openers(&self, moving: &[i32]) -> Result<Vec<(i32, u64)>> {
        let locks = lock(&self.state).locks.clone();
        let mut found = Vec::new();
        for process in procfs::pids()
            .map_err(dunlin_files::errno)?
            .filter(|it| !self.daemon.is_ours(*it) && !moving.contains(it))
        {
            let (thread, numbers) = procfs::descriptor_numbers(process);
            let dir = ProcDir::process(thread);
            let files = numbers
                .iter()
                .filter_map(|number| identify(CWD, dir.path(&format!("fd/{number}"))).ok());
            found.extend(files.filter_map(|file| Some((process, locks.get(&file)?.first()?.opening))));
        }
        found.dedup();
        found.truncate(MOST_OPENERS);
        Ok(found)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        let left = if state.is_asked { TAKEN_WITHIN } else { Duration::ZERO };
        state.until = state.until.min(Instant::now() + left);
    }
}

/// Answers at the gate for as long as the daemon has the guard, or that lasts.
fn keep(state: &Arc<Mutex<State>>, gate: Option<&AccessWatch>, daemon: &Daemon) {
    let mut waiting = Vec::new();
    loop {
        let lasts = Instant::now() < lock(state).until;
        if !lasts && Arc::strong_count(state) == 1 {
            return;
        }
        let Some(gate) = gate else {
            std::thread::sleep(LOOK_EVERY);
            continue;
        };
        waiting
            .extract_if(.., |_| !lasts)
            .for_each(|access| gate.answer(&access, true));
        let _ = dunlin_sys::poll::until(gate, PollFlags::IN, Instant::now() + LOOK_EVERY);
        if let Some(access) = gate.take_any() {
            match ProcDir::process(access.tid)
                .status()
                .is_ok_and(|it| daemon.is_ours(it.tgid))
            {
                true => gate.answer(&access, true),
                false => waiting.push(access),
            }
        }
    }
}
