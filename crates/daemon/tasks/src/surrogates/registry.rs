//! Says which tasks of the nest are not ordinary programs ([`HiddenTasks`]), and which processes came from other nodes
//! ([`Residents`]).
//!
//! Moves fill both. An entry of [`HiddenTasks`] is made before its task can be seen. It is removed after the task is
//! gone, or has become the process whose PID it has.

use dunlin_peers::timers::{Condition, Watched};
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::{Incarnation, Pid, Slot};
use dunlin_sys::mutex::lock;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// What a hidden task is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HiddenKind {
    /// A surrogate at the home of a process that runs on another node.
    Departed,
    /// A surrogate of a relative of a process here: a parent, child, or leader of its group or session.
    Relative,
    /// A keeper: it holds the memory of a process that has left, until all pages have been fetched.
    Keeper,
    /// A blank, which becomes a process when its move succeeds.
    Blank,
    /// A task that this daemon is ending. Its end is not reported to any other node.
    Leaving,
}

/// The stops and continuations of a surrogate (see [`crate::surrogates::job_control`]).
#[derive(Debug, Default)]
pub struct SurrogateState {
    /// Whether the surrogate is stopped, as agreed with its process. If the kernel says otherwise, somebody here has
    /// stopped or continued it, and that has not been passed on yet.
    pub stopped: bool,
    /// The sequence number of the last job signal that it passed on; 0 if there was none.
    pub last_sequence: u64,
    /// It was killed here, and its process on the other node is dying.
    pub killed: bool,
}

#[derive(Debug)]
struct HiddenTask {
    kind: HiddenKind,
    /// When it got this kind.
    since: Instant,
    /// Whether it is leaving because its process has ended, or was killed.
    shows_end: bool,
    /// See [`Arriving`].
    arriving: Weak<()>,
    job: Arc<Mutex<SurrogateState>>,
}

impl HiddenTask {
    fn acts_as(&self) -> HiddenKind {
        match self.kind {
            HiddenKind::Departed | HiddenKind::Relative if self.arriving.strong_count() > 0 => HiddenKind::Blank,
            kind => kind,
        }
    }
}

/// While it exists, a move turns surrogates into their processes.
#[derive(Debug, Default)]
pub struct Arriving(Arc<()>);

/// The tasks of the nest that are no ordinary programs, by PID.
#[derive(Debug, Default)]
pub struct HiddenTasks(Watched<BTreeMap<Pid, HiddenTask>>);

impl HiddenTasks {
    /// Hides `pid`, or changes its kind. Its stops and continuations stay known, unless it was killed.
    pub fn insert(&self, pid: Pid, kind: HiddenKind) {
        self.enter(pid, kind, false);
    }

    fn enter(&self, pid: Pid, kind: HiddenKind, shows_end: bool) {
        let mut tasks = self.0.lock();
        // The same task gets another kind. After a kill it is a new task.
        let same = tasks.get(&pid).filter(|task| !lock(&task.job).killed);
        let task = HiddenTask {
            kind,
            since: Instant::now(),
            shows_end,
            arriving: same.map(|task| task.arriving.clone()).unwrap_or_default(),
            job: same.map(|task| task.job.clone()).unwrap_or_default(),
        };
        tasks.insert(pid, task);
    }

    /// Removes the entry of a task that is gone or has become a process. Returns its last kind.
    pub fn remove(&self, pid: Pid) -> Option<HiddenKind> {
        self.0.lock().remove(&pid).map(|t| t.kind)
    }

    /// Removes the entry of a keeper or of a leaving task that is gone. The entry of a later task with this PID stays.
    pub fn remove_ended(&self, pid: Pid) {
        let mut tasks = self.0.lock();
        let kind = tasks.get(&pid).map(|task| task.kind);
        if matches!(kind, Some(HiddenKind::Leaving | HiddenKind::Keeper)) {
            tasks.remove(&pid);
        }
    }

    /// The condition that any task is hidden.
    pub fn when_any(&self) -> Condition {
        self.0.when_any()
    }

    /// The kind of `pid`. `None` if it is an ordinary program, or nothing.
    pub fn kind(&self, pid: Pid) -> Option<HiddenKind> {
        self.0.lock().get(&pid).map(|t| t.kind)
    }

    /// Records that a move is turning this task into its process.
    pub fn set_arriving(&self, pid: Pid, by: &Arriving) {
        if let Some(task) = self.0.lock().get_mut(&pid) {
            task.arriving = Arc::downgrade(&by.0);
        }
    }

    /// Like [`HiddenTasks::kind`], but such a surrogate counts as a blank.
    pub fn acts_as(&self, pid: Pid) -> Option<HiddenKind> {
        self.0.lock().get(&pid).map(HiddenTask::acts_as)
    }

    /// All tasks that [act as](HiddenTasks::acts_as) blanks.
    pub fn arriving(&self) -> Vec<Pid> {
        self.0
            .lock()
            .iter()
            .filter(|it| it.1.acts_as() == HiddenKind::Blank)
            .map(|it| *it.0)
            .collect()
    }

    /// Whether `pid` is a surrogate that is not being ended.
    pub fn is_surrogate(&self, pid: Pid) -> bool {
        matches!(self.kind(pid), Some(HiddenKind::Departed | HiddenKind::Relative))
    }

    /// All tasks that have had this kind for at least `age`.
    pub fn all(&self, kind: HiddenKind, age: Duration) -> Vec<Pid> {
        let tasks = self.0.lock();
        let found = tasks.iter().filter(|(_, t)| t.kind == kind && t.since.elapsed() >= age);
        found.map(|(pid, _)| *pid).collect()
    }

    /// The stops and continuations of a surrogate. Hold the lock while you stop or continue it.
    pub fn job(&self, pid: Pid) -> Option<Arc<Mutex<SurrogateState>>> {
        self.0.lock().get(&pid).map(|task| task.job.clone())
    }

    /// All surrogates that are stopped, as [`SurrogateState::stopped`] says.
    pub fn stopped(&self) -> Vec<Pid> {
        // Release the lock first: a thread that holds a job's lock may call methods of `HiddenTasks`.
        let jobs: Vec<_> = self
            .0
            .lock()
            .iter()
            .map(|(pid, task)| (*pid, task.job.clone()))
            .collect();
        jobs.into_iter()
            .filter(|(_, job)| lock(job).stopped)
            .map(|(pid, _)| pid)
            .collect()
    }

    /// Records whether the surrogate is stopped.
    pub fn set_stopped(&self, pid: Pid, stopped: bool) {
        if let Some(job) = self.job(pid) {
            lock(&job).stopped = stopped;
        }
    }

    /// Records that the surrogate leaves to show its parent that the process has ended.
    pub fn set_ended(&self, pid: Pid) {
        self.enter(pid, HiddenKind::Leaving, true);
    }

    /// Whether the last task with this PID has left, or is leaving, because its process has ended.
    pub fn shows_end(&self, pid: Pid) -> bool {
        self.0.lock().get(&pid).is_some_and(|task| task.shows_end)
    }

    /// Whether the task leaves although its process may live. No program may see its end.
    pub fn is_left_over(&self, pid: Pid) -> bool {
        let tasks = self.0.lock();
        tasks
            .get(&pid)
            .is_some_and(|task| task.kind == HiddenKind::Leaving && !task.shows_end)
    }

    /// Records that somebody on this node has killed the surrogate.
    pub fn set_killed(&self, pid: Pid) {
        self.set_ended(pid);
        if let Some(job) = self.job(pid) {
            lock(&job).killed = true;
        }
    }

    /// Whether the surrogate was killed on this node, and its entry still exists.
    pub fn was_killed(&self, pid: Pid) -> bool {
        self.job(pid).is_some_and(|job| lock(&job).killed)
    }
}

/// A process that came here by a move, or was forked by one and shares its missing pages.
#[derive(Clone)]
pub struct Resident {
    /// The number of moves that it has made.
    pub moves: u32,
    /// The command line from before the first move. Reading it from the process could wait for a page.
    pub command: String,
    /// The incarnation that its home has given it.
    pub incarnation: Incarnation,
    /// Whether a move has stopped it.
    pub frozen: bool,
    /// Its exit status, once init or a surrogate has reaped it.
    pub reaped: Option<ExitStatus>,
    /// Counts the pages that are still on other nodes, by node. Empty when all have arrived.
    pub elsewhere: Arc<dyn Fn() -> BTreeMap<Slot, u64> + Send + Sync>,
}

impl fmt::Debug for Resident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resident")
            .field("moves", &self.moves)
            .field("command", &self.command)
            .field("incarnation", &self.incarnation)
            .field("frozen", &self.frozen)
            .finish_non_exhaustive()
    }
}

/// The processes here that came from other nodes, by PID.
#[derive(Debug, Default)]
pub struct Residents(Mutex<BTreeMap<Pid, Resident>>);

impl Residents {
    /// Enters a process, or replaces what was known of it.
    pub fn insert(&self, pid: Pid, resident: Resident) {
        lock(&self.0).insert(pid, resident);
    }

    /// Changes an entry, if there is one.
    pub fn change(&self, pid: Pid, change: impl FnOnce(&mut Resident)) {
        if let Some(resident) = lock(&self.0).get_mut(&pid) {
            change(resident);
        }
    }

    /// Removes a process that has left or ended.
    pub fn remove(&self, pid: Pid) -> Option<Resident> {
        lock(&self.0).remove(&pid)
    }

    /// The entry of a process. `None` if it did not come from another node.
    pub fn get(&self, pid: Pid) -> Option<Resident> {
        lock(&self.0).get(&pid).cloned()
    }

    /// All entries.
    pub fn all(&self) -> Vec<(Pid, Resident)> {
        let all = lock(&self.0);
        all.iter().map(|(pid, resident)| (*pid, resident.clone())).collect()
    }

    /// Whether reading the memory of a process may wait for another node.
    pub fn has_pages_elsewhere(&self, pid: Pid) -> bool {
        self.get(pid).is_some_and(|r| !(r.elsewhere)().is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_task_leaves_the_entry_of_a_later_one() {
        let hidden = HiddenTasks::default();
        hidden.insert(Pid(129), HiddenKind::Leaving);
        hidden.insert(Pid(130), HiddenKind::Relative);
        [Pid(129), Pid(130)]
            .into_iter()
            .for_each(|pid| hidden.remove_ended(pid));
        assert_eq!(hidden.kind(Pid(129)), None);
        assert_eq!(hidden.kind(Pid(130)), Some(HiddenKind::Relative));
    }

    #[test]
    fn a_surrogate_that_shows_an_end_is_not_left_over() {
        let (hidden, pid) = (HiddenTasks::default(), Pid(129));
        for show_end in [HiddenTasks::set_ended, HiddenTasks::set_killed] {
            hidden.insert(pid, HiddenKind::Leaving);
            assert!(hidden.is_left_over(pid));
            show_end(&hidden, pid);
            assert!(!hidden.is_left_over(pid));
        }
    }

    #[test]
    fn a_change_of_kind_keeps_the_job_state() {
        let hidden = HiddenTasks::default();
        hidden.insert(Pid(129), HiddenKind::Relative);
        hidden.set_stopped(Pid(129), true);
        hidden.insert(Pid(129), HiddenKind::Leaving);
        assert!(hidden.job(Pid(129)).unwrap().lock().unwrap().stopped);
        assert_eq!(hidden.remove(Pid(129)), Some(HiddenKind::Leaving));
        assert!(hidden.job(Pid(129)).is_none());
        hidden.insert(Pid(129), HiddenKind::Relative);
        assert!(!hidden.job(Pid(129)).unwrap().lock().unwrap().stopped);
    }
}
