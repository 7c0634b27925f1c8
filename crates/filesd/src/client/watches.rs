//! Holds a new inotify(7) watch of a volume until the programs of its owner use the view. The server sees no other changes.
//!
//! FUSE does not report inotify_add_watch(2). But that call checks the permissions, and so asks for the attributes.

use super::View;
use super::callers::Caller;
use dunlin_files::local::awaited_call;
use dunlin_files::wire::{FileAnswer, FileCall, NodeAttributes, ROOT};
use dunlin_sys::nr;
use rustix::io::{Errno, Result};
use std::time::{Duration, Instant};

/// How long the owner may take to change its programs.
const CHANGED_WITHIN: Duration = Duration::from_secs(3);
/// For so long after that has failed, no watch waits. A program may try thousands.
const REFUSED_FOR: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(5);

impl View {
    /// Waits if the caller adds a watch. The daemon asks by an order, because it must not wait when it restores a process.
    pub(super) fn before_watch(&self, caller: Caller, found: &NodeAttributes) -> Result<()> {
        let watches = || awaited_call(caller.thread as i32).is_some_and(|it| it.0 == nr::INOTIFY_ADD_WATCH);
        match found.is_bypassed && watches() && caller.process() != self.daemon.pid() {
            true => self.await_echoes(),
            false => Ok(()),
        }
    }

    /// See [`VolumeOrder::AwaitEchoes`](dunlin_files::control::VolumeOrder::AwaitEchoes).
    pub fn prepare_watch(&self) -> Result<()> {
        match self.ask(FileCall::Attributes(ROOT))? {
            FileAnswer::Node(top) if top.is_bypassed => self.await_echoes(),
            _ => Ok(()),
        }
    }

    /// Programs take ENOSPC for the limit of watches, and poll.
    fn await_echoes(&self) -> Result<()> {
        let began = Instant::now();
        let is_hopeless = self.state().watch_refused_at.is_some_and(|at| began < at + REFUSED_FOR);
        loop {
            match self.ask(FileCall::Watch) {
                Err(Errno::NOSPC) if is_hopeless => return Err(Errno::NOSPC),
                Err(Errno::NOSPC) if began.elapsed() < CHANGED_WITHIN => std::thread::sleep(PAUSE),
                Err(Errno::NOSPC) => break,
                answered => return answered.map(drop),
            }
        }
        tracing::info!(set = ?self.set, "a watch is refused, because a program of the volume's owner cannot change to FUSE");
        self.state().watch_refused_at = Some(Instant::now());
        Err(Errno::NOSPC)
    }
}
