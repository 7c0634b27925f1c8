//! Keeps rivals from the exclusive record locks of processes that leave this node or return to it.
//!
//! Linux gives no lock to another owner, so such a lock is a shared one for a moment. Meanwhile a *guard* refuses it to the
//! processes of other nodes, and holds up each open(2) of its file here. The daemon deals with those that have the file open.

use super::blocker::{OpenBlocker, identify, locate};
use super::table::Table;
use crate::daemon::Daemon;
use dunlin_files::control::{GuardedLock, MOST_OPENERS};
use dunlin_files::wire::RangeLock;
use dunlin_sys::holders::{Access, Answer, FileId, Inquiry};
use dunlin_sys::mutex::lock;
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long a guard lasts at most.
const LONGEST: Duration = Duration::from_secs(30);
/// How long it waits for a copy on another node, after the daemon here is done.
const TAKEN_WITHIN: Duration = Duration::from_secs(10);

/// The guards of all moves.
#[derive(Default)]
pub(crate) struct Guards(Mutex<Vec<Arc<Mutex<State>>>>);

/// The guard of one move. Its state may outlast it.
pub(crate) struct Guard {
    state: Arc<Mutex<State>>,
    /// Each file with O_PATH, and the opening of one of its locks.
    files: HashMap<FileId, (OwnedFd, u64)>,
    daemon: Arc<Daemon>,
}

struct State {
    locks: HashMap<FileId, Vec<GuardedLock>>,
    until: Instant,
    /// Whether a copy on another node has asked for a lock. The move is committed then.
    is_asked: bool,
    /// `None` without fanotify(7).
    blocker: Option<Arc<OpenBlocker>>,
}

impl State {
    fn end_within(&mut self, time: Duration) {
        self.until = self.until.min(Instant::now() + time);
        self.blocker.iter().for_each(|it| it.end_at(self.until));
    }
}

impl Guards {
    pub fn begin(&self, daemon: Arc<Daemon>) -> Guard {
        let (until, blocker) = (
            Instant::now() + LONGEST,
            OpenBlocker::start(Access::Any, daemon.clone()).ok().map(Arc::new),
        );
        blocker.iter().for_each(|it| it.end_at(until));
        let state = Arc::new(Mutex::new(State {
            locks: HashMap::new(),
            until,
            is_asked: false,
            blocker,
        }));
        self.lasting().push(state.clone());
        Guard {
            state,
            files: HashMap::new(),
            daemon,
        }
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
            let mut state = lock(&state);
            let State { locks, is_asked, .. } = &mut *state;
            let Some(of_file) = identify(file).ok().and_then(|it| locks.get_mut(&it)) else {
                continue;
            };
            let is_it = |it: &GuardedLock| it.is_leaving && Some(it.pid) == pid && it.lock == wanted;
            *is_asked |= of_file.iter().any(is_it);
            of_file.retain(|it| result.is_err() || !is_it(it));
            if locks.values().all(Vec::is_empty) {
                state.end_within(Duration::ZERO);
            }
        }
        result
    }

    pub(super) fn blocker(&self, file: &OwnedFd, pid: Option<i32>, wanted: RangeLock) -> Option<GuardedLock> {
        let blocks = |it: &&GuardedLock| Some(it.pid) != pid && it.lock.excludes(wanted);
        self.all().iter().find_map(|state| {
            lock(state)
                .locks
                .get(&identify(file).ok()?)?
                .iter()
                .find(blocks)
                .copied()
        })
    }

    fn all(&self) -> Vec<Arc<Mutex<State>>> {
        self.lasting().clone()
    }

    fn lasting(&self) -> MutexGuard<'_, Vec<Arc<Mutex<State>>>> {
        let mut all = lock(&self.0);
        all.retain(|it| Instant::now() < lock(it).until);
        all
    }
}

impl Guard {
    pub fn add(&mut self, file: &OwnedFd, guarded: GuardedLock) -> Result<()> {
        let (id, blocker) = (identify(file)?, lock(&self.state).blocker.clone());
        self.files.entry(id).or_insert((locate(file)?, guarded.opening));
        lock(&self.state).locks.entry(id).or_default().push(guarded);
        if blocker.is_none_or(|it| it.block(file).is_err()) {
            tracing::warn!("without fanotify, a program that opens a file just now can get the lock of a moving one");
        }
        Ok(())
    }

    /// The processes of this machine that have a guarded file open, each with the opening of a lock of that file.
    /// The processes that move are left out. One that cannot be named has the PID 0.
    pub fn openers(&self, table: &Table, moving: &[i32]) -> Vec<(i32, u64)> {
        let exempt = [moving, &[self.daemon.pid()]].concat();
        let inquiry = Inquiry::new(self.files.keys().copied(), Access::Any, &exempt).without_mappings();
        let (mut own, mut found) = (table.descriptors(|it| self.files.contains_key(&it)), Vec::new());
        for (id, (file, opening)) in &self.files {
            let waiting = || lock(&self.state).blocker.as_ref().map_or(0, |it| it.waiting(*id));
            match inquiry.ask(file.as_fd(), own.remove(id).unwrap_or_default(), &waiting) {
                Answer::None => {}
                Answer::Found(all) if !all.is_empty() => found.extend(all.iter().map(|it| (it.process, *opening))),
                Answer::Found(_) | Answer::Unknown => found.push((0, *opening)),
            }
        }
        found.dedup();
        found.truncate(MOST_OPENERS);
        found
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        let left = if state.is_asked { TAKEN_WITHIN } else { Duration::ZERO };
        state.end_within(left);
    }
}
