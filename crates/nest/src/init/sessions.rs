//! Remembers from which run each session stems. The kernel shows no tie between a daemon and the program that has started it.
//!
//! A session's *founder* is the first process of that run. An entry lasts until its number is used again.

use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeMap;
use std::sync::Mutex;

#[derive(Debug, Default)]
pub struct Founders(Mutex<BTreeMap<Pid, Pid>>);

impl Founders {
    /// A thread is about to call setsid(2). `is_own` tells whether this node gives out a PID.
    pub fn note(&self, tid: i32, is_own: impl Fn(i32) -> bool) {
        let Ok(status) = ProcDir::process(tid).status() else {
            return;
        };
        let process = Pid(status.tgid);
        match status.ns_sids.first() {
            Some(&old @ 2..) => self.set(process, self.of(Pid(old))),
            // It is a child of init. An earlier run may have had its number.
            _ if is_own(process.0) => lock(&self.0).retain(|session, founder| ![*session, *founder].contains(&process)),
            _ => drop(lock(&self.0).remove(&process)),
        }
    }

    pub fn of(&self, session: Pid) -> Pid {
        lock(&self.0).get(&session).copied().unwrap_or(session)
    }

    pub fn set(&self, session: Pid, founder: Pid) {
        lock(&self.0).insert(session, founder);
    }
}
