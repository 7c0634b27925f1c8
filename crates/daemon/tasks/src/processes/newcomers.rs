//! Waits for the new children of a moving program to end.
//!
//! Some moves, such as that of a container, take only the processes that they have planned. If one more is there in the freeze,
//! or one less, the whole attempt is repeated.
//! Many children end soon, such as the commands of a script or the maintenance workers of a database.

use dunlin_nest::tasks::{children_of, descendants_of, has_ended, orphans, task};
use dunlin_peers::timers;
use dunlin_process::surroundings::{is_young, is_younger};
use dunlin_proto::ids::Pid;
use std::collections::BTreeSet;
use std::time::Duration;

/// How often a tree is looked at.
pub const LOOK_EVERY: Duration = Duration::from_millis(20);
/// A process of this age is likely to outlive a pre-copy.
const SETTLED_AFTER: Duration = Duration::from_secs(3);
/// If more than one process in so many is younger, the program is starting or growing.
const FEW: usize = 8;
/// Less than a process adds to an attempt.
const WAIT_PER_PROCESS: Duration = Duration::from_millis(40);

/// Gives the few young descendants of a process time to end, before a pre-copy is planned. Only a tree in which
/// one `needs_plan` waits for them.
pub fn await_workers(root: i32, needs_plan: impl Fn(i32) -> bool) {
    let all = descendants_of(root);
    if !all.iter().any(|(_, host)| needs_plan(*host)) {
        return;
    }
    let may_end = |host: &i32| is_younger(*host, SETTLED_AFTER) && !has_ended(*host);
    let young = Vec::from_iter(all.iter().map(|it| it.1).filter(may_end));
    if young.len() * FEW <= all.len() {
        timers::wait_until(WAIT_PER_PROCESS * all.len() as u32, LOOK_EVERY, || {
            !young.iter().any(may_end)
        });
    }
}

/// How long an attempt that has taken this time waits for processes that it has not planned.
pub fn patience(spent: Duration) -> Duration {
    (spent / 2).min(Duration::from_secs(10))
}

/// Whether one of these processes has a child that may still close what it has inherited.
pub fn has_young_child(members: &[(Pid, i32)]) -> bool {
    let mut children = members.iter().flat_map(|(_, host)| children_of(*host));
    children.any(|(_, host)| is_young(host) && !has_ended(host))
}

/// Whether the process with this PID on the machine is such a child.
pub fn is_young_child_of(host: i32, members: &[(Pid, i32)]) -> bool {
    is_young(host) && task(host).is_some_and(|task| members.iter().any(|it| it.0 == task.parent))
}

/// Waits for a moment without [such a child](has_young_child), and returns whether it has come. A process that keeps forking
/// is seldom found without one by chance.
pub fn await_gap(members: &[(Pid, i32)]) -> bool {
    const WITHIN: Duration = Duration::from_millis(150);
    timers::wait_until(WITHIN, Duration::from_millis(1), || !has_young_child(members))
}

/// Whether a session that one of these processes leads has an orphan that is none of them. All are PIDs on this machine.
pub fn have_other_orphan(hosts: &BTreeSet<i32>, init: i32) -> bool {
    orphans(init)
        .iter()
        .any(|(host, leader)| !hosts.contains(host) && hosts.contains(leader))
}
