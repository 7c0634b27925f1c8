//! Keeps the semaphore adjustments (SEM_UNDO) of a process on another node.
//!
//! The kernel does the bookkeeping. A thread owns a list of adjustments, and starts a thread for each call of the
//! process. The kernel applies the list when these threads have ended.

use dunlin_proto::ids::MoveId;
use dunlin_sys::Errno;
use dunlin_sys::ipc::undo::{self, SemaphoreSet, Semop, SetAdjustments};
use std::collections::{BTreeMap, BTreeSet};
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
    /// The last move that has added to it.
    pub(super) added_by: Option<MoveId>,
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
            added_by: None,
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
        let finds = |probe: &Semop| Semop::has_found(probe.call());
        let is_adjusted = move |id: &i32| SemaphoreSet::read(*id).is_ok_and(|set| set.probes().iter().any(finds));
        let probed = self.run(move || sets.into_iter().find(is_adjusted));
        probed.unwrap_or(self.sets.first().copied())
    }

    /// Reads the adjustments.
    pub(super) fn save(&self) -> io::Result<Vec<SetAdjustments>> {
        let mut all = self.on_sets(|id, set| Ok(SetAdjustments(id, set.adjustments(Semop::call)?)))?;
        all.retain(|set| !set.1.is_empty());
        Ok(all)
    }

    /// Adds adjustments, and leaves the values as they are.
    pub(super) fn restore(&mut self, sets: Vec<SetAdjustments>) -> io::Result<()> {
        let sets = BTreeMap::from_iter(sets.into_iter().map(|set| (set.0, set.1)));
        self.sets.extend(sets.keys());
        self.on_sets(move |id, set| sets.get(&id).map_or(Ok(()), |more| set.add(Semop::call, more)))
            .map(drop)
    }

    /// Makes all adjustments 0.
    pub(super) fn clear(&self) -> io::Result<()> {
        self.on_sets(|_, set| set.clear(Semop::call)).map(drop)
    }

    /// Leaves out the sets that are gone.
    fn on_sets<T: Send + 'static>(
        &self,
        work: impl Fn(i32, SemaphoreSet) -> Result<T, Errno> + Send + 'static,
    ) -> io::Result<Vec<T>> {
        let sets = self.sets.clone().into_iter();
        self.run(move || {
            sets.filter_map(|id| Some(work(id, SemaphoreSet::read(id).ok()?).map_err(io::Error::from)))
                .collect()
        })?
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
