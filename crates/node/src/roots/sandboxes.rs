//! The roots of processes that have a mount namespace of their own.

use super::{FileRoots, Root};
use crate::processes::census;
use dunlin_files::control::{FileSet, Order};
use dunlin_process::files::sandbox::{MountTable, NestMounts, Sandbox};
use dunlin_proto::containers::CONTAINERS;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;

impl FileRoots {
    /// The root of the process with this PID on the machine, if root has given it mounts of its own.
    pub fn sandbox_of(self: &Arc<Self>, host: i32) -> Option<Root> {
        let (link, init) = (
            |host, name| ProcDir::process(host).link(name).ok(),
            self.nest.init_pid(),
        );
        let own = link(host, "ns/mnt")?;
        if own == link(init, "ns/mnt")?
            || self.view_named(|| Some(own.clone())).is_some()
            || link(host, "ns/user") != link(init, "ns/user")
        {
            return None;
        }
        let all = census::all(&self.nest).into_iter().map(|it| it.0).chain([init]);
        let mut others = BTreeMap::from_iter(all.filter_map(|host| Some((link(host, "ns/mnt")?, host))));
        others.remove(&own);
        let (namespace, others) = (
            File::open(ProcDir::process(host).path("ns/mnt")).ok()?,
            Vec::from_iter(others.into_values()),
        );
        self.with_sandbox(|nest| Sandbox::open(namespace.into(), nest, &others))
            .ok()
    }

    /// See [`Sandbox::build`].
    pub fn build_sandbox(self: &Arc<Self>, table: &MountTable, contexts: Vec<Option<OwnedFd>>) -> io::Result<Root> {
        self.pin_mount_points(table)?;
        self.with_sandbox(|nest| Sandbox::build(table, nest, contexts))
    }

    /// The kernel unmounts what is below a name whose lookup fails. A pin lasts as long as its volume, so only those of
    /// containers get any.
    pub fn pin_mount_points(self: &Arc<Self>, table: &MountTable) -> io::Result<()> {
        for (id, path) in table.points_in_volumes() {
            if self.volume(id)?.path.starts_with(CONTAINERS) {
                self.link()?
                    .tell(&Order::Pin(FileSet::Volume(id), path.into_os_string().into_vec()), None)?;
            }
        }
        Ok(())
    }

    fn with_sandbox(self: &Arc<Self>, get: impl FnOnce(&NestMounts<'_>) -> io::Result<Sandbox>) -> io::Result<Root> {
        let all = lock(&self.volumes).clone();
        let volumes = all
            .iter()
            .map(|(id, it)| (*id, it.mounted.device, it.mounted.root.as_fd()))
            .collect();
        let mut root = Root::new(self.clone(), None, None);
        root.sandbox = Some(Arc::new(get(&NestMounts {
            namespace: self.mounts.as_fd(),
            root: self.nest.root(),
            volumes,
        })?));
        // A description of another node would be opened outside the sandbox.
        root.may_lend = false;
        Ok(root)
    }
}
