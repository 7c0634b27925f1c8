//! Starts a service as a process that outlives the daemon.

use crate::control::LOG_NAME;
use crate::wire::MAX_DATA;
use dunlin_sys::namespace::{Fork, fork};
use dunlin_sys::{allocator, fdpass, open_files};
use rustix::fs::{FlockOperation, flock};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use rustix::process::{Resource, Rlimit};
use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};

/// Runs `exe` in a role that calls [`detach`].
pub fn start(
    exe: &Path,
    role: &str,
    state_dir: &Path,
    cgroup: Option<&Path>,
    fds: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let (ours, theirs) = net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    fdpass::send(&ours, &[], fds, None, true)?;
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(state_dir.join(LOG_NAME))?;
    // The service and all its children have this lock until they end. See `have_ended`.
    flock(&log, FlockOperation::LockShared)?;
    let status = dunlin_sys::stall::apart([theirs.as_fd(), log.as_fd()], |[theirs, log]| {
        let mut command = Command::new(exe);
        command.arg(role).args(cgroup).current_dir("/");
        command.stdin(theirs).stdout(Stdio::null()).stderr(log);
        dunlin_sys::spawn::with_stdio_alone(&mut command).status()
    })?;
    match status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "`dunlin {role}` has not started; see {LOG_NAME}"
        ))),
    }
}

/// Whether no process of a node's services is left.
pub fn have_ended(state_dir: &Path) -> bool {
    let log = std::fs::File::open(state_dir.join(LOG_NAME));
    !log.is_ok_and(|log| flock(log, FlockOperation::NonBlockingLockExclusive) == Err(rustix::io::Errno::WOULDBLOCK))
}

/// Forks. The child gets the descriptors of [`start`], and the parent must end.
pub fn detach<const N: usize>(name: &CStr, cgroup: Option<&Path>) -> io::Result<Option<[OwnedFd; N]>> {
    let fds = fdpass::receive(io::stdin(), true)?.fds;
    let fds = <[OwnedFd; N]>::try_from(fds).map_err(|_| io::ErrorKind::InvalidInput)?;
    if let Some(cgroup) = cgroup {
        std::fs::write(cgroup.join("cgroup.procs"), "0")?;
    }
    if fork()? != Fork::Child {
        return Ok(None);
    }
    rustix::process::setsid()?;
    rustix::thread::set_name(name)?;
    // Both may be forbidden in a container.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-900");
    let _ = rustix::process::setrlimit(
        Resource::Fsize,
        Rlimit {
            current: None,
            maximum: None,
        },
    );
    open_files::raise_limit();
    open_files::grow_table();
    allocator::limit_arenas(4);
    allocator::reuse_blocks(4 * MAX_DATA as i32, 8 * MAX_DATA as i32);
    Ok(Some(fds))
}
