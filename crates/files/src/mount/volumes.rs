//! Mounts the view of a volume over its directory, in the nest and in the views of other nodes.

use super::{Mounted, attach, identify, look_up, new_view};
use crate::control::{FileSet, Order, VolumeOrder};
use crate::link::Link;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::namespace::in_mounts;
use rustix::fs::{self, Mode, OFlags, StatVfsMountFlags};
use rustix::mount::{self, MountAttrFlags, OpenTreeFlags, UnmountFlags};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

impl Mounted {
    /// A view of a volume that the service has opened. It is in no directory before [`Mounted::cover`].
    pub fn of_volume(link: &Link, id: VolumeId, directory: &OwnedFd, nest: BorrowedFd<'_>) -> io::Result<Mounted> {
        let (set, below, mut flags) = (
            FileSet::Volume(id),
            fs::fstatvfs(directory)?.f_flag,
            MountAttrFlags::empty(),
        );
        flags.set(
            MountAttrFlags::MOUNT_ATTR_NOSUID,
            below.contains(StatVfsMountFlags::NOSUID),
        );
        flags.set(
            MountAttrFlags::MOUNT_ATTR_NOEXEC,
            below.contains(StatVfsMountFlags::NOEXEC),
        );
        let mounted = Mounted::of(
            set,
            nest.try_clone_to_owned()?,
            new_view(link, |_| Order::Serve(set), "volume", flags)?,
        )?;
        link.tell(&Order::Volume(id, VolumeOrder::Cover(mounted.device)), None)?;
        Ok(mounted)
    }

    /// Mounts a new view of a volume over its directory.
    pub fn cover(&self, directory: &OwnedFd) -> io::Result<()> {
        attach(&self.root, directory, self.namespace.as_fd())
    }

    /// The top of this volume, if a path below `root` leads to it.
    pub fn found_at(&self, root: BorrowedFd<'_>, path: &Path) -> Option<OwnedFd> {
        look_up(root, path)
            .ok()
            .filter(|it| identify(it).is_ok_and(|(device, ..)| device == self.device))
    }

    /// This volume for the processes that have this namespace and this root directory.
    pub fn seen_from(&self, namespace: BorrowedFd<'_>, root: BorrowedFd<'_>) -> io::Result<Mounted> {
        Ok(Mounted {
            namespace: namespace.try_clone_to_owned()?,
            root: root.try_clone_to_owned()?,
            others: self.others.clone(),
            ..*self
        })
    }

    /// Mounts this volume in the view of a node, unless it is there.
    pub fn show_in(&self, link: &Link, view: &Mounted, path: &Path) -> io::Result<()> {
        if self.found_at(view.root.as_fd(), path).is_some() {
            return Ok(());
        }
        let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        view.graft(
            link,
            &in_mounts(self.namespace.as_fd(), || Ok(mount::open_tree(&self.root, "", how)?))?,
            path,
        )
    }

    /// Undoes [`Mounted::show_in`].
    pub fn hide_in(&self, link: &Link, view: &Mounted, path: &Path) -> io::Result<()> {
        let Some(top) = self.found_at(view.root.as_fd(), path) else {
            return Ok(());
        };
        detach(&top, view.namespace.as_fd(), UnmountFlags::empty())?;
        link.tell(&Order::Unpin(view.set, path.as_os_str().as_bytes().to_vec()), None)
    }
}

/// Unmounts a volume whose top this is. What processes still have of it fails, in all namespaces.
pub fn unmount(top: &OwnedFd, nest: BorrowedFd<'_>) -> io::Result<()> {
    detach(top, nest, UnmountFlags::FORCE)
}

fn detach(top: &OwnedFd, namespace: BorrowedFd<'_>, how: UnmountFlags) -> io::Result<()> {
    // The nest's /proc does not show the daemon.
    let own = fs::open("/proc/self/fd", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    in_mounts(namespace, || {
        rustix::process::fchdir(&own)?;
        Ok(mount::unmount(top.as_raw_fd().to_string(), how | UnmountFlags::DETACH)?)
    })
}
