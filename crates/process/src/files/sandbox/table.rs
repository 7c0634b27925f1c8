//! The form in which a mount namespace travels.

use crate::files::{FileRef, NestFiles};
use dunlin_proto::volumes::VolumeId;
use rustix::mount::MountFlags;
use serde::{Deserialize, Serialize};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The file systems that the kernel fills.
pub(super) const KERNEL_KINDS: [&str; 4] = ["proc", "sysfs", "devpts", "mqueue"];
/// The files of the nest's /dev that are alike on all nodes.
pub(super) const DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];

/// A volume with its device number and its top directory.
pub(super) type VolumeTop<'a> = (VolumeId, u64, BorrowedFd<'a>);

/// What a nest has to mount.
#[derive(Debug)]
pub struct NestMounts<'a> {
    /// Its mount namespace.
    pub namespace: BorrowedFd<'a>,
    /// Its root directory.
    pub root: BorrowedFd<'a>,
    /// The files around the sandbox.
    pub outer: &'a NestFiles<'a>,
    /// The views of its volumes.
    pub volumes: Vec<VolumeTop<'a>>,
    /// Those that this node owns, each with the device of its own directory, and its path on that file system.
    pub plain: Vec<(VolumeId, u64, &'a Path)>,
    /// The directories of those that a new sandbox gets without the view.
    pub plain_tops: Vec<VolumeTop<'a>>,
    /// Whether the sandbox is made again on this node.
    pub stays: bool,
}

/// The mounts of a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountTable {
    pub(super) systems: Vec<FileSystem>,
    /// In an order in which they can be made. The first is the root.
    pub(super) mounts: Vec<Mount>,
    /// The [guarded paths](dunlin_proto::containers::guarded_paths) that the source's kernel lacks. Nobody could have masked them.
    pub(super) absent: Vec<String>,
    /// The id of its user namespace, if a member may use that to mount.
    pub owner: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FileSystem {
    Volume(VolumeId),
    /// The nest's /dev.
    Devices,
    /// A file or directory that a process outside the sandbox has too.
    Outer(FileRef),
    Kernel {
        kind: String,
        options: String,
    },
    Tmpfs {
        options: String,
        files: Vec<TmpfsFile>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mount {
    /// A place in [`MountTable::systems`].
    pub system: usize,
    /// What it shows of that.
    pub top: PathBuf,
    /// An earlier place in [`MountTable::mounts`].
    pub parent: Option<usize>,
    pub point: PathBuf,
    /// Those of mount(2).
    pub flags: u32,
    /// Whether root of its user namespace may take it off, and would uncover no other mount by that.
    pub is_loose: bool,
    /// The inode number of the directory of its point, without tags, if another node can rename that unnoticed.
    #[serde(default)]
    pub directory: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TmpfsFile {
    pub path: Vec<u8>,
    pub mode: u32,
    pub owner: (u32, u32),
    pub device: u64,
    pub modified: (i64, i64),
    /// The target, for a symbolic link.
    #[serde(with = "dunlin_proto::bytes")]
    pub content: Vec<u8>,
    /// The length of a regular file. It exceeds that of `content` while the content is left for the freeze.
    pub length: u64,
}

/// All files of each tmpfs that has changed since its table was read, with its place among the file systems there.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TmpfsChanges(pub(super) Vec<(usize, Vec<TmpfsFile>)>);

impl TmpfsChanges {
    /// Whether none has changed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl MountTable {
    /// The volumes that it shows.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        (0..self.systems.len()).filter_map(|system| self.volume(system))
    }

    /// The points of the mounts that show those.
    pub fn volume_points(&self) -> impl Iterator<Item = &[u8]> {
        let of_volumes = self.mounts.iter().filter(|mount| self.volume(mount.system).is_some());
        of_volumes.map(|mount| mount.point.as_os_str().as_bytes())
    }

    /// The mount points that lie in volumes or in the file root, each with its path there.
    pub fn served_points(&self) -> impl Iterator<Item = (Option<VolumeId>, PathBuf)> {
        self.mounts.iter().filter_map(|mount| {
            let parent = self.mounts.get(mount.parent?)?;
            let rest = mount.point.strip_prefix(&parent.point).ok()?;
            match self.outer(parent) {
                Some(file) => file.is_of_root().then(|| (None, file.as_path().join(rest))),
                None => Some((Some(self.volume(parent.system)?), parent.top.join(rest))),
            }
        })
    }

    /// Whether it shows files of a node, apart from those of the kernel.
    pub fn has_outer_files(&self) -> bool {
        self.mounts
            .iter()
            .filter_map(|it| self.outer(it))
            .any(|it| !it.is_in_kernel_tree())
    }

    /// The mount point and the path of each mount for which the destination takes its own files at that path.
    pub fn binds_by_path(&self) -> impl Iterator<Item = (&Path, &Path)> {
        self.mounts.iter().filter_map(|mount| {
            let file = self.outer(mount)?;
            let is_nodes = file.served.is_none() && file.handle.is_none() && !file.is_in_kernel_tree();
            is_nodes.then(|| (&*mount.point, file.as_path()))
        })
    }

    /// Whether its root directory is a volume, as that of an image is.
    pub fn is_of_container(&self) -> bool {
        self.mounts
            .first()
            .is_some_and(|root| self.volume(root.system).is_some())
    }

    /// The path outside of the file that has this path inside. `None` if it is in a volume, a tmpfs or a file system of the kernel.
    pub fn path_outside(&self, inside: &Path) -> Option<PathBuf> {
        let mount = self.mounts.iter().rfind(|mount| inside.starts_with(&mount.point))?;
        let below = inside.strip_prefix(&mount.point).ok()?;
        Some(
            self.outer(mount)?
                .as_path()
                .components()
                .chain(below.components())
                .collect(),
        )
    }

    /// The paths outside that must exist before the mounts can be made: the tops of binds, and the points of mounts.
    pub fn needed_paths(&self) -> impl Iterator<Item = PathBuf> {
        self.mounts.iter().flat_map(|mount| {
            let top = self.outer(mount).map(|file| file.as_path().to_owned());
            let point = mount.parent.map(|parent| &self.mounts[parent]).and_then(|above| {
                Some(
                    self.outer(above)?
                        .as_path()
                        .join(mount.point.strip_prefix(&above.point).ok()?),
                )
            });
            top.into_iter().chain(point)
        })
    }

    /// A runtime shows a container its own control group in place of each hierarchy. This puts these groups there, read-only.
    pub fn show_groups(&mut self, groups: &[&Path]) {
        for mount in self
            .mounts
            .iter_mut()
            .filter(|it| it.point.starts_with("/sys/fs/cgroup"))
        {
            if let Some(FileSystem::Outer(file)) = self.systems.get_mut(mount.system)
                && file.as_path().parent().is_some_and(|it| it.starts_with(&mount.point))
                && let Some(group) = groups.iter().find(|it| it.starts_with(&mount.point))
            {
                file.path = group.as_os_str().as_bytes().to_vec();
                mount.flags |= MountFlags::RDONLY.bits();
            }
        }
    }

    /// Where it shows shared file systems.
    pub(crate) fn shared_points(&self) -> Vec<PathBuf> {
        self.mounts
            .iter()
            .filter(|it| self.outer(it).is_some_and(|file| file.handle.is_some()))
            .map(|it| it.point.clone())
            .collect()
    }

    pub(super) fn outer(&self, mount: &Mount) -> Option<&FileRef> {
        match self.systems.get(mount.system)? {
            FileSystem::Outer(file) => Some(file),
            _ => None,
        }
    }

    pub(super) fn tmpfs(&self, system: usize) -> Option<&[TmpfsFile]> {
        match self.systems.get(system)? {
            FileSystem::Tmpfs { files, .. } => Some(files),
            _ => None,
        }
    }

    /// For each file system, its type if it is one that the kernel fills, such as proc.
    pub fn kernel_kinds(&self) -> impl Iterator<Item = Option<&str>> {
        self.systems.iter().map(|system| match system {
            FileSystem::Kernel { kind, .. } => KERNEL_KINDS.into_iter().find(|known| known == kind),
            _ => None,
        })
    }

    pub(super) fn volume(&self, system: usize) -> Option<VolumeId> {
        match self.systems.get(system)? {
            FileSystem::Volume(id) => Some(*id),
            _ => None,
        }
    }
}
