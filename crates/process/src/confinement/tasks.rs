//! Finds out whether RLIMIT_NPROC leaves room for the tasks that a move makes with the process's own rights.
//!
//! These are the keeper of its memory on the source, and its threads and the surrogates of its children on the destination.
//! A hard limit cannot be raised for them without CAP_SYS_RESOURCE, which the daemon need not have.

use crate::obstacle::obstacle;
use crate::traits::Traits;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::procfs::{self, ProcDir, limits};

/// The limit on the tasks of a user.
pub const RLIMIT_NPROC: usize = 6;

/// Whether the kernel lets a task with this real user and these effective capabilities exceed the limit.
fn is_exempt(user: u32, capabilities: u64) -> bool {
    /// CAP_SYS_ADMIN and CAP_SYS_RESOURCE.
    const EXEMPT: u64 = 1 << 21 | 1 << 24;
    user == 0 || capabilities & EXEMPT != 0
}

/// The soft limit of a process, unless it is exempt.
fn limit_of(traits: &Traits) -> Option<u64> {
    let (limit, _) = traits.limits.get(RLIMIT_NPROC)?;
    (!is_exempt(traits.uids[0], traits.rights().capabilities)).then_some(*limit)
}

/// Whether a limit lets a user have so many more tasks on this machine.
fn fits(user: u32, limit: u64, more: u64) -> bool {
    let fits = |tasks: u64| tasks.saturating_add(more) <= limit;
    // Counting the user's tasks takes long, and most limits are above the number of all tasks.
    fits(0) && (all_tasks().is_some_and(fits) || fits(tasks_of(user)))
}

/// Whether a process may make so many more tasks on this machine.
pub(crate) fn has_room(traits: &Traits, more: usize) -> bool {
    limit_of(traits).is_none_or(|limit| fits(traits.uids[0], limit, more as u64))
}

/// Whether the limit could stop a restore from making the tasks of a process with so many threads.
pub fn is_tight(traits: &Traits, threads: usize) -> bool {
    /// For children and further threads, which only the freeze shows.
    const SPARE: u64 = 1024;
    limit_of(traits).is_some_and(|limit| limit < all_tasks().unwrap_or(0) + threads as u64 + SPARE)
}

/// The number of a process's threads that its limit must allow, beside the first.
pub fn limited_threads(status: &Status) -> u32 {
    match is_exempt(status.uids[0], status.capabilities[2]) {
        true => 0,
        false => status.threads.saturating_sub(1),
    }
}

/// The real user of a task, and its soft and hard limit.
fn of_task(host: i32) -> Option<(u32, (u64, u64))> {
    let dir = ProcDir::process(host);
    let limits = limits::parse(&dir.text("limits").ok()?).ok()?;
    Some((dir.status().ok()?.uids[0], *limits.get(RLIMIT_NPROC)?))
}

/// Whether the limit of a task lets it make a child.
pub fn may_fork(host: i32) -> bool {
    of_task(host).is_none_or(|(user, (soft, _))| user == 0 || fits(user, soft, 1))
}

/// Whether a restore could make so many threads in a task. It raises the soft limit to the hard one for that.
pub fn may_get_threads(host: i32, threads: u32) -> bool {
    threads == 0 || of_task(host).is_none_or(|(user, (_, hard))| fits(user, hard, threads.into()))
}

/// Reports a process that could not become a surrogate. If a task is over its limit when it changes its user, the kernel
/// marks it, and fails its execve(2) for as long as it is over the limit. `flags` are those of `/proc/PID/stat`.
pub fn cannot_execute(pid: Pid, traits: &Traits, flags: u64) -> Option<Obstacle> {
    const PF_NPROC_EXCEEDED: u64 = 0x1000;
    let (limit, _) = *traits.limits.get(RLIMIT_NPROC)?;
    (flags & PF_NPROC_EXCEEDED != 0 && !fits(traits.uids[0], limit, 1)).then(|| {
        obstacle(
            pid,
            "permission",
            format_args!("process {pid}"),
            "it was over its limit of processes (RLIMIT_NPROC) when it changed its user, so the kernel forbids it \
             execve(2), which what stays here of a moved process must call",
            "let the program lower the limit after it has changed its user, or keep the process on this node",
        )
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_counts_the_tasks_of_its_user_only() {
        const UNUSED: u32 = 0x7654_3210;
        assert!(!fits(UNUSED, 0, 1));
        assert!(fits(UNUSED, 2, 2) && !fits(UNUSED, 2, 3));
        assert!(fits(UNUSED, u64::MAX, 1));
    }
}
