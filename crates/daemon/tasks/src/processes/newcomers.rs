//! Finds the new children of a moving process.
//!
//! A young child often has the descriptors of its parent for a moment. A process that moves alone waits for that to pass.

use dunlin_nest::tasks::{children_of, has_ended, orphans, task};
use dunlin_peers::timers;
use dunlin_process::surroundings::is_young;
use dunlin_proto::ids::Pid;
use std::collections::BTreeSet;
use std::time::Duration;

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
    !orphans(hosts, init).is_empty()
}
