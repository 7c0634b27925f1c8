//! A pidfd of a process that has ended and was waited for. It shows only how that process has ended, so the pidfd of any
//! process with the same end can take its place.

use crate::descriptors::kind::{Captured, Found, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use dunlin_sys::pidfd;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::special::value;
use rustix::fs::{OFlags, fcntl_setfl};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

/// Such a pidfd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReapedProcess {
    /// The wait status that PIDFD_GET_INFO shows. Linux before 6.15 shows none.
    status: Option<i32>,
}

impl Kind for ReapedProcess {
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        let has_no_pid = || value(&look.glimpse.steady, "Pid:").is_some_and(|pid| pid.trim() == "-1");
        Ok(look.target() == b"anon_inode:[pidfd]" && has_no_pid())
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        let status = pidfd::exit_status(look.handle()?)?;
        if status.is_some_and(|status| ExitStatus::from_raw(status).core_dumped()) {
            return look.refuse(
                "the process that it is of has dumped core",
                "close it when the process has been waited for",
            );
        }
        Ok(Ok(Captured::State(ReapedProcess { status })))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let open = || {
            // The kernel answers differently for a process outside the caller's PID namespace.
            let namespace = File::open(ProcDir::process(making.tracee.host).path("ns/pid"))?;
            let pidfd = pidfd::of_reaped(namespace.as_fd(), self.status.unwrap_or(0))?;
            fcntl_setfl(&pidfd, making.flags & OFlags::NONBLOCK)?;
            Ok(pidfd)
        };
        making.during("making a pidfd", open()).map(Ok)
    }
}
