//! What root does with mirrors: make one, turn it into a plain directory, remove a stale copy, and force one to take over.

use super::mounting::{UNMOUNTED_WITHIN, lock_directory};
use super::{Part, conversion, permit_mirrors, store};
use crate::volumes::{VOTE_WITHIN, Volumes, failed, paths, unfit};
use dunlin_cluster::mirrors::MirrorVote;
use dunlin_cluster::register::Amendment;
use dunlin_cluster::services::is_open;
use dunlin_mirror::control::mount_image;
use dunlin_mirror::image::LARGEST;
use dunlin_peers::failure::{failure, invalid, log, unreachable};
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request, timers};
use dunlin_process::files::proc_fd;
use dunlin_process::files::sandbox::mounts_of;
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_proto::mirrors::{ImageKind, MIRROR_BYTES, Mirror, MirrorWish};
use dunlin_proto::peer::Starter;
use dunlin_proto::volumes::{Volume, VolumeId, VolumeRow};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A vote must be possible without either copy.
const LEAST_VOTERS: usize = 3;
/// The size of a mirror for which none is named, unless its files need more or the disks have less.
const USUAL_BYTES: u64 = 10 << 30;
/// How long files may be copied into an image or out of it.
const CONVERTED_WITHIN: Duration = Duration::from_secs(24 * 3600);
/// How long an owner may take to begin a second copy.
const PAIRED_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Asks how large an image a node has room for.
#[derive(Debug, Serialize, Deserialize)]
struct RoomForImage;
request!(RoomForImage, "mirror-room", u64);

/// Has the owner turn a plain volume, or its directory, into a mirror for root.
#[derive(Debug, Serialize, Deserialize)]
struct MakeMirror(String, MirrorWish, Starter);
request!(MakeMirror, "mirror-make", ());

/// Has a node remove its image of a mirror that has become a plain directory.
#[derive(Debug, Serialize, Deserialize)]
struct RemoveImage(VolumeId);
request!(RemoveImage, "mirror-remove", ());

/// Has the owner turn a mirror into a plain directory.
#[derive(Debug, Serialize, Deserialize)]
struct Dissolve(VolumeId);
request!(Dissolve, "mirror-dissolve", ());

/// Has a node take a mirror over with its stale copy.
#[derive(Debug, Serialize, Deserialize)]
struct Force(VolumeId);
request!(Force, "mirror-force", ());

/// ext4 needs room for its journal and its tables.
fn size_for(content: u64) -> u64 {
    content + content / 8 + MIRROR_BYTES.start() / 2
}

/// The size of a new mirror, or why it can have none. Both nodes have `room`.
fn choose_size(wish: MirrorWish, content: u64, room: u64) -> Result<u64, Failure> {
    let chosen = USUAL_BYTES.min(room / 4).max(2 * size_for(content));
    let bytes = wish.bytes.unwrap_or(chosen).next_multiple_of(LARGEST as u64);
    let mebibytes = |bytes: u64| bytes.div_ceil(1 << 20);
    if !MIRROR_BYTES.contains(&bytes) {
        return invalid("its size must be between 32M and 4T", "name another size");
    }
    if bytes < size_for(content) {
        let why = format!(
            "its files take {} MiB, and do not fit into {} MiB",
            mebibytes(content),
            mebibytes(bytes)
        );
        return invalid(
            why,
            &format!("name a size of at least {}M", mebibytes(size_for(content))),
        );
    }
    if bytes > room {
        let why = format!(
            "it takes {} MiB on two nodes, and no two have room for more than {} MiB",
            mebibytes(bytes),
            room >> 20
        );
        return invalid(why, "name a smaller size, or make room in the nodes' disk_dir");
    }
    Ok(bytes)
}

impl Volumes {
    pub(super) fn serve_mirror_commands(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, RoomForImage| {
            store::room(&this.tasks.config.disk_dir).map_err(failed)
        });
        handlers.add(self, |this, _, Dissolve(id)| this.dissolve_here(id).map_err(failed));
        handlers.add(self, |this, _, MakeMirror(path, wish, root)| {
            this.mirror_here(&path, wish, &root)
        });
        handlers.add(self, |this, _, RemoveImage(id)| this.remove_image(id).map_err(failed));
        handlers.add(self, |this, _, Force(id)| this.force_here(id));
    }

    /// What the register is to have of a mirror of this directory, which `others` bytes of new mirrors precede. It changes nothing.
    pub(in crate::volumes) fn plan_mirror(
        &self,
        path: &str,
        directory: Option<&OwnedFd>,
        wish: MirrorWish,
        others: u64,
    ) -> Result<Mirror, Failure> {
        let (peers, table) = (&self.tasks.peers, self.tasks.peers.members.table());
        let refused = |why: Failure| Failure {
            message: format!("{path} cannot be a mirror: {}", why.message),
            ..why
        };
        let mut open = peers.others();
        open.retain(|node| table.nodes.iter().any(|member| member.slot == *node) && is_open(&table, *node));
        if dunlin_cluster::views::voters(&table).len() < LEAST_VOTERS || open.is_empty() {
            let why = "that needs two nodes that take programs in, and a third voter";
            return invalid(why, "add a node or a witness; `dunlin nodes` lists them").map_err(refused);
        }
        let room = self.room_with(open)?;
        let content = directory
            .map(conversion::measure)
            .transpose()
            .map_err(failed)
            .map_err(refused)?;
        Ok(Mirror {
            bytes: choose_size(wish, content.unwrap_or(0), room.saturating_sub(others)).map_err(refused)?,
            grows: wish.bytes.is_none(),
            term: 1,
            seized: 0,
            standby: None,
        })
    }

    /// The room that this node and the roomiest of some others both have, or this node alone if there are none.
    pub(super) fn room_with(&self, others: Vec<Slot>) -> Result<u64, Failure> {
        let answers = self.tasks.peers.ask_each(&others, &RoomForImage, LOOK_WITHIN);
        let elsewhere = answers.into_iter().map(|(_, room)| room.unwrap_or(0)).max();
        let here = store::room(&self.tasks.config.disk_dir).map_err(failed)?;
        Ok(here.min(elsewhere.unwrap_or(here)))
    }

    /// Fails if the files of a directory could not be replaced by those of an image.
    fn check_original(&self, path: &str, directory: &OwnedFd) -> io::Result<()> {
        let all = mounts_of(self.roots.nest_mounts())?;
        if let Some(inner) = all
            .iter()
            .find(|mount| mount.point.starts_with(path) && mount.point != Path::new(path))
        {
            return Err(io::Error::other(format!(
                "a file system is mounted on {}",
                inner.point.display()
            )));
        }
        conversion::check_unused(Path::new(path), directory)
    }

    /// Makes the image of a mirror that the register is about to get. The files of the directory stay until it is mounted.
    pub(in crate::volumes) fn make_image(&self, path: &str, volume: &Volume, bytes: u64) -> io::Result<()> {
        let store = store::Store::new(&self.tasks.config.disk_dir, volume.id);
        let make = || {
            let directory = paths::open(&self.tasks.nest, &self.tasks.config, path, volume)?;
            self.check_original(path, &directory)?;
            let image = store.reserve(bytes)?;
            conversion::format(&store, volume.id)?;
            conversion::copy(&directory, &mount_image(image)?)?;
            self.check_original(path, &directory)?;
            store.set(ImageKind::Mounted { since: 0 }, true)
        };
        make().inspect_err(|_| log("removing a half-made image", store.remove()))
    }

    /// Makes an unused plain volume, or a directory of this node, a mirror. Returns its resolved path.
    pub fn mirror(&self, path: &str, wish: MirrorWish, user: &Starter) -> Result<String, Failure> {
        permit_mirrors(user)?;
        let path = self.resolve(path, user)?;
        let owner = self
            .permitted(&path, user.uid)
            .map_or(self.tasks.peers.own(), |volume| volume.owner);
        let request = MakeMirror(path.clone(), wish, user.clone());
        let made = self.tasks.peers.ask_within(owner, &request, CONVERTED_WITHIN);
        made.map(|()| path).map_err(|error| unreachable(&error))
    }

    fn mirror_here(&self, path: &str, wish: MirrorWish, root: &Starter) -> Result<(), Failure> {
        let define = |wish| self.define(&[path.into()], (root, root), wish).map(drop);
        let Some(plain) = self
            .permitted(path, root.uid)
            .ok()
            .filter(|volume| volume.mirror.is_none())
        else {
            return define(Some(wish));
        };
        if plain.uid != root.uid {
            let hint = format!("`dunlin volumes release {path}` ends that volume; give the command again on its node");
            return invalid(
                format!("{path} is the volume of another user, and a mirror is root's"),
                &hint,
            );
        }
        let directory = self.roots.directory_of(plain.id).map_err(|error| unfit(path, &error))?;
        self.plan_mirror(path, Some(&directory), wish, 0)?;
        self.release(path, root)?;
        // Its services need a volume at that path.
        define(Some(wish)).or_else(|why| define(None).and(Err(why)))
    }

    /// Returns the row of a mirror when it has two current copies, or when no node is getting the second.
    pub fn await_standby(&self, path: &str) -> Option<VolumeRow> {
        let mut idle_since = Instant::now();
        loop {
            let row = self.list(0).0.into_iter().find(|row| row.path == path)?;
            let mirror = row.mirror.as_ref()?;
            if mirror.filling.is_some() {
                idle_since = Instant::now();
            }
            if mirror.standby.is_some() || idle_since.elapsed() > PAIRED_WITHIN {
                return Some(row);
            }
            let has_standby = |table: &Members| {
                let volume = table.register.volumes.get(path);
                volume.is_none_or(|volume| volume.mirror.is_none_or(|mirror| mirror.standby.is_some()))
            };
            self.tasks.peers.members.wait_until(PAIRED_WITHIN / 5, has_standby);
        }
    }

    /// Waits until this node has mounted the image of a mirror that it owns.
    pub(in crate::volumes) fn await_image(&self, volume: &Volume) {
        if volume.mirror.is_some() && volume.owner == self.tasks.peers.own() {
            timers::wait_until(VOTE_WITHIN, LOOK_EVERY, || {
                self.point_of_image(volume.id).is_ok_and(|point| point.is_some())
            });
        }
    }

    /// Removes this node's image of a mirror, unless it may be current.
    pub(in crate::volumes) fn prune_image(&self, id: VolumeId) -> io::Result<()> {
        let (part, own) = (self.part(id)?, self.tasks.peers.own());
        let mut memory = lock(&part.turn);
        let (path, volume, mirror) = self.find_mirror(id)?;
        memory
            .following
            .take_if(|following| following.is_over() || following.term < mirror.term);
        if volume.owner == own || mirror.standby == Some(own) || memory.following.is_some() {
            return Err(io::Error::other("its copy is in use"));
        }
        self.give_image_up(&part, &path)?;
        part.store.remove()
    }

    /// Has the owner copy the files of an unused mirror into its directory, which is no volume afterwards.
    pub(in crate::volumes) fn dissolve(&self, volume: &Volume) -> Result<(), Failure> {
        let dissolved = self
            .tasks
            .peers
            .ask_within(volume.owner, &Dissolve(volume.id), CONVERTED_WITHIN);
        dissolved.map_err(|error| unreachable(&error))?;
        let nodes = [self.tasks.peers.others(), vec![self.tasks.peers.own()]].concat();
        for (node, answer) in self.tasks.peers.ask_each(&nodes, &RemoveImage(volume.id), VOTE_WITHIN) {
            if let Err(error) = answer {
                tracing::warn!(%node, %error, "the image of a released mirror may stay");
            }
        }
        self.reports();
        Ok(())
    }

    fn remove_image(&self, id: VolumeId) -> io::Result<()> {
        let is_forgotten = || self.find(id).is_err() && !lock(&self.mirrors).contains_key(&id);
        match timers::wait_until(VOTE_WITHIN, LOOK_EVERY, is_forgotten) {
            true => store::Store::new(&self.tasks.config.disk_dir, id).remove(),
            false => Err(io::Error::other("it is still a mirror")),
        }
    }

    fn dissolve_here(&self, id: VolumeId) -> io::Result<()> {
        if !self.starts.close(id) {
            return Err(io::Error::other("a program is starting with it"));
        }
        let dissolved = self.part(id).and_then(|part| self.copy_out(&part));
        self.starts.admit(id);
        dissolved
    }

    fn copy_out(&self, part: &Part) -> io::Result<()> {
        if let Some((pid, _)) = self.plain_users(part.id, &[]).first() {
            return Err(io::Error::other(format!("process {pid} uses it")));
        }
        part.check_no_snapshot()?;
        self.sync_mirror(part.id)?;
        // The timer mounts it again after a failure.
        let _leaving = self.part_from_standby(part.id)?;
        let _turn = lock(&part.turn);
        let (path, volume, _) = self.find_mirror(part.id)?;
        let kind = part.store.kind()?.filter(|_| volume.owner == self.tasks.peers.own());
        let kind = kind.filter(|_| self.status(part.id).is_ok_and(|status| status.sending.is_none()));
        let kind = kind.ok_or_else(|| io::Error::other("it is changing its node"))?;
        self.unmount_image(part, &path, UNMOUNTED_WITHIN)?;

        let directory = paths::open(&self.tasks.nest, &self.tasks.config, &path, &volume)?;
        if std::fs::read_dir(proc_fd(&directory))?
            .any(|entry| entry.is_ok_and(|entry| entry.file_name() != "lost+found"))
        {
            return Err(io::Error::other("the directory below it has other files"));
        }
        part.store.set(kind, true)?;
        lock_directory(&directory, false);
        conversion::copy(&mount_image(part.store.open(None)?)?, &directory)?;
        // The vote may pass although its answer is lost. Then the image must not be mounted again, which would remove the files.
        let is_released = || self.find(part.id).is_err();
        while !is_released() && self.find(part.id)?.1.epoch == volume.epoch {
            if let Err(why) = self
                .tasks
                .consensus
                .amend(Amendment::ReleaseVolume(part.id, volume.epoch))
            {
                tracing::warn!(why = why.message, "the end of a mirror waits for a vote");
            }
            timers::wait_until(LOOK_WITHIN, LOOK_EVERY, is_released);
        }
        match is_released() {
            true => Ok(()),
            false => Err(io::Error::other("it has changed its node")),
        }
    }

    /// Has a node with a stale copy take over from a dead owner.
    pub fn force(&self, path: &str, node: Slot, user: &Starter) -> Result<String, Failure> {
        let path = self.resolve(path, user)?;
        let volume = self.permitted(&path, user.uid)?;
        let owner = self.tasks.peers.name(volume.owner);
        if volume.mirror.is_none() {
            return invalid(format!("{path} is no mirror"), "a plain volume returns with its owner");
        }
        if self.tasks.peers.members.table().is_living(volume.owner) {
            return invalid(
                format!("{owner} has {path}, and lives"),
                &format!("`dunlin drain {owner}` moves it without a loss"),
            );
        }
        let forced = self.tasks.peers.ask_within(node, &Force(volume.id), 2 * VOTE_WITHIN);
        forced.map(|()| path).map_err(|error| unreachable(&error))
    }

    fn force_here(&self, id: VolumeId) -> Result<(), Failure> {
        let (part, here) = (self.part(id).map_err(failed)?, &self.tasks.config.name);
        let turn = lock(&part.turn);
        let (path, _, mirror) = self.find_mirror(id).map_err(failed)?;
        if !matches!(
            part.store.kind().map_err(failed)?,
            Some(ImageKind::Replica { is_whole: true, .. })
        ) {
            return invalid(
                format!("{here} has no whole copy of {path}"),
                "name another node that `dunlin volumes` shows under OLD COPIES",
            );
        }
        self.vote_on_mirror(id, mirror.term, MirrorVote::Force)
            .map_err(failed)?;
        drop(turn);
        let is_ours = || self.is_plain(id);
        match timers::wait_until(VOTE_WITHIN, LOOK_EVERY, is_ours) {
            true => Ok(()),
            false => Err(failure(
                FailureKind::Other,
                format!("{here} has not taken {path} over"),
                Some("`dunlin volumes` shows its state"),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn size(named: Option<u64>, content: u64, room: u64) -> Result<u64, String> {
        let wish = MirrorWish {
            bytes: named.map(|size| size * MIB),
        };
        let chosen = choose_size(wish, content * MIB, room * MIB);
        chosen.map(|bytes| bytes / MIB).map_err(|why| why.message)
    }

    #[test]
    fn a_chosen_size_leaves_room_in_the_mirror_and_on_the_disks() {
        assert_eq!(size(None, 0, 1_000_000), Ok(10_240));
        assert_eq!(size(None, 0, 4000), Ok(1000));
        assert_eq!(size(None, 800, 4000), Ok(1832));
    }

    #[test]
    fn a_size_must_hold_the_files_and_fit_the_disks() {
        assert_eq!(size(Some(1000), 800, 4000), Ok(1000));
        assert!(size(Some(820), 800, 4000).unwrap_err().contains("do not fit"));
        assert!(size(Some(5000), 0, 4000).unwrap_err().contains("no two have room"));
        assert!(size(Some(8), 0, 4000).unwrap_err().contains("between"));
    }
}
