//! Finds the processes of this node that use a volume, and so which volumes leave with a move.

use super::Volumes;
use crate::roots::{VolumeMount, Way};
use dunlin_process::descriptors::glimpse::is_unix_socket;
use dunlin_process::files::proc_fd;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::foothold::take_descriptor;
use dunlin_sys::holders;
use dunlin_sys::procfs::{ProcDir, maps, mounts};
use dunlin_sys::socket::unix_name::file_of;
use dunlin_sys::stall::unless_stalled;
use dunlin_tasks::processes::census;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A PID in the nest, and on the machine.
type Process = (Pid, i32);

impl Volumes {
    fn programs(&self) -> Vec<Process> {
        let all = census::all(&self.tasks.nest).into_iter().map(|(host, pid)| (pid, host));
        all.filter(|(pid, _)| pid.0 > 1 && self.tasks.hidden.kind(*pid).is_none())
            .collect()
    }

    /// The volumes of the run whose first process this is.
    pub fn following(&self, pid: Pid) -> BTreeSet<VolumeId> {
        self.catalog.bound(pid).map(|row| row.volumes).unwrap_or_default()
    }

    /// Those of these processes whose plain directories are here.
    fn plain_of(&self, members: &[Process]) -> BTreeSet<VolumeId> {
        let all = members.iter().flat_map(|(pid, _)| self.following(*pid));
        all.filter(|id| self.roots.volume(*id).is_ok_and(|volume| volume.is_plain()))
            .collect()
    }

    /// The first processes of the runs here that have the plain directory of a volume.
    pub(super) fn plain_runs(&self, id: VolumeId) -> Vec<Pid> {
        let mut runs = self.catalog.users_of(id);
        let host_of = |pid: Pid| self.tasks.nest.host_pid(pid).ok().flatten();
        runs.retain(|pid| {
            !self
                .roots
                .volume(id)
                .ok()
                .zip(host_of(*pid))
                .is_some_and(|(volume, host)| has_view(&volume, host))
        });
        runs
    }

    /// The volumes that leave this node with these processes: those of their runs, unless another run has them too.
    pub fn leaving_with(&self, members: &[Process]) -> Vec<VolumeId> {
        let is_member = |run: &Pid| members.iter().any(|(pid, _)| pid == run);
        let leaves = |id: &VolumeId| {
            let runs = self.plain_runs(*id);
            let is_on_view = |volume: &VolumeMount| members.iter().any(|(_, host)| has_view(volume, *host));
            !runs.is_empty()
                && runs.iter().all(is_member)
                && self.roots.volume(*id).is_ok_and(|volume| !is_on_view(&volume))
        };
        self.plain_of(members).into_iter().filter(leaves).collect()
    }

    /// The volumes whose files these processes find by their paths after a sleep: all with a plain directory here, except the
    /// layers of other containers.
    pub fn found_by_path(&self, members: &[Process]) -> Vec<VolumeId> {
        let own = self.plain_of(members);
        let is_reached = |id: &VolumeId| {
            let is_open_to_all = |volume: Arc<VolumeMount>| volume.is_plain() && !volume.is_layer;
            own.contains(id) || self.roots.volume(*id).is_ok_and(is_open_to_all)
        };
        let mounted = self.roots.mounted_volumes().into_iter().map(|(id, _)| id);
        mounted.filter(is_reached).collect()
    }

    /// What must move with these processes for their volumes to leave: some runs, by their first processes, and some processes.
    pub fn tied_to(&self, members: &[Process]) -> (BTreeSet<Pid>, BTreeSet<Process>) {
        let volumes = self.plain_of(members);
        let runs = volumes.iter().flat_map(|id| self.plain_runs(*id)).collect();
        (
            runs,
            volumes.iter().flat_map(|id| self.plain_users(*id, members)).collect(),
        )
    }

    /// The programs beside `members` that have a file of the plain directory.
    pub(super) fn plain_users(&self, id: VolumeId, members: &[Process]) -> Vec<Process> {
        let Some((volume, top)) = self.roots.volume(id).ok().zip(self.roots.directory_of(id).ok()) else {
            return Vec::new();
        };
        let device = holders::identify(proc_fd(&top)).map(|(device, _)| device);
        let mut others = self.programs();
        others.retain(|process| !members.contains(process) && has_plain(&volume, device, process.1));
        others
    }

    /// A program that has had a file below the directory since before that was a volume, through the file root of its owner.
    pub(super) fn earlier_user(&self, id: VolumeId, owner: Slot) -> Option<Pid> {
        let volume = self.roots.volume(id).ok()?;
        let is_below = |path: &Path| path.starts_with(&volume.path) && path != volume.path;
        let is_held = |(link, device): (PathBuf, u64)| {
            self.roots.is_view_of(owner, device) && std::fs::read_link(link).is_ok_and(|path| is_below(&path))
        };
        let is_mapped = |mapping: &maps::Mapping| {
            self.roots
                .is_view_of(owner, rustix::fs::makedev(mapping.device.0, mapping.device.1))
                && is_below(Path::new(OsStr::from_bytes(&mapping.name)))
        };
        let mut programs = self.programs().into_iter();
        programs
            .find(|(_, host)| links(*host).any(is_held) || mappings(*host).iter().any(is_mapped))
            .map(|(pid, _)| pid)
    }

    /// A program that has a file of the view, or whose run has the volume.
    pub(super) fn any_view_user(&self, id: VolumeId) -> Option<Pid> {
        let volume = self.roots.volume(id).ok()?;
        let mut programs = self.programs().into_iter();
        let holder = programs
            .find(|(_, host)| holds_view(&volume, *host))
            .map(|(pid, _)| pid);
        holder.or_else(|| self.catalog.users_of(id).first().copied())
    }

    /// A program outside the sandboxes that has a file of the view. It would find other files under the same paths if the volume
    /// came here.
    pub(super) fn view_user(&self, id: VolumeId) -> Option<Pid> {
        let volume = self.roots.volume(id).ok()?;
        let outer = self.roots.outer_namespaces().ok()?;
        let names = Vec::from_iter(
            outer
                .iter()
                .filter_map(|namespace| std::fs::read_link(proc_fd(namespace)).ok()),
        );
        let is_outside = |host: i32| {
            ProcDir::process(host)
                .link("ns/mnt")
                .is_ok_and(|name| names.contains(&name))
        };
        let found = self
            .programs()
            .into_iter()
            .find(|(_, host)| is_outside(*host) && holds_view(&volume, *host));
        found.map(|(pid, _)| pid)
    }
}

/// The links in /proc to the files that a process has, without its mappings.
fn links(host: i32) -> impl Iterator<Item = (PathBuf, u64)> {
    let own = ["cwd", "root", "exe"]
        .into_iter()
        .map(move |name| ProcDir::process(host).path(name));
    let own = own.filter_map(|link| holders::identify(&link).map(|(device, _)| (link, device)));
    own.chain(holders::descriptors(host).map(|descriptor| (descriptor.link(), descriptor.file.0)))
}

/// The files by which callers find the unix sockets of a process.
fn socket_files(host: i32) -> impl Iterator<Item = OwnedFd> {
    // A copy can outlive the close(2) of a running program, so none is taken in vain.
    let sockets = holders::descriptors(host).filter(|descriptor| is_unix_socket(&descriptor.link()));
    sockets.filter_map(move |descriptor| file_of(take_descriptor(host, descriptor.number).ok()?.as_fd()).ok())
}

fn mappings(host: i32) -> Vec<maps::Mapping> {
    let read = move || maps::parse(&ProcDir::process(host).bytes("maps").ok()?).ok();
    unless_stalled(host, read).flatten().unwrap_or_default()
}

fn holds_view(volume: &VolumeMount, host: i32) -> bool {
    let view = volume.mounted.device;
    let is_of_view = |mapping: &maps::Mapping| rustix::fs::makedev(mapping.device.0, mapping.device.1) == view;
    links(host).any(|(_, device)| device == view) || mappings(host).iter().any(is_of_view)
}

/// Whether a process reaches a volume through its view. On the owner, that is a sandbox which was here before the volume.
fn has_view(volume: &VolumeMount, host: i32) -> bool {
    let all = Vec::from_iter(mounts::parse(
        &ProcDir::process(host).bytes("mountinfo").unwrap_or_default(),
    ));
    let is_visible = |mount: &mounts::MountInfo| {
        !all.iter()
            .any(|other| other.parent == mount.id && other.point == mount.point && other.id != mount.id)
    };
    all.iter()
        .any(|mount| volume.way_of(mount) == Some(Way::View) && is_visible(mount))
        || links(host).any(|(_, device)| device == volume.mounted.device)
}

/// `device` is that of the plain directory's files.
fn has_plain(volume: &VolumeMount, device: Option<u64>, host: i32) -> bool {
    let listed = ProcDir::process(host).bytes("mountinfo").unwrap_or_default();
    let plain = mounts::parse(&listed).filter(|mount| matches!(volume.way_of(mount), Some(Way::Plain { .. })));
    let points = Vec::from_iter(plain.map(|mount| mount.point));
    let is_within = |path: &Path| points.iter().any(|point| path.starts_with(point));
    let is_plain =
        |(link, of): (PathBuf, u64)| Some(of) == device && std::fs::read_link(link).is_ok_and(|path| is_within(&path));
    let is_mapped = |mapping: &maps::Mapping| {
        rustix::fs::makedev(mapping.device.0, mapping.device.1) == volume.below.0
            && is_within(Path::new(OsStr::from_bytes(&mapping.name)))
    };
    let is_named = |file: OwnedFd| {
        let link = proc_fd(&file);
        holders::identify(&link).is_some_and(|(of, _)| is_plain((link, of)))
    };
    !points.is_empty()
        && (links(host).any(is_plain) || mappings(host).iter().any(is_mapped) || socket_files(host).any(is_named))
}
