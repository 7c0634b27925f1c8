//! Lists the processes of the nest for a move. It opens no file of a process that has nothing to do with the move.

use dunlin_nest::Nest;
use dunlin_nest::tasks::{self, Task, children_of, task};
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect;
use std::collections::HashMap;

/// All processes but init, in no order: their PIDs on the machine and in the nest.
pub fn all(nest: &Nest) -> Vec<(i32, Pid)> {
    tasks::all(nest.root(), nest.init_pid())
}

/// The processes that `is_first` picks, and all that are connected with those as parents, children or members of a session.
/// Init connects nobody.
pub fn kin(nest: &Nest, is_first: impl Fn(i32, Pid) -> bool) -> Vec<(i32, Pid, Task)> {
    let all = all(nest);
    let mut sessions: HashMap<i32, Vec<(i32, Pid)>> = HashMap::with_capacity(all.len());
    for (host, pid) in &all {
        if let Ok(session) = inspect::session(*host) {
            sessions.entry(session).or_default().push((*host, *pid));
        }
    }
    let mut queue = Vec::from_iter(all.into_iter().filter(|(host, pid)| is_first(*host, *pid)));
    let mut found = HashMap::new();
    while let Some((host, pid)) = queue.pop() {
        let Some(task) = (pid.0 > 1 && !found.contains_key(&pid)).then(|| task(host)).flatten() else {
            continue;
        };
        queue.push((task.parent_host, task.parent));
        queue.extend(children_of(host).into_iter().map(|(pid, host)| (host, pid)));
        queue.extend(
            inspect::session(host)
                .ok()
                .and_then(|it| sessions.remove(&it))
                .unwrap_or_default(),
        );
        found.insert(pid, (host, pid, task));
    }
    found.into_values().collect()
}
