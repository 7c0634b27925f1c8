//! Translates between the PIDs of the machine and those of the nest, which all nodes share.

use dunlin_sys::description_locks::marks::Mark;
use dunlin_sys::namespace::outer_pid;
use dunlin_sys::procfs::{self, ProcDir};
use rustix::fs::{self, AtFlags, Mode, OFlags};
use rustix::io::{Errno, Result};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::OnceLock;

/// The nest's /proc. A service has one nest for its whole life.
static PROC: OnceLock<OwnedFd> = OnceLock::new();

pub fn use_nest(root: &OwnedFd) -> Result<()> {
    let proc = fs::openat(root, "proc", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    PROC.get_or_init(|| proc);
    Ok(())
}

/// `None` for a process outside the nest.
pub fn in_nest(host: i32) -> Option<i32> {
    let pid = *ProcDir::process(host).status().ok()?.ns_pids.get(1)?;
    (namespace_on_machine(host)? == namespace_in_nest(pid)?).then_some(pid)
}

/// `None` if this node has neither the process nor its surrogate.
pub fn on_machine(pid: i32) -> Option<i32> {
    let nests = fs::openat(PROC.get()?, "1/ns/pid", OFlags::CLOEXEC, Mode::empty()).ok()?;
    match outer_pid(nests.as_fd(), pid) {
        Ok(host) => Some(host),
        Err(error) if error.0 == Errno::SRCH.raw_os_error() => None,
        // An older kernel cannot translate.
        Err(_) => {
            let own = Some(namespace_in_nest(pid)?);
            procfs::pids()
                .ok()?
                .find(|host| namespace_on_machine(*host) == own && in_nest(*host) == Some(pid))
        }
    }
}

/// Has the daemon translate the PIDs of F_GETLK, for as long as the result lasts.
pub fn mark(mark: Mark) -> Option<OwnedFd> {
    mark.set(PROC.get()?.as_fd()).ok()
}

fn namespace_on_machine(host: i32) -> Option<u64> {
    Some(fs::stat(ProcDir::process(host).path("ns/pid")).ok()?.st_ino)
}

fn namespace_in_nest(pid: i32) -> Option<u64> {
    Some(
        fs::statat(PROC.get()?, format!("{pid}/ns/pid"), AtFlags::empty())
            .ok()?
            .st_ino,
    )
}
