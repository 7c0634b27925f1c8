//! Brings the image of a container to the destination before its move. The image's files then count as an old copy of the
//! container's volume there, so only what the container has changed is sent.

use super::{Volumes, failed};
use dunlin_files::control::VolumeStatus;
use dunlin_files::{VOLUME_COPY, VOLUME_DIRECTORY};
use dunlin_images::Image;
use dunlin_images::bundle::Bundle;
use dunlin_images::layer::Layer;
use dunlin_images::store::{Packed, STORE, Store};
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::files::proc_fd;
use dunlin_proto::containers::ContainerId;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::volumes::{CopyKind, VolumeId};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

/// How long a node may take to get an image from another one.
pub const FETCHED_WITHIN: Duration = Duration::from_secs(600);

/// Has a node fetch the image of a container from the caller, and begin its copy of the container's volume with that.
/// The node also loads the container's AppArmor profile.
#[derive(Debug, Serialize, Deserialize)]
struct ExpectContainer(ContainerId, VolumeId);

request!(ExpectContainer, "expect-container", ());

/// See [`Store::packed`].
#[derive(Debug, Serialize, Deserialize)]
struct DescribeImage(String);

request!(DescribeImage, "describe-image", Option<Packed>);

/// See [`Store::piece`].
#[derive(Debug, Serialize, Deserialize)]
struct ReadLayer {
    image: String,
    digest: String,
    offset: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct LayerPiece(#[serde(with = "dunlin_proto::bytes")] Vec<u8>);

request!(ReadLayer, "read-layer", LayerPiece);

impl Volumes {
    pub(super) fn serve_images(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, ExpectContainer(container, id)| {
            this.expect(from, container, id).map_err(failed)
        });
        handlers.add(self, |this, _, DescribeImage(id)| {
            this.store().and_then(|it| it.packed(&id)).map_err(failed)
        });
        handlers.add(self, |this, _, ReadLayer { image, digest, offset }| {
            this.store()
                .and_then(|it| it.piece(&image, &digest, offset))
                .map(LayerPiece)
                .map_err(failed)
        });
    }

    /// The container whose first process this is, and its volume.
    pub fn container_of(&self, first: Pid) -> Option<(ContainerId, VolumeId)> {
        let (table, row) = (self.tasks.peers.members.table(), self.catalog.bound(first)?);
        table
            .register
            .volumes
            .iter()
            .filter(|(_, it)| row.volumes.contains(&it.id))
            .find_map(|(path, it)| Some((ContainerId::at(path)?, it.id)))
    }

    /// Does nothing for another process. A failure stops no move, because the volume has all files.
    pub fn send_image(&self, first: Pid, to: Slot) {
        let Some((container, id)) = self.container_of(first) else {
            return;
        };
        let request = ExpectContainer(container, id);
        if let Err(error) = self.tasks.peers.ask_within(to, &request, FETCHED_WITHIN) {
            tracing::warn!(pid = %first, %error, "the image of a container does not follow it");
        }
    }

    /// The image with this id, which comes from that node if this one lacks it. `None` if both do.
    pub fn fetch_image(&self, id: &str, from: Slot) -> io::Result<Option<Image>> {
        let (store, peers, began) = (self.store()?, &self.tasks.peers, Instant::now());
        if let Some(image) = store.find(id)? {
            return Ok(Some(image));
        }
        let Some(packed) = peers.ask(from, &DescribeImage(id.into())).map_err(io::Error::other)? else {
            return Ok(None);
        };
        let (image, bytes) = store.fetch(id, &packed, |digest, offset| {
            FETCHED_WITHIN
                .checked_sub(began.elapsed())
                .ok_or(io::ErrorKind::TimedOut)?;
            let (image, digest) = (id.into(), digest.into());
            let piece = peers.ask(from, &ReadLayer { image, digest, offset });
            Ok(piece.map_err(io::Error::other)?.0)
        })?;
        tracing::info!(bytes, id, "an image has come");
        Ok(Some(image))
    }

    pub(super) fn layer(&self, container: ContainerId) -> Layer {
        Layer::new(self.tasks.nest.init_pid(), container)
    }

    /// The same for a volume that is to come here without a program.
    pub(super) fn expect_container(&self, id: VolumeId, from: Slot) {
        if let Some(container) = self.find(id).ok().and_then(|(path, _)| ContainerId::at(&path)) {
            dunlin_peers::failure::log("fetching the image of a container", self.expect(from, container, id));
        }
    }

    /// Whether a container that starts here gets its layer without the view.
    pub fn has_plain_layer(&self, container: ContainerId) -> bool {
        let table = self.tasks.peers.members.table();
        let volume = table
            .register
            .volumes
            .get(&container.directory())
            .and_then(|volume| self.roots.volume(volume.id).ok());
        volume.is_some_and(|volume| volume.is_layer && volume.is_plain())
    }

    /// Readies this machine for a container from a checkpoint. A boot forgets the AppArmor profile.
    pub fn prepare_container(&self) -> io::Result<()> {
        dunlin_images::apparmor::load().map(drop)
    }

    pub(super) fn store(&self) -> io::Result<Store> {
        Store::open(self.tasks.config.disk_dir.join(STORE))
    }

    fn expect(&self, from: Slot, container: ContainerId, id: VolumeId) -> io::Result<()> {
        let _alone = lock(&self.expecting);
        dunlin_images::apparmor::load()?;
        self.mount(id)?;
        let has_no_files = || {
            let VolumeStatus {
                standing, is_receiving, ..
            } = self.status(id)?;
            let top = self.roots.directory_of(id)?;
            let copy = proc_fd(&top).join(VOLUME_DIRECTORY).join(VOLUME_COPY);
            io::Result::Ok(standing.copy == CopyKind::Old && !is_receiving && !fs::exists(copy)?)
        };
        if self.owner(id) == Some(self.tasks.peers.own()) || !self.catalog.users_of(id).is_empty() || !has_no_files()? {
            return Ok(());
        }
        let name = Bundle::open(&ProcDir::process(self.tasks.nest.init_pid()).path("root"), container)?.image;
        let Some(image) = self.fetch_image(&name, from)? else {
            return Ok(());
        };
        // The volume is mounted anew, on another directory. A copy from the owner must not begin in between.
        let (mounting, layer, seed) = (
            lock(&self.unmounted),
            self.layer(container),
            Path::new(VOLUME_DIRECTORY).join("seed"),
        );
        if !has_no_files()? {
            return Ok(());
        }
        self.roots.unmount_volume(id)?;
        let made = layer
            .remove()
            .and_then(|()| layer.make((&self.store()?, &image), Some(&seed)));
        let made = made.or_else(|error| layer.remove().and(Err(error)));
        drop(mounting);
        self.mount(id).and(made)?;
        let top = self.roots.directory_of(id)?;
        let copy = Path::new(VOLUME_DIRECTORY).join(VOLUME_COPY);
        Ok(renameat_with(&top, &seed, &top, copy, RenameFlags::NOREPLACE)?)
    }
}
