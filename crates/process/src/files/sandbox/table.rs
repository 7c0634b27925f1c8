//! The form in which a mount namespace travels.

use dunlin_proto::volumes::VolumeId;
use rustix::fs::{self, Mode, OFlags, ResolveFlags};
use rustix::mount::{OpenTreeFlags, open_tree};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

pub(super) const AS_PATH: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
/// The file systems that the kernel fills.
pub(super) const KERNEL_KINDS: [&str; 4] = ["proc", "sysfs", "devpts", "mqueue"];
/// The files of the nest's /dev that are alike on all nodes.
pub(super) const DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];

/// What a nest has to mount.
#[derive(Debug)]
pub struct NestMounts<'a> {
    /// Its mount namespace.
    pub namespace: BorrowedFd<'a>,
    /// Its root directory.
    pub root: BorrowedFd<'a>,
    /// Its volumes, each with its device number and its top directory.
    pub volumes: Vec<(VolumeId, u64, BorrowedFd<'a>)>,
}

/// The mounts of a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountTable {
    pub(super) systems: Vec<FileSystem>,
    /// In an order in which they can be made. The first is the root.
    pub(super) mounts: Vec<Mount>,
    /// The [guarded paths](dunlin_proto::containers::guarded_paths) that the source's kernel lacks. Nobody could have masked them.
    pub(super) absent: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FileSystem {
    Volume(VolumeId),
    /// The nest's /dev.
    Devices,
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
}

impl MountTable {
    /// The volumes that it shows.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        (0..self.systems.len()).filter_map(|system| self.volume(system))
    }

    /// The mount points that lie in volumes, each with its path in that.
    pub fn points_in_volumes(&self) -> impl Iterator<Item = (VolumeId, PathBuf)> {
        self.mounts.iter().filter_map(|mount| {
            let parent = self.mounts.get(mount.parent?)?;
            Some((
                self.volume(parent.system)?,
                parent.top.join(mount.point.strip_prefix(&parent.point).ok()?),
            ))
        })
    }

    pub(crate) fn kernel_kinds(&self) -> impl Iterator<Item = Option<&str>> {
        self.systems.iter().map(|system| match system {
            FileSystem::Kernel { kind, .. } => KERNEL_KINDS.into_iter().find(|known| known == kind),
            _ => None,
        })
    }

    fn volume(&self, system: usize) -> Option<VolumeId> {
        match self.systems.get(system)? {
            FileSystem::Volume(id) => Some(*id),
            _ => None,
        }
    }
}

/// Opens a path as if `top` were the root directory. No link is followed.
pub(super) fn open_below(top: impl AsFd, path: impl AsRef<Path>, how: OFlags) -> io::Result<OwnedFd> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    Ok(fs::openat2(
        top,
        Path::new("/").join(path),
        how,
        Mode::empty(),
        resolve,
    )?)
}

/// A new mount of such a path, without the mounts below it.
pub(super) fn bind(top: impl AsFd, path: impl AsRef<Path>) -> io::Result<OwnedFd> {
    let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    Ok(open_tree(open_below(top, path, AS_PATH)?, "", how)?)
}

/// Says which mount an error is about.
pub(super) fn at(point: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", point.display()))
}
