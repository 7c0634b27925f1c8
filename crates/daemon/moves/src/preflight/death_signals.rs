//! Finds children that stay, and that the move of their parent would signal (PR_SET_PDEATHSIG).
//!
//! The first thread of the parent lives on as its surrogate. So this concerns only the children of other threads.

use crate::preflight::Preflight;
use dunlin_nest::tasks::has_ended;
use dunlin_process::obstacle::obstacle;
use dunlin_process::surroundings::{is_young, nest_pid};
use dunlin_process::tracee::death_signal;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;

/// The first such child of a member of the process set.
pub(super) fn signalled_child(
    preflight: &Preflight,
    (pid, host): (Pid, i32),
    process_set: &[(Pid, i32)],
) -> Option<Obstacle> {
    let dir = ProcDir::process(host);
    let later_threads = dir.threads().unwrap_or_default().into_iter().filter(|tid| *tid != host);
    let children = later_threads.flat_map(|tid| dir.children_of_thread(tid).unwrap_or_default());
    let mut staying = children.filter(|child| process_set.iter().all(|it| it.1 != *child) && !has_ended(*child));
    staying.find_map(|host| {
        let child = nest_pid(host);
        if preflight.hidden.kind(child).is_some() || lock(&preflight.busy).contains_key(&child) {
            return None;
        }
        let signal = death_signal::of(host)
            .inspect_err(|error| tracing::debug!(%child, %error, "its death signal is unknown"))
            .ok()
            .filter(|signal| *signal != 0)?;
        let why = format!("it would stay, and get signal {signal} as if its parent had ended (PR_SET_PDEATHSIG)");
        let mut found = obstacle(pid, "family", format!("child {child}"), why, "move both (--tree)");
        found.is_passing = is_young(host);
        Some(found)
    })
}
