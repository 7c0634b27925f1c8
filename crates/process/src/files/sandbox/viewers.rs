//! A file system of the kernel shows the namespace of the task that has mounted it. The destination knows only two such tasks.

use super::paths::{at, place_of, visible};
use crate::namespaces::CarriedKind;
use dunlin_sys::namespace::{detached_mount, in_namespace};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::mounts::MountInfo;
use rustix::fs::{AtFlags, stat, statat};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// Those tasks, by their PIDs on the machine.
#[derive(Debug, Clone, Copy)]
pub struct Viewers {
    /// For proc: the inner PID 1 of the move, or else the first member.
    pub of_pids: i32,
    /// For sysfs and mqueue: the first member of the sandbox.
    pub first: i32,
}

impl Viewers {
    /// Fails if a mount would show another namespace on the destination.
    pub(super) fn check(self, root: &OwnedFd, mount: &MountInfo) -> io::Result<()> {
        let is_of = |kind: CarriedKind| {
            let namespace = File::open(kind.path(&ProcDir::process(self.first)))?;
            in_namespace(namespace.as_fd(), kind.flag(), || {
                Ok(place_of(detached_mount(&mount.kind)?)?.1.0 == mount.device)
            })
        };
        let is_right = match &*mount.kind {
            "sysfs" => is_of(CarriedKind::Network)?,
            "mqueue" => is_of(CarriedKind::Ipc)?,
            "proc" if mount.top.parent().is_none() => {
                let own = stat(ProcDir::process(self.of_pids).path("ns/pid"))?.st_ino;
                visible(root, mount)?
                    .is_none_or(|top| statat(top, "1/ns/pid", AtFlags::empty()).is_ok_and(|it| it.st_ino == own))
            }
            _ => true,
        };
        is_right.then_some(()).ok_or_else(|| {
            at(&mount.point)(io::Error::other(
                "it shows another namespace than that of the first process",
            ))
        })
    }
}
