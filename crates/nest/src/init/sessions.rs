//! Remembers from which run each session stems. The kernel shows no tie between a daemon and the program that has started it.
//!
//! A session's *founder* is the first process of that run. An entry lasts until its number is used again.

use dunlin_proto::ids::Pid;
use dunlin_sys::inspect;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeMap;
use std::sync::Mutex;

#[derive(Debug, Default)]
pub struct Founders {
    of_sessions: Mutex<BTreeMap<Pid, Pid>>,
    /// For the tasks that have ended when their writes are reported.
    of_tasks: Mutex<BTreeMap<Pid, Pid>>,
    /// The new runs since the last call of [`Founders::take_new_runs`].
    new_runs: Mutex<BTreeMap<Pid, Vec<Pid>>>,
}

impl Founders {
    /// A thread is about to call setsid(2). `is_own` tells whether this node gives out a PID.
    pub fn note(&self, tid: i32, is_own: impl Fn(i32) -> bool) {
        let Ok(status) = ProcDir::process(tid).status() else {
            return;
        };
        let process = Pid(status.tgid);
        match status.ns_sids.first() {
            Some(&old @ 2..) => self.set(process, self.of(Pid(old))),
            // It is a child of init.
            _ if is_own(process.0) => self.begin_run(process),
            _ => drop(lock(&self.of_sessions).remove(&process)),
        }
    }

    /// An earlier run may have had its number. The sessions of that run become runs of their own.
    fn begin_run(&self, first: Pid) {
        let mut heirs = Vec::new();
        lock(&self.of_sessions).retain(|session, founder| {
            heirs.extend((*founder == first && *session != first).then_some(*session));
            ![*session, *founder].contains(&first)
        });
        lock(&self.of_tasks).insert(first, first);
        lock(&self.new_runs).insert(first, heirs);
    }

    /// The first processes of new runs, each with the sessions of an earlier run that had its number.
    pub fn take_new_runs(&self) -> BTreeMap<Pid, Vec<Pid>> {
        std::mem::take(&mut lock(&self.new_runs))
    }

    pub fn of(&self, session: Pid) -> Pid {
        lock(&self.of_sessions).get(&session).copied().unwrap_or(session)
    }

    pub fn set(&self, session: Pid, founder: Pid) {
        lock(&self.of_sessions).insert(session, founder);
    }

    /// The founder of a task, which may have ended. `None` for init and its helpers.
    pub fn of_task(&self, task: i32) -> Option<Pid> {
        match inspect::session(task) {
            Ok(session) => (session > 1).then(|| self.of(Pid(session))),
            Err(_) => lock(&self.of_tasks).get(&Pid(task)).copied(),
        }
    }

    /// A thread makes a task.
    pub fn inherit(&self, tid: i32, child: Pid) {
        match self.of_task(tid) {
            Some(founder) => lock(&self.of_tasks).insert(child, founder),
            None => lock(&self.of_tasks).remove(&child),
        };
    }
}
