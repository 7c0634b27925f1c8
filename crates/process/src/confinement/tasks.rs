//! Finds out whether RLIMIT_NPROC leaves room for the tasks that a move makes with the process's own rights.
//!
//! These are the keeper of its memory on the source, and its threads on the destination. A hard limit cannot be raised for
//! that without CAP_SYS_RESOURCE, which the daemon need not have.

use crate::image::Traits;
use crate::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::{self, ProcDir};

const RLIMIT_NPROC: usize = 6;
/// CAP_SYS_ADMIN and CAP_SYS_RESOURCE.
const EXEMPT: u64 = 1 << 21 | 1 << 24;

/// Reports a limit that does not allow so many more tasks on this machine. `purpose` says what they are for.
pub(crate) fn no_room(pid: Pid, traits: &Traits, more: usize, purpose: &str) -> Option<Obstacle> {
    let (user, (limit, _)) = (traits.uids[0], *traits.limits.get(RLIMIT_NPROC)?);
    let fits = |tasks: u64| tasks.saturating_add(more as u64) <= limit;
    // Counting the user's tasks takes long, and most limits are above the number of all tasks.
    if user == 0 || traits.capabilities[2] & EXEMPT != 0 || all_tasks().is_some_and(fits) || fits(tasks_of(user)) {
        return None;
    }
    Some(obstacle(
        pid,
        "permission",
        format_args!("process {pid}"),
        format!("its limit of {limit} processes (RLIMIT_NPROC) leaves user {user} no room for {purpose}"),
        "raise the limit (prlimit --nproc), or keep the process on this node",
    ))
}

/// The number of threads on this machine. See proc_loadavg(5).
fn all_tasks() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/loadavg").ok()?;
    text.split_once('/')?.1.split(' ').next()?.parse().ok()
}

/// The number of threads on this machine with this real user.
fn tasks_of(user: u32) -> u64 {
    let hosts = procfs::pids().into_iter().flatten();
    let all = hosts.filter_map(|host| ProcDir::process(host).status().ok());
    all.filter(|status| status.uids[0] == user)
        .map(|status| u64::from(status.threads))
        .sum()
}
