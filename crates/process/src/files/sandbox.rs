//! A mount namespace that the processes of a move have in place of a file root. See docs/design/containers.md.
//!
//! The destination makes it anew from a [`MountTable`]. So each mount must be of a volume, of a file system that the kernel
//! fills, or of a small tmpfs.

mod build;
mod read;
mod table;
mod tmpfs;

pub use table::{MountTable, NestMounts};

use crate::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::namespace::in_mounts;
use read::Reading;
use rustix::fs::{self, Mode, OFlags};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// Such a namespace on this node.
#[derive(Debug)]
pub struct Sandbox {
    /// The namespace.
    pub namespace: OwnedFd,
    /// Its root directory.
    pub root: OwnedFd,
    /// Only the source of a move has it.
    reading: Option<io::Result<Reading>>,
}

impl Sandbox {
    /// Looks at a namespace that root has made. `others` has the PIDs on the machine of processes with other namespaces.
    pub fn open(namespace: OwnedFd, nest: &NestMounts<'_>, others: &[i32]) -> io::Result<Sandbox> {
        let proc = fs::open("/proc", table::AS_PATH, Mode::empty())?;
        let (root, reading) = in_mounts(namespace.as_fd(), || {
            let root = fs::open("/", table::AS_PATH, Mode::empty())?;
            let list = fs::openat(&proc, "thread-self/mountinfo", OFlags::CLOEXEC, Mode::empty())?;
            let reading = Reading::of(list.into(), &root, nest);
            Ok((root, reading))
        })?;
        Ok(Sandbox {
            namespace,
            root,
            reading: Some(reading.and_then(|it| it.unless_shared(others))),
        })
    }

    /// Makes a namespace. `contexts` is the result of [`crate::restore::open_file_systems`]. Without that, the namespace
    /// serves only to look for obstacles.
    pub fn build(table: &MountTable, nest: &NestMounts<'_>, contexts: Vec<Option<OwnedFd>>) -> io::Result<Sandbox> {
        let (namespace, root) = build::namespace(table, nest, contexts)?;
        Ok(Sandbox {
            namespace,
            root,
            reading: None,
        })
    }

    /// Its mounts, if they can move.
    pub fn table(&self) -> Option<Arc<MountTable>> {
        Some(self.reading.as_ref()?.as_ref().ok()?.table.clone())
    }

    pub(crate) fn obstacle(&self, pid: Pid) -> Option<Obstacle> {
        let why = format!(
            "it has a mount namespace of its own: {}",
            self.reading.as_ref()?.as_ref().err()?
        );
        let hint = "keep all its files in volumes, as `dunlin run --image` does";
        Some(obstacle(pid, "permission", format_args!("process {pid}"), why, hint))
    }

    pub(crate) fn has_changed(&self) -> bool {
        matches!(&self.reading, Some(Ok(reading)) if !reading.is_current().unwrap_or(false))
    }
}
