//! Reads the mounts of a namespace.

use super::outer::{Outer, mounts_of};
use super::paths::{AS_PATH, at, copy_of, mount_of, open_below, open_point, place_of, visible, whole};
use super::renames::{Renames, just_renamed};
use super::table::{DEVICES, FileSystem, KERNEL_KINDS, Mount, MountTable, NestMounts, TmpfsChanges};
use super::tmpfs::{self, Extent};
use super::{Viewers, loose};
use crate::files::FileId;
use dunlin_proto::containers::guarded_paths;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::namespace::in_mounts;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::mounts::{self, MountInfo};
use rustix::fs::fstat;
use rustix::mount::MountFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// How many mounts a sandbox may have.
pub const MAX_MOUNTS: usize = 256;

/// A table, and what tells quickly whether it still holds.
#[derive(Debug)]
pub(super) struct Reading {
    pub table: Arc<MountTable>,
    list: File,
    text: Vec<u8>,
    pub mounts: Vec<MountInfo>,
    renames: Renames,
    /// The device number of each file system of the table.
    devices: Vec<u64>,
    /// A mount of each tmpfs that can be written, by its place in the table, and what that has of it.
    writable: BTreeMap<usize, (OwnedFd, Extent<'static>)>,
    /// The place of each mount in the table, by its number. A hidden one may have none.
    pub places: BTreeMap<u64, Option<usize>>,
    /// The numbers of the mounts of the nest and of the file root.
    pub outside: BTreeSet<u64>,
}

/// A table that is being read.
struct Reader<'a> {
    namespace: BorrowedFd<'a>,
    root: &'a OwnedFd,
    nest: &'a NestMounts<'a>,
    outer: Outer<'a>,
    all: &'a [MountInfo],
    nests_devices: u64,
    table: MountTable,
    devices: Vec<u64>,
    writable: BTreeMap<usize, (OwnedFd, Extent<'static>)>,
}

impl<'a> Reader<'a> {
    /// Returns the place of the mount in the table. A hidden mount of the files around is left out, and so is what lies `in_hidden`.
    fn add(&mut self, mount: &MountInfo, parent: Option<usize>, in_hidden: bool) -> io::Result<Option<usize>> {
        let volume = self
            .nest
            .volumes
            .iter()
            .find(|it| it.1 == mount.device)
            .map(|it| FileSystem::Volume(it.0));
        let is_device =
            mount.device == self.nests_devices && DEVICES.iter().any(|name| mount.top == Path::new("/").join(name));
        let known = volume.or(is_device.then_some(FileSystem::Devices));
        let plain = self.part_of_plain(mount);
        let is_outer =
            known.is_none() && plain.is_none() && self.outer.mounts.iter().any(|it| it.device == mount.device);
        // This also fails for a mount that has not followed a rename yet.
        let seen = visible(self.root, mount)?;
        if seen.is_none() && mount_of(self.all, &mount.point) == Some(mount.id) {
            return Err(just_renamed());
        }
        if seen.is_none() && (is_outer || in_hidden) {
            return Ok(None);
        }
        let is_hidden = |it: &MountInfo| {
            it.id != mount.id && [it.id, it.parent].contains(&mount.parent) && it.point.starts_with(&mount.point)
        };
        let is_loose = self.table.owner.is_some()
            && parent.is_some()
            && !in_hidden
            && !self.all.iter().any(is_hidden)
            && seen.as_ref().is_some_and(|top| !loose::is_locked(self.namespace, top));
        let flags = flags_of(mount)?.bits();
        let directory = match parent.filter(|_| seen.is_some() && !in_hidden) {
            Some(parent) => self.directory_of(mount, &self.table.mounts[parent])?,
            None => None,
        };
        let (system, top) = match (seen.filter(|_| is_outer), plain) {
            (_, Some((id, top))) => (self.push(0, FileSystem::Volume(id)), top),
            (Some(top), _) => (
                self.push(0, FileSystem::Outer(self.outer.describe(mount, &top)?)),
                PathBuf::new(),
            ),
            (None, None) => self.own_system(mount, known)?,
        };
        self.table.mounts.push(Mount {
            system,
            top,
            parent,
            point: mount.point.clone(),
            flags,
            is_loose,
            directory,
        });
        Ok(Some(self.table.mounts.len() - 1))
    }

    fn part_of_plain(&self, mount: &MountInfo) -> Option<(VolumeId, PathBuf)> {
        let mut plain = self.nest.plain.iter().filter(|it| it.1 == mount.device);
        plain.find_map(|(id, _, base)| Some((*id, Path::new("/").join(mount.top.strip_prefix(base).ok()?))))
    }

    /// The mount that shows the same part of a volume on top of this one. A volume that has left was covered by
    /// its view, and only that travels.
    fn successor(&self, mount: &MountInfo) -> Option<&'a MountInfo> {
        let part = |mount: &MountInfo| {
            let view = self.nest.volumes.iter().find(|it| it.1 == mount.device);
            view.map(|it| (it.0, mount.top.clone()))
                .or_else(|| self.part_of_plain(mount))
        };
        let children = self.all.iter().filter(|it| it.parent == mount.id && it.id != mount.id);
        let [only] = Vec::from_iter(children)[..] else {
            return None;
        };
        (only.point == mount.point && part(mount).is_some_and(|it| Some(it) == part(only))).then_some(only)
    }

    /// See [`Mount::directory`]. inotify(7) reports all renames on the node of a file root.
    fn directory_of(&self, mount: &MountInfo, parent: &Mount) -> io::Result<Option<u64>> {
        let is_in_view = self
            .all
            .iter()
            .any(|it| it.id == mount.parent && it.kind == "fuse.dunlin");
        let stays = self.table.outer(parent).is_none_or(|it| it.served.is_some());
        if !is_in_view || !stays || mount.point.ancestors().take(2).any(|it| it == parent.point) {
            return Ok(None);
        }
        let (top, directory) = open_point(self.root, &mount.point)?;
        (place_of(top)?.0 == mount.id)
            .then_some(Some(directory))
            .ok_or_else(just_renamed)
    }

    fn push(&mut self, device: u64, system: FileSystem) -> usize {
        self.devices.push(device);
        self.table.systems.push(system);
        self.devices.len() - 1
    }

    /// Also returns what the mount shows of it. Only the widest part of a tmpfs travels that any mount shows.
    fn own_system(&mut self, mount: &MountInfo, known: Option<FileSystem>) -> io::Result<(usize, PathBuf)> {
        let (kind, options) = (mount.kind.clone(), mount.options.clone());
        let same = self.all.iter().filter(|it| it.device == mount.device);
        let base = same
            .clone()
            .map(|it| &*it.top)
            .min()
            .filter(|_| known.is_none() && kind == "tmpfs")
            .unwrap_or(Path::new("/"));
        let partial = || io::Error::other("only a part of its tmpfs can be seen");
        let top = Path::new("/").join(mount.top.strip_prefix(base).map_err(|_| partial())?);
        if let Some(system) = self.devices.iter().position(|it| *it == mount.device) {
            return Ok((system, top));
        }
        let system = match known {
            Some(system) => system,
            None if KERNEL_KINDS.contains(&&*kind) => FileSystem::Kernel { kind, options },
            None if kind == "tmpfs" => {
                let widest = same
                    .clone()
                    .filter(|it| it.top == base)
                    .find_map(|it| visible(self.root, it).ok()?)
                    .ok_or_else(partial)?;
                let alone = in_mounts(self.namespace, || copy_of(widest)).map_err(|_| partial())?;
                let is_writable = options.starts_with("rw");
                let is_shm = same
                    .map(|it| (&*it.point, &*it.top))
                    .eq([(Path::new("/dev/shm"), base)]);
                let mut extent = if is_writable && is_shm {
                    Extent::Outline
                } else {
                    Extent::Small
                };
                let files = match tmpfs::read(&alone, extent) {
                    Err(error) if error.kind() == io::ErrorKind::FileTooLarge && matches!(extent, Extent::Small) => {
                        extent = Extent::Hollow;
                        tmpfs::read(&alone, extent)
                    }
                    files => files,
                }?;
                // The freeze reads only those again that can change, or lack their content.
                if is_writable || matches!(extent, Extent::Hollow) {
                    self.writable.insert(self.devices.len(), (alone, extent));
                }
                FileSystem::Tmpfs { options, files }
            }
            None => {
                return Err(io::Error::other(format!(
                    "it is of {kind}, and only this namespace has it"
                )));
            }
        };
        Ok((self.push(mount.device, system), top))
    }
}

impl Reading {
    /// `list` is the namespace's mountinfo. An error names what cannot move.
    pub fn of(
        namespace: BorrowedFd<'_>,
        (root, list): (&OwnedFd, File),
        nest: &NestMounts<'_>,
        owner: Option<u64>,
    ) -> io::Result<Reading> {
        let text = whole(&list)?;
        let all = &Vec::from_iter(mounts::parse(&text));
        if all.len() > MAX_MOUNTS {
            return Err(io::Error::other(format!("it has more than {MAX_MOUNTS} mounts")));
        }
        let renames = Renames::watch(root, &above_points(all))?;
        let mut reader = Reader {
            namespace,
            root,
            nest,
            outer: Outer::of(nest)?,
            all,
            nests_devices: fstat(open_below(nest.root, "dev", AS_PATH)?)?.st_dev,
            table: MountTable {
                owner,
                ..MountTable::default()
            },
            devices: Vec::new(),
            writable: BTreeMap::new(),
        };
        let tops = all
            .iter()
            .filter(|it| all.iter().all(|other| other.id != it.parent || other.id == it.id));
        let (mut left, mut places) = (Vec::from_iter(tops.map(|it| (it, None, false))), BTreeMap::new());
        while let Some((mount, parent, in_hidden)) = left.pop() {
            let stack = Vec::from_iter(std::iter::successors(Some(mount), |it| reader.successor(it)).take(MAX_MOUNTS));
            let mount = stack.last().copied().unwrap_or(mount);
            let place = reader.add(mount, parent, in_hidden).map_err(at(&mount.point))?;
            // A mount hides its deeper siblings, so those come first.
            let mut children = Vec::from_iter(all.iter().filter(|it| it.parent == mount.id && it.id != mount.id));
            children.sort_by_key(|it| &it.point);
            left.extend(children.into_iter().map(|it| (it, place.or(parent), place.is_none())));
            places.extend(stack.iter().map(|it| (it.id, place)));
        }
        let Reader {
            outer,
            mut table,
            devices,
            writable,
            ..
        } = reader;
        let count = table.mounts.len();
        outer.complete(&mut table)?;
        if let Some(more) = table.mounts.get(count) {
            return Err(at(&more.point)(io::Error::other(
                "it lacks the mount that the node has there",
            )));
        }
        let is_absent =
            |path: &&str| open_below(root, path, AS_PATH).is_err_and(|it| it.kind() == io::ErrorKind::NotFound);
        table.absent = guarded_paths().filter(is_absent).map(String::from).collect();
        let outside = outer
            .mounts
            .iter()
            .chain(&mounts_of(nest.namespace)?)
            .map(|it| it.id)
            .collect();
        Ok(Reading {
            table: Arc::new(table),
            list,
            mounts: all.clone(),
            text,
            renames,
            devices,
            writable,
            places,
            outside,
        })
    }

    /// Fails if one of these processes has mounted a file system that the destination would make anew.
    pub fn unless_shared(self, others: &[i32]) -> io::Result<Reading> {
        let lists = Vec::from_iter(
            others
                .iter()
                .filter_map(|host| ProcDir::process(*host).bytes("mountinfo").ok()),
        );
        let theirs = Vec::from_iter(lists.iter().flat_map(|it| mounts::parse(it)).map(|it| it.device));
        let is_shared = |mount: &&Mount| {
            let is_own = match &self.table.systems[mount.system] {
                FileSystem::Kernel { kind, .. } => kind == "proc" || kind == "devpts",
                system => matches!(system, FileSystem::Tmpfs { .. }),
            };
            is_own && theirs.contains(&self.devices[mount.system])
        };
        match self.table.mounts.iter().find(is_shared) {
            Some(mount) => Err(at(&mount.point)(io::Error::other("another mount namespace has it too"))),
            None => Ok(self),
        }
    }

    /// See [`Viewers::check`].
    pub fn seen_by(self, viewers: Viewers, root: &OwnedFd) -> io::Result<Reading> {
        self.mounts
            .iter()
            .filter(|it| self.devices.contains(&it.device))
            .try_for_each(|it| viewers.check(root, it))?;
        Ok(self)
    }

    /// See [`Sandbox::tmpfs_changes`](super::Sandbox::tmpfs_changes).
    pub fn tmpfs_changes(&self, used: &BTreeSet<FileId>) -> io::Result<Option<TmpfsChanges>> {
        let mut changes = Vec::new();
        let mut room = tmpfs::MAX_BYTES;
        for (system, (top, planned)) in &self.writable {
            let new = match planned {
                Extent::Small => tmpfs::read(top, Extent::Small).ok(),
                Extent::Hollow | Extent::Outline | Extent::Without(..) => {
                    match tmpfs::read(top, Extent::Without(used, room)) {
                        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => return Err(error),
                        new => new
                            .ok()
                            .inspect(|files| room -= files.iter().map(tmpfs::weight).sum::<usize>()),
                    }
                }
            };
            match self.table.tmpfs(*system).zip(new) {
                Some((old, new)) if old == &new[..] => {}
                Some((old, new)) if tmpfs::can_update(old, &new) => changes.push((*system, new)),
                _ => return Ok(None),
            }
        }
        Ok(Some(TmpfsChanges(changes)))
    }

    /// The device number of the tmpfs that a path leads into, if that travels and can be written.
    pub fn tmpfs_at(&self, path: &Path) -> Option<u64> {
        let place = (*self.places.get(&mount_of(&self.mounts, path)?)?)?;
        let system = self.table.mounts[place].system;
        self.writable.contains_key(&system).then(|| self.devices[system])
    }

    /// Whether the mounts are still the same.
    pub fn is_current(&self) -> io::Result<bool> {
        Ok(whole(&self.list)? == self.text && !self.renames.has_any())
    }
}

/// The directories between each visible mount and its parent, unless the kernel names them.
fn above_points(all: &[MountInfo]) -> BTreeSet<&Path> {
    let shown = all.iter().filter(|it| mount_of(all, &it.point) == Some(it.id));
    let pairs = shown.filter_map(|it| {
        Some((
            it,
            all.iter()
                .find(|parent| parent.id == it.parent && !KERNEL_KINDS.contains(&&*parent.kind))?,
        ))
    });
    pairs
        .flat_map(|(it, parent)| it.point.ancestors().take_while(|path| *path != parent.point).skip(1))
        .collect()
}

/// Fails for a mount that cannot be made again, whatever its file system.
fn flags_of(mount: &MountInfo) -> io::Result<MountFlags> {
    if mount.top.to_str().is_none_or(|it| it.ends_with("//deleted")) || mount.point.to_str().is_none() {
        return Err(io::Error::other("what it shows was deleted, or its path is not UTF-8"));
    }
    let mut flags = MountFlags::empty();
    for word in mount.flags.split(',').chain(mount.options.split(',').take(1)) {
        flags |= match word {
            "rw" => MountFlags::empty(),
            "ro" => MountFlags::RDONLY,
            "nosuid" => MountFlags::NOSUID,
            "nodev" => MountFlags::NODEV,
            "noexec" => MountFlags::NOEXEC,
            "noatime" => MountFlags::NOATIME,
            "nodiratime" => MountFlags::NODIRATIME,
            "relatime" => MountFlags::RELATIME,
            "nosymfollow" => MountFlags::NOSYMFOLLOW,
            _ => return Err(io::Error::other(format!("it has the option {word}"))),
        };
    }
    flags.set(
        MountFlags::STRICTATIME,
        !flags.intersects(MountFlags::NOATIME | MountFlags::RELATIME),
    );
    Ok(flags)
}
