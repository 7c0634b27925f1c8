//! Remembers which processes adopt orphans (PR_SET_CHILD_SUBREAPER). /proc does not show that.

use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The start time of each, which tells it from a later process with its PID.
#[derive(Debug, Default)]
pub struct Reapers(Mutex<BTreeMap<Pid, u64>>);

impl Reapers {
    pub fn set(&self, tid: i32, reaps: bool) {
        let Ok(pid) = ProcDir::process(tid).status().map(|status| Pid(status.tgid)) else {
            return;
        };
        match start_of(pid).filter(|_| reaps) {
            Some(start) => lock(&self.0).insert(pid, start),
            None => lock(&self.0).remove(&pid),
        };
    }

    pub fn all(&self) -> Vec<Pid> {
        let mut all = lock(&self.0);
        all.retain(|pid, start| start_of(*pid) == Some(*start));
        all.keys().copied().collect()
    }
}

fn start_of(pid: Pid) -> Option<u64> {
    Some(ProcDir::process(pid.0).stat().ok()?.start_time)
}
