//! The two ways to the files of a volume: its plain directory on the owner, and its view on each other node.
//!
//! A mount namespace has the one on top of the other. A plain mount stays below the view when the volume leaves, so that the
//! processes of an aborted move keep their mount, and those of an arriving one can open their files before the commit.

use super::FileRoots;
use super::volumes::{VolumeMount, top_at};
use dunlin_files::mount::{slide_beneath, take_off};
use dunlin_process::files::proc_fd;
use dunlin_process::files::sandbox::{mount_of, mounts_of};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::mounts::MountInfo;
use dunlin_tasks::processes::census;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What a mount shows of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    Plain { is_whole: bool },
    View,
}

impl VolumeMount {
    pub fn way_of(&self, mount: &MountInfo) -> Option<Way> {
        if mount.device == self.mounted.device {
            return Some(Way::View);
        }
        let (device, top) = &self.below;
        let part = mount.top.strip_prefix(top).ok().filter(|_| mount.device == *device)?;
        Some(Way::Plain {
            is_whole: part.as_os_str().is_empty(),
        })
    }
}

fn name_of(namespace: BorrowedFd<'_>) -> io::Result<PathBuf> {
    std::fs::read_link(proc_fd(&namespace))
}

impl FileRoots {
    /// The plain directory of a volume in a namespace that is no sandbox. The view must be on top there, and stays so.
    pub(crate) fn plain_beneath(self: &Arc<Self>, id: VolumeId, namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
        let volume = self.volume(id)?;
        let mut known = lock(&volume.plain_mounts);
        self.find_plain(id, &volume, namespace, &mut known)
    }

    fn find_plain(
        self: &Arc<Self>,
        id: VolumeId,
        volume: &VolumeMount,
        namespace: BorrowedFd<'_>,
        known: &mut BTreeMap<PathBuf, OwnedFd>,
    ) -> io::Result<OwnedFd> {
        let all = mounts_of(namespace)?;
        let top_id = mount_of(&all, &volume.path);
        let top = all.iter().find(|mount| Some(mount.id) == top_id);
        let top = top.filter(|top| volume.way_of(top) == Some(Way::View));
        let top = top.ok_or_else(|| io::Error::other("its view is not mounted"))?;
        let is_beneath =
            |plain: &&OwnedFd| dunlin_process::files::mount_of(plain).is_ok_and(|mount| mount == top.parent);
        if let Some(plain) = known.get(&name_of(namespace)?).filter(is_beneath) {
            return plain.try_clone();
        }
        // Nothing leads to a covered mount. The lowest view stays, because the others are made from it.
        volume
            .mounted
            .cover_again(&top_at(&volume.path, namespace)?, namespace)?;
        let plain = volume.mounted.copy_of(&self.directory_of(id)?)?;
        slide_beneath(&plain, &top_at(&volume.path, namespace)?, namespace)?;
        known.insert(name_of(namespace)?, plain.try_clone()?);
        Ok(plain)
    }

    /// Gives the programs outside sandboxes the plain directory of a volume.
    pub(crate) fn uncover(self: &Arc<Self>, id: VolumeId) -> io::Result<()> {
        let volume = self.volume(id)?;
        let mut known = lock(&volume.plain_mounts);
        for namespace in self.namespaces_with(id)? {
            let top = top_at(&volume.path, namespace.as_fd())?;
            if dunlin_process::files::identify(proc_fd(&top)).is_none_or(|(device, _)| device != volume.mounted.device)
            {
                continue;
            }
            let all = mounts_of(namespace.as_fd())?;
            if !all
                .iter()
                .any(|mount| mount.point == volume.path && covers_plain(&volume, mount, &all))
            {
                self.find_plain(id, &volume, namespace.as_fd(), &mut known)?;
            }
            take_off(&top_at(&volume.path, namespace.as_fd())?, namespace.as_fd())?;
        }
        volume.is_plain.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Puts the view on top in all namespaces of programs, but for the sandboxes of the `leaving` processes.
    pub(crate) fn cover(&self, id: VolumeId, leaving: &[i32]) -> io::Result<()> {
        let volume = self.volume(id)?;
        let _turn = lock(&volume.plain_mounts);
        volume.is_plain.store(false, Ordering::Relaxed);
        // A sandbox may get those mounts by propagation, so it comes second.
        for namespace in self.namespaces_with(id)?.into_iter().chain(self.sandboxes(leaving)?) {
            let all = mounts_of(namespace.as_fd())?;
            // No mount changes the root directory of a process.
            let of_volume = all.iter().filter(|mount| volume.way_of(mount).is_some());
            let visible = of_volume
                .filter(|mount| mount.point.parent().is_some() && mount_of(&all, &mount.point) == Some(mount.id));
            for mount in visible {
                match volume.way_of(mount) {
                    Some(Way::Plain { is_whole: true }) => {
                        volume
                            .mounted
                            .cover_again(&top_at(&mount.point, namespace.as_fd())?, namespace.as_fd())?;
                    }
                    // The lookup of that part would wait for the server.
                    Some(Way::Plain { is_whole: false }) => {
                        return Err(io::Error::other(format!(
                            "a program has a part of it mounted on {}",
                            mount.point.display()
                        )));
                    }
                    Some(Way::View) | None => {}
                }
            }
        }
        Ok(())
    }

    /// Undoes that.
    pub(crate) fn uncover_all(self: &Arc<Self>, id: VolumeId) -> io::Result<()> {
        self.uncover(id)?;
        let volume = self.volume(id)?;
        for namespace in self.sandboxes(&[])? {
            let all = mounts_of(namespace.as_fd())?;
            for mount in all.iter().filter(|mount| covers_plain(&volume, mount, &all)) {
                take_off(&top_at(&mount.point, namespace.as_fd())?, namespace.as_fd())?;
            }
        }
        Ok(())
    }

    /// The mount namespaces of the nest, and of the file views that have a volume.
    fn namespaces_with(&self, id: VolumeId) -> io::Result<Vec<OwnedFd>> {
        let views = self
            .listed_views()
            .into_iter()
            .filter(|view| lock(&view.volumes).contains(&id));
        let of_views = views.map(|view| view.mounted.namespace.try_clone());
        [self.mounts.as_fd().try_clone_to_owned()]
            .into_iter()
            .chain(of_views)
            .collect()
    }

    /// The other mount namespaces of programs, without those of some processes.
    fn sandboxes(&self, without: &[i32]) -> io::Result<Vec<OwnedFd>> {
        let link = |host: i32| ProcDir::process(host).link("ns/mnt").ok();
        let mut all = BTreeMap::from_iter(
            census::all(&self.nest)
                .into_iter()
                .filter_map(|(host, _)| Some((link(host)?, host))),
        );
        for name in without.iter().filter_map(|host| link(*host)) {
            all.remove(&name);
        }
        for namespace in self.outer_namespaces()? {
            all.remove(&name_of(namespace.as_fd())?);
        }
        let opened = all
            .into_values()
            .filter_map(|host| File::open(ProcDir::process(host).path("ns/mnt")).ok());
        Ok(opened.map(OwnedFd::from).collect())
    }
}

/// Whether a mount is a visible view on top of a plain mount that an earlier [`FileRoots::cover`] has covered.
fn covers_plain(volume: &VolumeMount, mount: &MountInfo, all: &[MountInfo]) -> bool {
    let by_id = |id: u64| all.iter().find(|other| other.id == id && other.point == mount.point);
    let is_plain = |below| matches!(volume.way_of(below), Some(Way::Plain { .. }));
    volume.way_of(mount) == Some(Way::View)
        && by_id(mount.parent).is_some_and(is_plain)
        && mount_of(all, &mount.point) == Some(mount.id)
        && dunlin_process::files::mount_of(&volume.mounted.root).is_ok_and(|lowest| lowest != mount.id)
}
