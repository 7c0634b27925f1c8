//! Records which processes may use System V semaphores and message queues. The balancer leaves them alone.
//!
//! The kernel does not know the users of a semaphore set or a queue, only the owner. So the nest's filter notifies
//! semget(2) and msgget(2), and we record their callers and the children that those fork later. A process that got an
//! id in another way and never called either function is not found.

use super::build::LOCAL_LISTS;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

/// Above this number of records, those of ended processes are removed.
const PRUNE_AT: usize = 4096;

/// A kind of System V object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Asked for by semget(2).
    Semaphores,
    /// Asked for by msgget(2).
    Queue,
}

/// The kinds of objects that a process has asked for.
#[derive(Debug, Clone, Copy, Default)]
struct Asked {
    semaphores: bool,
    queue: bool,
}

/// The records by PID.
#[derive(Debug, Default)]
pub struct Users(Mutex<BTreeMap<i32, Asked>>);

impl Users {
    fn all(&self) -> MutexGuard<'_, BTreeMap<i32, Asked>> {
        lock(&self.0)
    }

    /// Records that a thread is about to call semget(2) or msgget(2).
    pub fn note(&self, tid: i32, kind: Kind) {
        let mut all = self.all();
        if all.len() >= PRUNE_AT {
            all.retain(|pid, _| ProcDir::process(*pid).path("stat").exists());
        }
        let asked = all.entry(process_of(tid)).or_default();
        match kind {
            Kind::Semaphores => asked.semaphores = true,
            Kind::Queue => asked.queue = true,
        }
    }

    /// Copies the record of a thread's process to the child that the thread is making.
    pub fn inherit(&self, tid: i32, child: Pid) {
        let mut all = self.all();
        if all.is_empty() {
            return;
        }
        match all.get(&process_of(tid)).copied() {
            Some(asked) => all.insert(child.0, asked),
            // An ended process may have had this PID before.
            None => all.remove(&child.0),
        };
    }

    /// Which objects the process may use, in words. `None` if it has asked for none, or if the nest has none.
    pub fn used_by(&self, pid: Pid) -> Option<&'static str> {
        let asked = self.all().get(&pid.0).copied()?;
        // The list has a heading line.
        let is_there = |list: &str| {
            let text = std::fs::read_to_string(format!("{LOCAL_LISTS}/{list}"));
            text.map_or(true, |text| text.lines().count() > 1)
        };
        match asked {
            Asked { semaphores: true, .. } if is_there("sem") => Some("System V semaphores"),
            Asked { queue: true, .. } if is_there("msg") => Some("a System V message queue"),
            Asked { .. } => None,
        }
    }
}

fn process_of(tid: i32) -> i32 {
    ProcDir::process(tid).status().map_or(tid, |status| status.tgid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_inherits_the_record_of_its_parent() {
        let users = Users::default();
        let me = std::process::id() as i32;
        users.inherit(me, Pid(7));
        assert!(!users.all().contains_key(&7));
        users.note(me, Kind::Queue);
        users.inherit(me, Pid(7));
        assert!(
            users
                .all()
                .get(&7)
                .is_some_and(|asked| asked.queue && !asked.semaphores)
        );
        assert_eq!(users.used_by(Pid(8)), None);
    }
}
