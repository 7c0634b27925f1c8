//! Passes the daemon's tasks to the thread that copies a volume, and their results back.

use super::census::Census;
use crate::server::blocker::OpenBlocker;
use dunlin_files::control::{CopyReport, CopyTask};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::{lock, lock_after};
use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// How a copy ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The move has failed.
    Discard,
    /// What has arrived stays there: as the volume, or as an old copy.
    Leave,
}

pub(crate) struct Lead {
    pub to: Slot,
    /// The bytes that are left of the present round.
    pub left: AtomicU64,
    /// Refuses the writers that no mount can keep out, from the seal on. `None` on a kernel without permission events.
    pub blocker: Option<Arc<OpenBlocker>>,
    /// The programs that record writes, if the daemon could load them.
    record: Mutex<Option<OwnedFd>>,
    /// What [`CopyTask::Survey`] has found, until the copy begins.
    pub survey: Mutex<Option<Census>>,
    /// Whether the receiver's copy has all that the files had at the end of that survey.
    pub is_vouched: AtomicBool,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The first one may be under way.
    tasks: VecDeque<CopyTask>,
    /// The first obstacle since the last report.
    obstacle: Option<String>,
    /// Why the copy has ended by itself.
    failure: Option<String>,
    end: Option<End>,
    /// How long the last round took.
    round: Duration,
}

impl Lead {
    pub fn new(to: Slot, record: Option<OwnedFd>, blocker: Option<OpenBlocker>) -> Lead {
        Lead {
            to,
            left: AtomicU64::new(0),
            blocker: blocker.map(Arc::new),
            record: Mutex::new(record),
            survey: Mutex::default(),
            is_vouched: AtomicBool::new(false),
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    pub fn take_record(&self) -> Option<OwnedFd> {
        lock(&self.record).take()
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut lock(&self.state));
        self.changed.notify_all();
    }

    pub fn post(&self, task: CopyTask) {
        self.change(|state| state.tasks.push_back(task));
    }

    /// Waits a while until all tasks are done.
    pub fn report(&self, within: Duration) -> CopyReport {
        let is_working = |state: &State| !state.tasks.is_empty() && state.failure.is_none();
        let mut state = lock_after(&self.state, &self.changed, within, is_working);
        if let Some(why) = &state.failure {
            CopyReport::Failed(why.clone())
        } else if !state.tasks.is_empty() {
            CopyReport::Working(self.left.load(Ordering::Relaxed))
        } else if let Some(why) = state.obstacle.take() {
            CopyReport::Hindered(why)
        } else {
            CopyReport::Done(state.round.as_micros() as u64)
        }
    }

    /// The first decision counts.
    pub fn end(&self, end: End) {
        self.change(|state| state.end = state.end.or(Some(end)));
    }

    pub fn ending(&self) -> Option<End> {
        lock(&self.state).end
    }

    /// Fails if the copy is not wanted any more.
    pub fn check_wanted(&self) -> io::Result<()> {
        match self.ending() {
            Some(_) => Err(io::Error::other("its move has ended")),
            None => Ok(()),
        }
    }

    /// Waits for a task or the end. [`Lead::finish`] must follow a task.
    pub fn next_task(&self, within: Duration) -> Option<CopyTask> {
        let is_idle = |state: &State| state.tasks.is_empty() && state.end.is_none();
        lock_after(&self.state, &self.changed, within, is_idle)
            .tasks
            .front()
            .cloned()
    }

    pub fn finish(&self, obstacle: Option<String>, round: Duration) {
        self.change(|state| {
            // What has hindered an attempt does not concern the next one.
            let earlier = match state.tasks.pop_front() {
                Some(CopyTask::Resume) => None,
                _ => state.obstacle.take(),
            };
            state.obstacle = earlier.or(obstacle);
            state.round = round;
        });
    }

    pub fn fail(&self, error: &io::Error) {
        self.change(|state| state.failure = Some(error.to_string()));
    }
}
