//! Records what a process uses and /proc does not show. Its later children inherit the record.
//!
//! - The balancer leaves the users of System V semaphores and queues alone. A process that has got an id without semget(2)
//!   or msgget(2) is not found.
//! - The daemon sends no signal for a process whose signals Landlock confines. No member of its domain can leave the node.

use super::build::LOCAL_LISTS;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Above this number of records, those of ended processes are removed.
const PRUNE_AT: usize = 4096;
/// A younger record may be that of a child which is still being made.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// What a process asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Asked for by semget(2).
    Semaphores,
    /// Asked for by msgget(2).
    Queue,
    /// Any set of Landlock's rules.
    Rules,
    /// A set of rules with LANDLOCK_SCOPE_SIGNAL.
    ScopedRules,
    /// A set of rules whose scopes were not read.
    UnreadRules,
}

/// The kinds of objects that a process has asked for.
#[derive(Debug, Clone, Copy, Default)]
struct Asked {
    semaphores: bool,
    queue: bool,
    has_rules: bool,
    has_scoped_rules: bool,
    /// How many sets of rules it has enforced that may confine signals.
    scopes: u32,
    has_domain: bool,
    inherited_at: Option<Instant>,
}

/// The records by PID.
#[derive(Debug, Default)]
pub struct Users {
    records: Mutex<BTreeMap<i32, Asked>>,
    /// Whether any process may have made rules that confine signals, and may have passed them on.
    may_have_scopes: AtomicBool,
    /// Whether a daemon is connected, and can try rules out.
    pub has_daemon: AtomicBool,
}

impl Users {
    fn all(&self) -> MutexGuard<'_, BTreeMap<i32, Asked>> {
        lock(&self.records)
    }

    /// Records that a thread is about to make such a call.
    pub fn note(&self, tid: i32, kind: Kind) {
        let mut all = self.all();
        if all.len() >= PRUNE_AT {
            all.retain(|pid, asked| {
                asked.inherited_at.is_some_and(|at| at.elapsed() < KEPT_FOR)
                    || ProcDir::process(*pid).path("stat").exists()
            });
        }
        let asked = all.entry(process_of(tid)).or_default();
        match kind {
            Kind::Semaphores => asked.semaphores = true,
            Kind::Queue => asked.queue = true,
            Kind::Rules => asked.has_rules = true,
            Kind::ScopedRules => asked.has_scoped_rules = true,
            Kind::UnreadRules => {}
        }
        if matches!(kind, Kind::ScopedRules | Kind::UnreadRules) {
            self.may_have_scopes.store(true, Ordering::SeqCst);
        }
    }

    /// Records that a thread is about to enforce rules. Returns whether their scope is known. If not, they count as
    /// confining signals until [`Users::clear_scope`].
    ///
    /// The rules may come from outside the nest. So init relies on those that it has seen only while no daemon can try them.
    pub fn note_domain(&self, tid: i32) -> bool {
        let mut all = self.all();
        let asked = all.entry(process_of(tid)).or_default();
        let is_doubtful = self.has_daemon.load(Ordering::SeqCst) || self.may_have_scopes.load(Ordering::SeqCst);
        let is_free = asked.has_rules && !is_doubtful;
        asked.has_domain = true;
        asked.scopes = asked.scopes.saturating_add((!is_free).into());
        is_free || asked.has_scoped_rules
    }

    /// Records that the rules which a thread is about to enforce leave signals alone.
    pub fn clear_scope(&self, tid: i32) {
        if let Some(asked) = self.all().get_mut(&process_of(tid)) {
            asked.scopes = asked.scopes.saturating_sub(1);
        }
    }

    /// Whether Landlock may confine the signals of a thread.
    pub fn is_scoped(&self, tid: i32) -> bool {
        let all = self.all();
        !all.is_empty() && all.get(&process_of(tid)).is_some_and(|asked| asked.scopes > 0)
    }

    /// The processes that may be in a domain of Landlock.
    pub fn confined(&self) -> Vec<Pid> {
        self.all()
            .iter()
            .filter(|(_, asked)| asked.has_domain)
            .map(|(pid, _)| Pid(*pid))
            .collect()
    }

    /// Copies the record of a thread's process to the child that the thread is making.
    pub fn inherit(&self, tid: i32, child: Pid) {
        let mut all = self.all();
        if all.is_empty() {
            return;
        }
        match all.get(&process_of(tid)).copied() {
            Some(asked) => all.insert(
                child.0,
                Asked {
                    inherited_at: Some(Instant::now()),
                    ..asked
                },
            ),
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
