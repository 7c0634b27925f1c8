//! Descriptors of processes, see pidfd_open(2).
//!
//! The restored descriptor refers to the task with the same PID on the new node. That is a process of the same move, or
//! the surrogate of a process elsewhere, which ends when the process does. A child without a plan gets its task only in the
//! freeze. Until then, a descriptor of the blank itself holds the place.

use crate::descriptors::kind::{Captured, Found, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::hint::Hint;
use crate::obstacle::obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::special::value;
use dunlin_sys::procfs::{ParseError, ProcDir};
use rustix::fs::OFlags;
use rustix::process::{PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;

/// The process that a descriptor refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Its PID.
    pub pid: Pid,
    /// Whether its parent moves.
    is_child: bool,
}

impl Kind for Process {
    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        Ok(look.target() == b"anon_inode:[pidfd]")
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        /// The flag of a descriptor that refers to a thread (PIDFD_THREAD).
        const O_EXCL: u32 = 0o200;
        let Some(pid) = pid_in(&look.glimpse.steady).filter(|pid| pid.0 > 0) else {
            return look.refuse(
                "the process that it is of is outside the nest",
                "close it before the move",
            );
        };
        if look.glimpse.info.flags & O_EXCL != 0 {
            return look.refuse(
                "a descriptor of a thread cannot be moved yet",
                "close it before the move",
            );
        }
        let host = value(&look.glimpse.steady, "Pid:").and_then(|number| number.trim().parse().ok());
        let parent = host.and_then(|host| Some(ProcDir::process(host).stat().ok()?.ppid));
        let is_child = parent.is_some_and(|parent| look.around.moving.contains(&parent));
        Ok(Ok(Captured::State(Process { pid, is_child })))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let tracee = making.tracee;
        let mut host = match self.pid == tracee.pid {
            true => Some(tracee.host),
            false => (making.kit.host_of)(self.pid),
        };
        if host.is_none()
            && self.is_child
            && let Some(placeholders) = &mut making.kit.common.placeholders
        {
            placeholders.push(making.key);
            host = Some(tracee.host);
        }
        let mut how = PidfdFlags::empty();
        how.set(PidfdFlags::NONBLOCK, making.flags.contains(OFlags::NONBLOCK));
        let opened = host
            .and_then(rustix::process::Pid::from_raw)
            .and_then(|host| pidfd_open(host, how).ok());
        Ok(opened.ok_or_else(|| {
            Box::new(obstacle(
                tracee.pid,
                "descriptor",
                format_args!("a descriptor of process {}", self.pid),
                "the destination has no entry of that process",
                Hint::TreeOr("move the tree (--tree)", "close the descriptor"),
            ))
        }))
    }

    fn is_shown_by(&self, info: &str) -> Result<bool, ParseError> {
        Ok(pid_in(info) == Some(self.pid))
    }
}

/// The PID in the nest, from fdinfo.
fn pid_in(info: &str) -> Option<Pid> {
    let number = value(info, "NSpid:")?.split_whitespace().take(2).last()?;
    number.trim().parse().ok().map(Pid)
}
