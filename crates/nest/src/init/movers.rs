//! Knows the tasks whose memory may not be that of their process: surrogates, blanks, and those that have begun to leave.

use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeSet;
use std::sync::Mutex;

/// A PID that stays here after an aborted move only costs questions to the daemon.
#[derive(Debug, Default)]
pub struct Movers(Mutex<BTreeSet<Pid>>);

impl Movers {
    pub fn add(&self, pid: Pid) {
        lock(&self.0).insert(pid);
    }

    pub fn remove(&self, pid: Pid) {
        lock(&self.0).remove(&pid);
    }

    /// Whether one of them may descend from the process of a thread. The search is short, because all forks wait for it.
    pub fn may_descend_from(&self, caller: i32) -> bool {
        const MAX_TASKS: usize = 64;
        let (mut queue, mut tasks) = (Vec::from_iter((!lock(&self.0).is_empty()).then_some(caller)), 0);
        while let Some(dir) = queue.pop().map(ProcDir::process) {
            tasks += dir.status().map_or(1, |it| it.threads as usize);
            if tasks > MAX_TASKS {
                return true;
            }
            queue.extend(dir.children().unwrap_or_default());
            if queue.len() > MAX_TASKS || queue.iter().any(|pid| lock(&self.0).contains(&Pid(*pid))) {
                return true;
            }
        }
        false
    }

    /// Whether the parent of a thread is one of them, and has several threads.
    pub fn has_threaded_parent_of(&self, caller: i32) -> bool {
        if lock(&self.0).is_empty() {
            return false;
        }
        let status = |task| ProcDir::process(task).status().ok();
        let parent = status(caller)
            .map(|it| it.ppid)
            .filter(|it| lock(&self.0).contains(&Pid(*it)));
        parent.and_then(status).is_some_and(|it| it.threads > 1)
    }

    /// Whether a thread names one of them, and not its own process.
    pub fn has(&self, caller: i32, other: i32) -> bool {
        if lock(&self.0).is_empty() {
            return false;
        }
        let process = process_of(other);
        lock(&self.0).contains(&Pid(process)) && !ProcDir::thread(process, caller).path("stat").exists()
    }
}

fn process_of(task: i32) -> i32 {
    match dunlin_sys::inspect::is_leader(task) {
        true => task,
        false => ProcDir::process(task).status().map_or(task, |it| it.tgid),
    }
}
