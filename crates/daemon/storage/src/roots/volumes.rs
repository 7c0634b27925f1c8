//! Mounts volumes in the nest, and in the view of each node that has them in its own nest.

use super::{FileRoots, View};
use dunlin_files::control::{FileSet, Fulfilled, Order, VolumeOrder, VolumeSetup};
use dunlin_files::mount::{Mounted, stack, take_off, unmount};
use dunlin_nest::{Nest, Record};
use dunlin_peers::failure::log;
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_process::files::sandbox::{enter, mounts_of};
use dunlin_process::files::{identify, proc_fd, relative};
use dunlin_proto::containers::CONTAINERS;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::NodeKey;
use dunlin_proto::volumes::{CopyKind, Volume, VolumeId};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{ProcDir, mounts};
use rustix::fs::{self, AtFlags, Mode, OFlags, ResolveFlags, StatxFlags, statx};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// Asks a node which volumes its nest has.
#[derive(Debug, Serialize, Deserialize)]
struct GetMountedVolumes;

request!(GetMountedVolumes, "mounted-volumes", Vec<VolumeId>);

/// Init keeps the top directory of a volume's mount with this record.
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
pub(crate) struct VolumeMount {
    pub mounted: Mounted,
    pub path: PathBuf,
    service: NodeKey,
    /// The device of its own directory, as mountinfo has it, and the path of that directory on its file system.
    pub below: (u64, PathBuf),
    /// Whether that is the overlay of a container.
    pub is_layer: bool,
    /// Whether the nest has that directory on top of the view.
    pub is_plain: AtomicBool,
    /// The mounts of that directory that this daemon has made, by the names of their namespaces.
    pub(super) plain_mounts: Mutex<BTreeMap<PathBuf, OwnedFd>>,
    top: OnceLock<OwnedFd>,
    /// The devices that were mounted along its path when it was opened.
    disks: BTreeSet<u64>,
}

/// The devices at each mount point, but for the views.
struct Disks<'a>(HashMap<&'a Path, Vec<u64>>);

impl Disks<'_> {
    fn of(all: &[mounts::MountInfo]) -> Disks<'_> {
        let mut disks = HashMap::<_, Vec<_>>::new();
        for mount in all.iter().filter(|mount| mount.kind != "fuse.dunlin") {
            disks.entry(mount.point.as_path()).or_default().push(mount.device);
        }
        Disks(disks)
    }

    fn along(&self, path: &Path) -> BTreeSet<u64> {
        path.ancestors()
            .filter_map(|point| self.0.get(point))
            .flatten()
            .copied()
            .collect()
    }
}

impl VolumeMount {
    /// Fails unless the view is mounted in the nest.
    fn of(nest: &Nest, mounted: Mounted, path: PathBuf, service: NodeKey) -> io::Result<VolumeMount> {
        let all = Vec::from_iter(mounts::parse(&ProcDir::process(nest.init_pid()).bytes("mountinfo")?));
        let own = statx(
            &mounted.root,
            "",
            AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
            StatxFlags::MNT_ID,
        )?;
        let by_id = |id: u64| all.iter().find(|it| it.id == id);
        let mut stack = std::iter::successors(by_id(own.stx_mnt_id), |it| by_id(it.parent)).take(all.len());
        let below = stack.find(|it| it.device != mounted.device && it.kind != "fuse.dunlin");
        let (below, rest) = below
            .and_then(|it| Some((it, path.strip_prefix(&it.point).ok()?)))
            .ok_or_else(|| io::Error::other("its view is not mounted"))?;
        Ok(VolumeMount {
            is_layer: below.kind == "overlay" && below.point == path && path.starts_with(CONTAINERS),
            below: (below.device, below.top.join(rest)),
            is_plain: AtomicBool::new(mounted.found_at(nest.root(), &path).is_none()),
            plain_mounts: Mutex::default(),
            top: OnceLock::new(),
            disks: Disks::of(&all).along(&path),
            mounted,
            path,
            service,
        })
    }

    pub fn is_plain(&self) -> bool {
        self.is_plain.load(Ordering::Relaxed)
    }

    pub(super) fn is_of(&self, service: NodeKey) -> bool {
        self.service == service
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
                .and_then(|it| VolumeMount::of(&self.nest, it, path.into(), service))
                .ok()
            {
                Some(volume) => drop(lock(&self.volumes).insert(id, Arc::new(volume))),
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

    /// The volume whose layer has this device number.
    pub(super) fn volume_in_layer(&self, device: u64) -> Option<VolumeId> {
        let all = lock(&self.volumes);
        all.iter()
            .find(|(_, it)| it.is_layer && it.below.0 == device)
            .map(|it| *it.0)
    }

    /// Whether the root directory of the process with this PID on the machine is in a layer, and not in its view.
    pub fn has_native_root(&self, host: i32) -> bool {
        identify(ProcDir::process(host).path("root")).is_some_and(|(device, _)| self.volume_in_layer(device).is_some())
    }

    pub(crate) fn volume(&self, id: VolumeId) -> io::Result<Arc<VolumeMount>> {
        let found = lock(&self.volumes).get(&id).cloned();
        found.ok_or_else(|| io::Error::other("its volume is not mounted on this node"))
    }

    /// Gives the service an order about a volume.
    pub fn tend(self: &Arc<Self>, id: VolumeId, order: VolumeOrder) -> io::Result<Fulfilled> {
        Ok(self.link()?.ask(&Order::Volume(id, order), None)?.0)
    }

    /// Whether this node has offered a volume in a move that is open, or has been offered it.
    pub fn is_moving(self: &Arc<Self>, id: VolumeId) -> bool {
        matches!(self.tend(id, VolumeOrder::Status), Ok(Fulfilled::Volume(status)) if status.standing.offer.is_some())
    }

    /// Whether this is a device of the view of a node's file root.
    pub(crate) fn is_view_of(&self, node: Slot, device: u64) -> bool {
        self.listed_views()
            .iter()
            .any(|view| view.mounted.set == FileSet::Root(node) && view.mounted.has(device))
    }

    /// Whether this is the device of a volume's view. A watch there would miss the changes of the other nodes.
    pub fn is_view_of_volume(&self, device: u64) -> bool {
        self.mounted_volumes().iter().any(|(_, of)| *of == device)
    }

    /// The directory that a mounted volume covers.
    pub fn directory_of(self: &Arc<Self>, id: VolumeId) -> io::Result<OwnedFd> {
        let volume = self.volume(id)?;
        if let Some(top) = volume.top.get() {
            return top.try_clone();
        }
        let top = self.link()?.reclaim(&Order::Volume(id, VolumeOrder::Directory))?;
        volume.top.get_or_init(|| top).try_clone()
    }

    /// Mounts a volume in the nest, unless it is there. `open` finds its directory, and tells whether that is a layer.
    pub fn mount_volume(
        self: &Arc<Self>,
        path: &str,
        volume: &Volume,
        open: impl FnOnce() -> io::Result<(OwnedFd, bool)>,
    ) -> io::Result<()> {
        let (id, own, service) = (volume.id, self.peers.own(), self.service()?.key);
        let known = self.volume(id).ok();
        // Programs on the plain directory notice nothing of a new service. The dead view stays below it.
        let stays_plain = known.as_ref().is_some_and(|it| it.is_plain());
        match known {
            Some(known) if known.service == service => return Ok(()),
            Some(known) if stays_plain => self.hide_volume(id, &known)?,
            Some(_) => self.unmount_volume(id)?,
            None => {}
        }
        let link = self.link()?;
        let (found, is_layer) = open()?;
        let directory = match link.ask(&Order::Volume(id, VolumeOrder::Directory), None)?.1 {
            Some(directory) => directory,
            None => {
                let order = VolumeOrder::Open(VolumeSetup {
                    own,
                    user: volume.uid,
                    is_new: volume.epoch == 0 && volume.owner == own,
                    is_layer,
                    is_branch: false,
                });
                link.tell(&Order::Volume(id, order), Some(found.as_fd()))?;
                found
            }
        };
        let mounted = Mounted::of_volume(&link, id, &directory, self.mounts.as_fd())?;
        self.nest.shelf().keep(
            id.0,
            &VolumeRecord {
                id,
                path: path.into(),
                service,
            },
            &[mounted.root.as_fd()],
        )?;
        super::mount_points::tell_outside(self);
        // The programs that use the directory of a new volume must never find the view there.
        let standing = match link.ask(&Order::Volume(id, VolumeOrder::Status), None)?.0 {
            Fulfilled::Volume(status) => status.standing,
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        let is_served = volume.owner == own && (standing.copy, standing.offer) == (CopyKind::Live, None);
        if stays_plain {
            mounted.slide_beneath(&directory)?;
        } else if is_served {
            let plain = mounted.copy_of(&directory)?;
            stack(&plain, (&directory, self.mounts.as_fd()))?;
            mounted.slide_beneath(&plain)?;
        } else {
            mounted.cover(&directory)?;
        }
        let volume = VolumeMount::of(&self.nest, mounted, path.into(), service)?;
        lock(&self.volumes).insert(id, Arc::new(volume));
        self.announce_volumes();
        Ok(())
    }

    /// Gives the service a copy of the owner's file system, before any program can find its files.
    pub(crate) fn open_branch(self: &Arc<Self>, volume: &Volume, top: &OwnedFd) -> io::Result<()> {
        let order = VolumeOrder::Open(VolumeSetup {
            own: self.peers.own(),
            user: volume.uid,
            is_new: false,
            is_layer: false,
            is_branch: true,
        });
        self.link()?.tell(&Order::Volume(volume.id, order), Some(top.as_fd()))
    }

    /// Takes a volume out of all views.
    fn hide_volume(self: &Arc<Self>, id: VolumeId, volume: &VolumeMount) -> io::Result<()> {
        let (link, _mounting) = (self.link()?, lock(&self.mounting));
        for view in self.listed_views() {
            log(
                "taking a volume out of a view",
                Mounted::hide_in(&link, &view.mounted, &volume.path),
            );
            lock(&view.volumes).remove(&id);
        }
        Ok(())
    }

    /// Releases each of these volumes that has no files here, if a disk has been mounted along its path since it was opened. The
    /// next [`FileRoots::mount_volume`] finds the directory on that disk.
    pub fn follow_disks(self: &Arc<Self>, ids: impl Iterator<Item = VolumeId>) -> io::Result<()> {
        let covered = ids.filter_map(|id| Some((id, self.volume(id).ok().filter(|it| !it.is_plain())?)));
        let covered = Vec::from_iter(covered);
        if covered.is_empty() {
            return Ok(());
        }
        let all = mounts_of(self.mounts.as_fd())?;
        let disks = Disks::of(&all);
        for (id, volume) in covered {
            if !disks.along(&volume.path).is_subset(&volume.disks)
                && let Fulfilled::Volume(status) = self.tend(id, VolumeOrder::Status)?
                && (status.standing.copy, status.standing.offer) == (CopyKind::Old, None)
            {
                // No path may lead to the view any more.
                log(
                    "unmounting a hidden volume",
                    unmount(&volume.mounted.root, self.mounts.as_fd()),
                );
                self.unmount_volume(id)?;
            }
        }
        Ok(())
    }

    /// Takes a volume out of the nest and of all views.
    pub fn unmount_volume(self: &Arc<Self>, id: VolumeId) -> io::Result<()> {
        let (volume, link) = (self.volume(id)?, self.link()?);
        lock(&self.volumes).remove(&id);
        self.hide_volume(id, &volume)?;
        log("unmounting a volume", self.take_all_off(&volume));
        log(
            "tidying the directory of a volume",
            link.tell(&Order::Volume(id, VolumeOrder::Forget), None),
        );
        self.nest.shelf::<VolumeRecord>().forget(id.0)
    }

    /// Each visit of a volume may have left mounts in the nest, and so may each file service.
    fn take_all_off(&self, volume: &VolumeMount) -> io::Result<()> {
        let nest = self.mounts.as_fd();
        let is_view = |mount: &mounts::MountInfo| mount.point == volume.path && mount.kind == "fuse.dunlin";
        loop {
            let all = mounts_of(nest)?;
            if !all.iter().any(is_view) {
                return Ok(());
            }
            let top = top_at(&volume.path, nest)?;
            let id = statx(
                &top,
                "",
                AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
                StatxFlags::MNT_ID,
            )?
            .stx_mnt_id;
            match all.iter().any(|mount| mount.id == id && is_view(mount)) {
                true => unmount(&top, nest)?,
                false => take_off(&top, nest)?,
            }
        }
    }

    /// The mount namespace of the nest.
    pub(crate) fn nest_mounts(&self) -> BorrowedFd<'_> {
        self.mounts.as_fd()
    }

    /// The mount namespaces that are no sandboxes: those of the nest and of the file views.
    pub(crate) fn outer_namespaces(&self) -> io::Result<Vec<OwnedFd>> {
        let views = self
            .listed_views()
            .into_iter()
            .map(|it| it.mounted.namespace.try_clone());
        [self.mounts.as_fd().try_clone_to_owned()]
            .into_iter()
            .chain(views)
            .collect()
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
            let show = |volume: Arc<VolumeMount>| {
                // The way to its files must not change meanwhile.
                let _turn = lock(&volume.plain_mounts);
                let top = if volume.is_plain() {
                    self.directory_of(id)?
                } else {
                    volume.mounted.root.try_clone()?
                };
                volume
                    .mounted
                    .show_in(&self.link()?, &view.mounted, &volume.path, &top)?;
                lock(&view.volumes).insert(id);
                Ok(())
            };
            if let Err(error) = self.volume(id).and_then(show) {
                tracing::debug!(%error, "a view lacks a volume");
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

/// The topmost mount at a point, with O_PATH.
pub(crate) fn top_at(point: &Path, namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    let point = relative(point.as_os_str().as_bytes());
    Ok(fs::openat2(
        enter(namespace)?.0,
        point,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        resolve,
    )?)
}
