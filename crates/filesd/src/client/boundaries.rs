//! Notices that a view may lack the mount of a file system, and holds up programs while the daemon makes it. See "Devices" in
//! docs/design/files.md.

mod unmounted;

use super::callers::{Caller, DAEMON_PATIENCE};
use crate::daemon::Daemon;
use dunlin_files::control::{FileSet, Wish};
use dunlin_files::wire::NodeAttributes;
use dunlin_sys::mutex::{lock, lock_after};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// How long the walk of a path waits. Its thread may have locked a directory that the daemon needs.
pub(super) const WALK_PATIENCE: Duration = Duration::from_millis(500);

pub(super) struct Boundaries {
    set: FileSet,
    daemon: Arc<Daemon>,
    state: Mutex<State>,
    changed: Condvar,
    pub unmounted: unmounted::Unmounted,
}

#[derive(Default)]
struct State {
    /// The server's generation, and its count of changes to mounts.
    seen: Option<(u64, u64)>,
    /// The next wish, with whether a generation has begun.
    wanted: Option<bool>,
    /// Since when a thread makes wishes.
    since: Option<Instant>,
}

impl Boundaries {
    pub fn new(set: FileSet, daemon: Arc<Daemon>) -> Arc<Boundaries> {
        let (state, changed, unmounted) = Default::default();
        Arc::new(Boundaries {
            set,
            daemon,
            state,
            changed,
            unmounted,
        })
    }

    /// For attributes that have just come from the server.
    pub fn note(self: &Arc<Self>, found: &NodeAttributes) {
        self.unmounted.note(found);
        let now = (found.generation, found.mounts);
        let before = lock(&self.state).seen.replace(now);
        if let Some(before) = before.filter(|it| *it != now) {
            self.doubt(before.0 != now.0);
        }
    }

    /// Has the daemon compare the mounts with those of the server's node.
    pub fn doubt(self: &Arc<Self>, is_new_generation: bool) {
        let FileSet::Root(node) = self.set else { return };
        let mut state = lock(&self.state);
        state.wanted = state.wanted.max(Some(is_new_generation));
        if state.since.is_none() {
            state.since = Some(Instant::now());
            let this = self.clone();
            dunlin_files::spawn("boundaries", move || {
                while let Some(is_new) = this.next_wish() {
                    // The next arrival makes up for a failure.
                    let _ = this
                        .daemon
                        .await_wish(Wish::Devices(node, is_new), Instant::now() + DAEMON_PATIENCE);
                }
            });
        }
    }

    /// Waits until the daemon is done, or has been at work for so long.
    pub fn await_mounts(&self, caller: Caller, patience: Duration) {
        let since = lock(&self.state).since;
        let left = since.and_then(|it| patience.checked_sub(it.elapsed()));
        if let Some(left) = left.filter(|_| !self.daemon.is_ours(caller.process())) {
            drop(lock_after(&self.state, &self.changed, left, |it| it.since.is_some()));
        }
    }

    fn next_wish(&self) -> Option<bool> {
        let mut state = lock(&self.state);
        if state.wanted.is_none() {
            state.since = None;
            self.changed.notify_all();
        }
        state.wanted.take()
    }
}
