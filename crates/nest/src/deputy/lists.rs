//! Keeps the semaphore adjustments (SEM_UNDO) of a process on another node.
//!
//! The kernel does the bookkeeping. A thread owns a list of adjustments, and starts a thread for each call of the
//! process. The kernel applies the list when these threads have ended.

use super::messages::SetAdjustments;
use dunlin_sys::ipc::undo::{self, Probe};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

/// How long the probes for one process may take.
const PROBE_WITHIN: Duration = Duration::from_secs(3);

type Work = Box<dyn FnOnce() + Send>;

/// A thread has one for as long as it may change objects. The deputy counts them.
pub type Worker = Arc<()>;

/// Ends the calling thread's work. The kernel would apply its list only after the thread has dropped `worker`.
pub fn retire(worker: Worker) {
    // After a failure, the thread's end has the same effect.
    let _ = undo::begin_list();
    drop(worker);
}

/// The adjustments of one process. They are applied when the last clone is dropped.
#[derive(Clone)]
pub struct UndoList {
    /// The user for whom it counts.
    pub user: u32,
    owner: Sender<(Work, Sender<io::Result<()>>)>,
    /// The ids of the sets that it may name.
    sets: BTreeSet<i32>,
}

impl UndoList {
    /// An empty list.
    pub fn new(user: u32, worker: Worker) -> io::Result<UndoList> {
        let (owner, orders) = channel::<(Work, Sender<io::Result<()>>)>();
        spawn(move || {
            let begun = undo::begin_list();
            for (work, started) in orders {
                // The receiver waits for this.
                let _ = started.send(begun.map_err(io::Error::from).and_then(|()| spawn(work)));
            }
            retire(worker);
        })?;
        Ok(UndoList {
            user,
            owner,
            sets: BTreeSet::new(),
        })
    }

    /// Starts a thread that uses this list on a set.
    pub fn spawn_on(&mut self, set: i32, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        if self.sets.insert(set) && self.sets.len().is_power_of_two() {
            self.sets.retain(|id| undo::size_of_set(*id).is_some());
        }
        self.spawn(Box::new(work))
    }

    /// A set in which this list may have an adjustment.
    pub fn adjusted(&self) -> Option<i32> {
        let sets = self.sets.clone();
        let is_adjusted = |id: &i32| Probe::all_of(*id).iter().any(Probe::finds_own);
        let probed = self.run(move || sets.into_iter().find(is_adjusted));
        probed.unwrap_or(self.sets.first().copied())
    }

    /// Reads the adjustments. Nobody may change the sets meanwhile.
    pub(super) fn save(&self) -> io::Result<Vec<SetAdjustments>> {
        let sets = self
            .sets
            .clone()
            .into_iter()
            .filter(|id| undo::size_of_set(*id).is_some());
        self.run(|| sets.map(|id| Ok(SetAdjustments(id, undo::adjustments(id)?))).collect())?
    }

    /// Adds adjustments, and leaves the values as they are.
    pub(super) fn restore(&mut self, sets: Vec<SetAdjustments>) -> io::Result<()> {
        self.sets.extend(sets.iter().map(|set| set.0));
        Ok(self.run(move || sets.iter().try_for_each(|set| undo::adjust(set.0, &set.1)))??)
    }

    fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let (done, result) = channel();
        // Sending fails if the work took too long.
        self.spawn(Box::new(move || drop(done.send(work()))))?;
        result.recv_timeout(PROBE_WITHIN).map_err(io::Error::other)
    }

    fn spawn(&self, work: Work) -> io::Result<()> {
        let (started, result) = channel();
        self.owner
            .send((work, started))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        result.recv().map_err(io::Error::other)?
    }
}

/// Starts a thread with a small stack. The deputy may have thousands.
pub fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().stack_size(256 << 10).spawn(work).map(drop)
}
