//! Puts the file system of an image at the path of its volume, and takes it off again.

use super::{Memory, Part, conversion};
use crate::roots::top_at;
use crate::volumes::{Volumes, paths};
use dunlin_files::control::VolumeOrder;
use dunlin_files::mount::take_off;
use dunlin_mirror::control::{ServerOrder, Surroundings};
use dunlin_peers::failure::log;
use dunlin_peers::timers;
use dunlin_process::files::proc_fd;
use dunlin_process::files::sandbox::mounts_of;
use dunlin_proto::mirrors::ImageKind;
use dunlin_proto::volumes::{Volume, VolumeId};
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::{attach_mount, in_mounts};
use rustix::fs::IFlags;
use rustix::process::Signal;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

/// How long a server may take to end, and how often that is checked.
const ENDS_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// How long the kernel may take to write back and unmount a file system that nobody uses.
pub(super) const UNMOUNTED_WITHIN: Duration = Duration::from_secs(2);

/// Whether a directory is on the file system of a mirror. That has the id as its UUID, of which statfs(2) tells without any I/O.
fn is_of_image(directory: &OwnedFd, id: VolumeId) -> bool {
    rustix::fs::fstatvfs(directory).is_ok_and(|found| found.f_fsid == id.0)
}

/// Makes the directory below an image immutable, or undoes that. A file that is made there while no mount covers it would be lost.
pub(super) fn lock_directory(directory: &OwnedFd, is_locked: bool) {
    let change = || {
        let opened = File::open(proc_fd(directory))?;
        let mut flags = rustix::fs::ioctl_getflags(&opened)?;
        flags.set(IFlags::IMMUTABLE, is_locked);
        Ok(rustix::fs::ioctl_setflags(&opened, flags)?)
    };
    log("changing the flags of a mirror's directory", change());
}

impl Volumes {
    /// Fails while the directory of a mirror is about to be covered by its image, or uncovered.
    pub(in crate::volumes) fn check_image(&self, volume: &Volume, directory: &OwnedFd) -> io::Result<()> {
        let part = self.part(volume.id)?;
        let is_wanted = part.is_mounted() || volume.owner == self.tasks.peers.own();
        let is_ready = is_of_image(directory, volume.id) == is_wanted;
        is_ready
            .then_some(())
            .ok_or_else(|| io::Error::other("its image is not mounted yet"))
    }

    /// An image that is no [`ImageKind::Mounted`] one yet has the owner's state, and becomes an old copy.
    pub(super) fn mount_image(&self, part: &Part, memory: &mut Memory, path: &str) -> io::Result<()> {
        let (nest, config) = (&self.tasks.nest, &self.tasks.config);
        // Both of its processes may have been killed.
        if self.point_of_image(part.id)?.is_some() {
            self.kill_users(part.id);
            self.unmount_image(part, path, Duration::ZERO)?;
        }
        let (_, volume, _) = self.find_mirror(part.id)?;
        let surroundings = Surroundings {
            exe: self.roots.exe(),
            state_dir: &config.state_dir,
            cgroup: nest.cgroup(),
            init: nest.init(),
        };
        let image = part.store.open(None)?;
        memory.unserved_in = None;
        let tree = part.server.start(image, surroundings)?;

        let unmounted = lock(&self.unmounted);
        if let Ok(directory) = self.roots.directory_of(part.id) {
            lock_directory(&directory, true);
        }
        self.take_volume_off(part.id)?;
        let place = paths::open(nest, config, path, &volume)?;
        if let (true, Some(kind)) = (part.store.has_original()?, part.store.kind()?) {
            lock_directory(&place, false);
            conversion::empty(&place)?;
            part.store.set(kind, false)?;
        }
        lock_directory(&place, true);
        if !part.is_mounted() {
            self.roots.open_branch(&volume, &tree)?;
            part.store.set_kind(ImageKind::Mounted { since: volume.epoch })?;
        }
        in_mounts(self.roots.nest_mounts(), || attach_mount(&tree, &place))?;
        drop(unmounted);
        self.mount_all();
        Ok(())
    }

    /// Unmounts the image for good, and puts the view on the directory below it.
    pub(super) fn uncover_directory(&self, part: &Part, path: &str, grace: Duration) -> io::Result<()> {
        self.unmount_image(part, path, grace)?;
        let directory = self.roots.directory_of(part.id).ok();
        if let Some(directory) = directory.or_else(|| paths::find(&self.tasks.nest, path)) {
            lock_directory(&directory, false);
        }
        Ok(())
    }

    /// Ends the server, after the kernel has had so long for an orderly unmount. What still uses the file system gets EIO.
    pub(super) fn unmount_image(&self, part: &Part, path: &str, grace: Duration) -> io::Result<()> {
        let has_ended = || matches!(part.status(), Ok(None));
        let end = || {
            // It does not answer.
            let _ = part.server.ask(ServerOrder::End, None);
            let ended = timers::wait_until(ENDS_WITHIN, LOOK_EVERY, has_ended);
            ended
                .then_some(())
                .ok_or_else(|| io::Error::other("its server does not end"))
        };
        // The unmount, and whoever has the lock, could wait for a flush.
        if grace.is_zero() {
            end()?;
        }
        let unmounted = lock(&self.unmounted);
        self.take_volume_off(part.id)?;
        loop {
            let top = top_at(Path::new(path), self.roots.nest_mounts()).ok();
            match top.filter(|top| is_of_image(top, part.id)) {
                Some(top) => take_off(&top, self.roots.nest_mounts())?,
                None => break,
            }
        }
        drop(unmounted);
        self.mount_all();
        timers::wait_until(grace, LOOK_EVERY, has_ended);
        end()
    }

    fn take_volume_off(&self, id: VolumeId) -> io::Result<()> {
        match self.roots.volume(id) {
            Ok(_) => self.roots.unmount_volume(id),
            // A branch may have been opened, and not mounted.
            Err(_) => self.roots.tend(id, VolumeOrder::Forget).map(drop),
        }
    }

    /// Where the nest has the file system of a mirror.
    pub(super) fn point_of_image(&self, id: VolumeId) -> io::Result<Option<String>> {
        let of_volume = self.roots.volume(id).ok().filter(|_| {
            let directory = self.roots.directory_of(id);
            directory.is_ok_and(|directory| is_of_image(&directory, id))
        });
        let is_image = |point: &Path| top_at(point, self.roots.nest_mounts()).is_ok_and(|top| is_of_image(&top, id));
        let all = mounts_of(self.roots.nest_mounts())?;
        // A view on top would be asked.
        let is_covered = |mount: u64| {
            all.iter()
                .any(|other| other.parent == mount && other.kind == "fuse.dunlin")
        };
        let mut bare = all.iter().filter(|mount| mount.kind == "ext4" && !is_covered(mount.id));
        let point = of_volume.map(|volume| volume.path.clone());
        let point = point.or_else(|| {
            bare.find(|mount| is_image(&mount.point))
                .map(|mount| mount.point.clone())
        });
        Ok(point.map(|point| point.to_string_lossy().into()))
    }

    /// Kills the programs that have the plain directory, so that none lives on with an error, or with files that are stale.
    pub(super) fn kill_users(&self, id: VolumeId) {
        if !self.is_plain(id) {
            return;
        }
        let users = self.plain_users(id, &[]).into_iter().map(|(pid, _)| pid);
        for pid in users.chain(self.plain_runs(id)) {
            let kill = |pidfd: OwnedFd| Ok(rustix::process::pidfd_send_signal(pidfd.as_fd(), Signal::KILL)?);
            let killed = self.tasks.nest.pidfd(pid).and_then(|pidfd| pidfd.map_or(Ok(()), kill));
            log("killing a program that has lost its mirror", killed);
        }
    }
}
