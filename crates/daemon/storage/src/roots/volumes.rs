//! Mounts volumes in the nest, and in the view of each node that has them in its own nest.

use super::{FileRoots, View};
use dunlin_files::control::{FileSet, Fulfilled, Order, VolumeOrder, VolumeSetup};
use dunlin_files::mount::{Mounted, unmount};
use dunlin_nest::Record;
use dunlin_peers::failure::log;
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_process::files::{identify, proc_fd};
use dunlin_proto::members::NodeKey;
use dunlin_proto::volumes::{Volume, VolumeId};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{AtFlags, StatxFlags, statx};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Asks a node which volumes its nest has.
#[derive(Debug, Serialize, Deserialize)]
struct GetMountedVolumes;

request!(GetMountedVolumes, "mounted-volumes", Vec<VolumeId>);

/// Init keeps the top directory of a volume's mount with this record, and before it that of a layer.
#[derive(Debug, Serialize, Deserialize)]
struct VolumeRecord {
    id: VolumeId,
    path: String,
    /// The key of the service that answers for it.
    service: NodeKey,
}

impl Record for VolumeRecord {
    const KIND: &'static str = dunlin_nest::store::VOLUME_KIND;
    const VERSION: u16 = 1;
}

/// A volume in the nest.
#[derive(Debug)]
pub(super) struct VolumeMount {
    pub mounted: Mounted,
    pub path: PathBuf,
    pub service: NodeKey,
    /// The overlay below the view, if the volume is a container's layer.
    pub layer: Option<Below>,
}

/// The top directory of a layer, and its device number. That is the layer's alone.
#[derive(Debug)]
pub(super) struct Below {
    pub top: OwnedFd,
    pub device: u64,
}

impl Below {
    fn of(top: OwnedFd) -> io::Result<Below> {
        let device = rustix::fs::fstat(&top)?.st_dev;
        Ok(Below { top, device })
    }
}

impl FileRoots {
    pub(super) fn restore_volumes(&self) -> io::Result<()> {
        for mut entry in self.nest.shelf::<VolumeRecord>().all()? {
            let (VolumeRecord { id, path, service }, Some(top)) = (entry.record, entry.fds.pop()) else {
                continue;
            };
            let mounted = Mounted::of(FileSet::Volume(id), self.mounts.try_clone()?.into(), top.try_clone()?);
            // The last daemon may have died before it has covered the directory.
            match mounted
                .ok()
                .filter(|it| it.found_at(self.nest.root(), Path::new(&path)).is_some())
            {
                Some(mounted) => drop(lock(&self.volumes).insert(
                    id,
                    Arc::new(VolumeMount {
                        mounted,
                        path: path.into(),
                        service,
                        layer: entry.fds.pop().map(Below::of).transpose()?,
                    }),
                )),
                None => {
                    let _ = unmount(&top, self.mounts.as_fd());
                    self.nest.shelf::<VolumeRecord>().forget(id.0)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn serve_volumes(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |roots, _, GetMountedVolumes| {
            Ok(roots.mounted_volumes().into_iter().map(|it| it.0).collect())
        });
    }

    /// The volumes in the nest, each with the device number of its files.
    pub fn mounted_volumes(&self) -> Vec<(VolumeId, u64)> {
        lock(&self.volumes)
            .iter()
            .map(|(id, it)| (*id, it.mounted.device))
            .collect()
    }

    /// The device number of a volume's own files, if it is a layer.
    pub(crate) fn layer_of(&self, id: VolumeId) -> Option<u64> {
        Some(lock(&self.volumes).get(&id)?.layer.as_ref()?.device)
    }

    /// The volume whose layer has this device number.
    pub(super) fn volume_in_layer(&self, device: u64) -> Option<VolumeId> {
        let has_it = |it: &VolumeMount| it.layer.as_ref().is_some_and(|it| it.device == device);
        lock(&self.volumes).iter().find(|it| has_it(it.1)).map(|it| *it.0)
    }

    /// Whether the root directory of the process with this PID on the machine is in a layer, and not in its view.
    pub fn has_native_root(&self, host: i32) -> bool {
        identify(ProcDir::process(host).path("root")).is_some_and(|(device, _)| self.volume_in_layer(device).is_some())
    }

    pub(super) fn volume(&self, id: VolumeId) -> io::Result<Arc<VolumeMount>> {
        let found = lock(&self.volumes).get(&id).cloned();
        found.ok_or_else(|| io::Error::other("its volume is not mounted on this node"))
    }

    /// Gives the service an order about a volume.
    pub fn tend(self: &Arc<Self>, id: VolumeId, order: VolumeOrder) -> io::Result<Fulfilled> {
        Ok(self.link()?.ask(&Order::Volume(id, order), None)?.0)
    }

    /// The directory that a mounted volume covers.
    pub fn directory_of(self: &Arc<Self>, id: VolumeId) -> io::Result<OwnedFd> {
        self.link()?.reclaim(&Order::Volume(id, VolumeOrder::Directory))
    }

    /// Mounts a volume in the nest, unless it is there. `open` finds its directory, and tells whether that is a layer.
    pub fn mount_volume(
        self: &Arc<Self>,
        path: &str,
        volume: &Volume,
        open: impl FnOnce() -> io::Result<(OwnedFd, bool)>,
    ) -> io::Result<()> {
        let (id, own, service) = (volume.id, self.peers.own(), self.service()?.key);
        match self.volume(id) {
            Ok(known) if known.service == service => return Ok(()),
            Ok(_) => self.unmount_volume(id)?,
            Err(_) => {}
        }
        let link = self.link()?;
        // The last daemon may have died before it has covered the directory.
        let (found, is_layer) = open()?;
        let directory = match link.ask(&Order::Volume(id, VolumeOrder::Directory), None)?.1 {
            Some(directory) => directory,
            None => {
                let order = VolumeOrder::Open(VolumeSetup {
                    own,
                    user: volume.uid,
                    is_new: volume.epoch == 0 && volume.owner == own,
                    is_layer,
                });
                link.tell(&Order::Volume(id, order), Some(found.as_fd()))?;
                found
            }
        };
        let layer = is_layer.then(|| Below::of(directory.try_clone()?)).transpose()?;
        let mounted = Mounted::of_volume(&link, id, &directory, self.mounts.as_fd())?;
        self.nest.shelf().keep(
            id.0,
            &VolumeRecord {
                id,
                path: path.into(),
                service,
            },
            &Vec::from_iter(layer.iter().map(|it| it.top.as_fd()).chain([mounted.root.as_fd()])),
        )?;
        super::mount_points::tell_outside(self);
        mounted.cover(&directory)?;
        lock(&self.volumes).insert(
            id,
            Arc::new(VolumeMount {
                mounted,
                path: path.into(),
                service,
                layer,
            }),
        );
        self.announce_volumes();
        Ok(())
    }

    /// Takes a volume out of the nest and of all views.
    pub fn unmount_volume(self: &Arc<Self>, id: VolumeId) -> io::Result<()> {
        let (volume, link, _mounting) = (self.volume(id)?, self.link()?, lock(&self.mounting));
        for view in self.listed_views() {
            log(
                "taking a volume out of a view",
                volume.mounted.hide_in(&link, &view.mounted, &volume.path),
            );
            lock(&view.volumes).remove(&id);
        }
        log(
            "unmounting a volume",
            unmount(&volume.mounted.root, self.mounts.as_fd()),
        );
        log(
            "tidying the directory of a volume",
            link.tell(&Order::Volume(id, VolumeOrder::Forget), None),
        );
        lock(&self.volumes).remove(&id);
        self.nest.shelf::<VolumeRecord>().forget(id.0)
    }

    /// Mounts in the views what they lack.
    pub fn show_volumes(self: &Arc<Self>) {
        for view in self.listed_views().iter().filter(|it| !self.peers.is_dead(it.node)) {
            self.show_volumes_in(view);
        }
    }

    /// Until that has succeeded, the directory of a volume gives EREMOTE there.
    pub(super) fn show_volumes_in(self: &Arc<Self>, view: &View) {
        let mut missing = self.mounted_volumes();
        missing.retain(|(id, _)| !lock(&view.volumes).contains(id));
        if missing.is_empty() {
            return;
        }
        let theirs = self
            .peers
            .ask_within(view.node, &GetMountedVolumes, LOOK_WITHIN)
            .unwrap_or_default();
        let _mounting = lock(&self.mounting);
        for (id, _) in missing.into_iter().filter(|it| theirs.contains(&it.0)) {
            match self
                .volume(id)
                .and_then(|it| it.mounted.show_in(&self.link()?, &view.mounted, &it.path))
            {
                Ok(()) => drop(lock(&view.volumes).insert(id)),
                Err(error) => tracing::debug!(%error, "a view lacks a volume"),
            }
        }
    }

    /// Fails unless processes with this mount namespace, or else the nest's, have a volume whose owner answers.
    pub fn check_volume(self: &Arc<Self>, id: VolumeId, namespace: Option<BorrowedFd<'_>>) -> io::Result<()> {
        if let Some(view) = self.view_named(|| std::fs::read_link(proc_fd(&namespace?)).ok()) {
            self.show_volumes_in(&view);
            if !lock(&view.volumes).contains(&id) {
                return Err(io::Error::other(format!(
                    "it is not among the files of {}",
                    self.peers.name(view.node)
                )));
            }
        }
        let asked = statx(
            &self.volume(id)?.mounted.root,
            "",
            AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC,
            StatxFlags::MODE,
        );
        asked
            .map(drop)
            .map_err(|_| io::Error::other("the node that has its files does not serve them"))
    }
}
