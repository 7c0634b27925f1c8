//! Finds restrictions of a process that a move cannot carry. Such a process does not move, because it must never have
//! more rights after a move than before.
//!
//! This module handles namespaces and the refusal of writable code. Its parts handle seccomp filters, Landlock, keys,
//! credentials, the limit of tasks, and what processes share. [`labels`](crate::labels) has the other security modules.

pub(crate) mod filters;
pub(crate) mod keys;
pub mod landlock;
pub(crate) mod rights;
pub(crate) mod sharing;
pub mod tasks;

use crate::obstacle::obstacle;
use crate::settings;
use crate::space::{Mapping, Space};
use crate::traits::Traits;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use std::ffi::OsString;
use std::fmt::Display;
use std::io;
use std::path::PathBuf;

/// The entries of `/proc/PID/ns` and their names for users. Time namespaces are not here, because a move can carry
/// them.
const NAMESPACES: [(&str, &str); 8] = [
    ("user", "user"),
    ("mnt", "mount"),
    ("net", "network"),
    ("pid", "PID"),
    ("pid_for_children", "PID (for its children)"),
    ("ipc", "IPC"),
    ("uts", "UTS"),
    ("cgroup", "cgroup"),
];
/// The place of the mount namespace in [`NAMESPACES`].
pub(crate) const MOUNTS: usize = 1;
const SANDBOX_HINT: &str =
    "sandboxes and containers cannot be moved yet; run the program without unshare(2), or keep it on this node";

/// The namespaces of a task, in the order of [`NAMESPACES`].
pub(crate) fn namespaces(dir: &ProcDir) -> io::Result<Vec<OsString>> {
    let link = |(entry, _): &(&str, &str)| dir.link(&format!("ns/{entry}")).map(PathBuf::into_os_string);
    NAMESPACES.iter().map(link).collect()
}

/// Reports the namespaces of a task that differ from the nest's. `what` describes the task for the user.
pub(crate) fn own_namespaces(
    pid: Pid,
    what: impl Display,
    dir: &ProcDir,
    nest: &[OsString],
) -> io::Result<Option<Obstacle>> {
    let its = namespaces(dir)?;
    let pairs = NAMESPACES.iter().zip(its.iter().zip(nest));
    let mut own: Vec<&str> = pairs
        .filter(|(_, (its, nest))| its != nest)
        .map(|((_, name), _)| *name)
        .collect();
    if dir.link("ns/time")? != dir.link("ns/time_for_children")? {
        own.push("time (for its children)");
    }
    Ok((!own.is_empty()).then(|| {
        let why = format!("it is in namespaces of its own: {}", own.join(", "));
        obstacle(pid, "permission", what, why, SANDBOX_HINT)
    }))
}

/// Why a process cannot make the keeper of its memory, if so. `keepers` is the number that its move would make, and
/// `seccomp` are its own filters.
pub fn no_keeper(traits: &Traits, seccomp: &[Vec<u8>], keepers: usize) -> Option<&'static str> {
    if !filters::allow_keeper(seccomp) {
        return Some("its seccomp filter forbids clone(2)");
    }
    (!tasks::has_room(traits, keepers)).then_some("it is at its limit of processes (RLIMIT_NPROC)")
}

/// Reports a setting of the process that cannot be restored on another node.
pub(crate) fn stays(pid: Pid, settings: &[i64]) -> Option<Obstacle> {
    let what = settings::PROCESS.stays(settings)?;
    let process = format_args!("process {pid}");
    let why = format!("{what} cannot be made again elsewhere");
    Some(obstacle(pid, "memory", process, why, "keep the process on this node"))
}

/// Whether a mapping is both writable and executable, and the process has forbidden itself that since (PR_SET_MDWE).
pub(crate) fn has_forbidden_code(space: &Space, settings: &[i64]) -> bool {
    const WRITE_AND_EXECUTE: u32 = 2 | 4;
    let is_both = |m: &Mapping| m.protection & WRITE_AND_EXECUTE == WRITE_AND_EXECUTE;
    settings::PROCESS.refuses_writable_code(settings) && space.mappings.iter().any(is_both)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_shares_its_own_namespaces() {
        let own = ProcDir::own();
        let mut nest = namespaces(&own).unwrap();
        assert_eq!(own_namespaces(Pid(2), "process 2", &own, &nest).unwrap(), None);
        nest[2] = "net:[1]".into();
        let found = own_namespaces(Pid(2), "process 2", &own, &nest).unwrap();
        assert!(found.is_some_and(|o| o.why.ends_with("of its own: network")));
    }
}
