//! The mounts by which a sandbox shows the files around it: those of its file root, of shared file systems and of the kernel.

use super::paths::{enter, open_same, place_of, visible, whole};
use super::table::{DEVICES, FileSystem, Mount, MountTable, NestMounts};
use crate::files::{FileError, FileRef, NestFiles, Use, proc_fd};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::mounts::{self, MountInfo};
use dunlin_sys::rights::Rights;
use rustix::fs::{FileType, OFlags};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The mount namespace of the file root.
pub(super) struct Outer<'a> {
    pub namespace: BorrowedFd<'a>,
    /// Each comes after those above it.
    pub mounts: Vec<MountInfo>,
    files: &'a NestFiles<'a>,
    stays: bool,
}

/// All mounts of a namespace, also those outside the root directories of its members.
pub fn mounts_of(namespace: BorrowedFd<'_>) -> io::Result<Vec<MountInfo>> {
    Ok(mounts::parse(&whole(&enter(namespace)?.1)?).collect())
}

/// Whether a process can open more files of the /dev below `root` than [`DEVICES`].
pub fn shows_devices(root: BorrowedFd<'_>, process: &ProcDir) -> bool {
    let device = rustix::fs::statat(root, "dev", rustix::fs::AtFlags::empty()).map(|it| it.st_dev);
    let all = File::open(process.path("ns/mnt"))
        .and_then(|it| mounts_of(it.as_fd()))
        .unwrap_or_default();
    all.iter().any(|it| {
        Ok(it.device) == device && !it.flags.contains("nodev") && !DEVICES.iter().any(|name| it.top.ends_with(name))
    })
}

impl<'a> Outer<'a> {
    pub fn of(nest: &NestMounts<'a>) -> io::Result<Outer<'a>> {
        let namespace = nest.outer.file_root().map_or(nest.namespace, |it| it.namespace());
        let mut mounts = mounts_of(namespace)?;
        mounts.sort_by(|one, other| one.point.cmp(&other.point));
        Ok(Outer {
            namespace,
            mounts,
            files: nest.outer,
            stays: nest.stays,
        })
    }

    /// Finds the top of a sandbox's mount out here.
    pub fn describe(&self, mount: &MountInfo, top: &OwnedFd) -> io::Result<FileRef> {
        let same = self.mounts.iter().filter(|it| it.device == mount.device);
        let mut paths =
            Vec::from_iter(same.filter_map(|it| Some(it.point.join(mount.top.strip_prefix(&it.top).ok()?))));
        paths.sort_by_key(|it| *it != mount.point);
        let found = paths.iter().find_map(|path| open_same(self.files.root(), path, top));
        let file = self.files.describe(&proc_fd(
            &found.ok_or_else(|| io::Error::other("no path outside the namespace leads to it"))?,
        ))?;
        let is_device = matches!(
            FileType::from_raw_mode(file.mode),
            FileType::CharacterDevice | FileType::BlockDevice
        );
        if is_device && !file.path.ends_with(b"/ptmx") {
            return Err(io::Error::other("it shows devices of this machine"));
        }
        let is_nodes = file.served.is_none() && file.handle.is_none() && !file.is_in_kernel_tree();
        if is_nodes && mount.flags.starts_with("rw") && !self.stays && !self.is_usual(mount) {
            return Err(io::Error::other(
                "it is writable, in no volume, and would stay on this node",
            ));
        }
        Ok(file)
    }

    /// Whether any program that keeps its files gets the destination's mount there.
    fn is_usual(&self, mount: &MountInfo) -> bool {
        let shares_all = || {
            self.files
                .describe(&proc_fd(&self.files.root()))
                .is_ok_and(|it| it.handle.is_some())
        };
        (self.files.follows().is_some() || shares_all())
            && self
                .mounts
                .iter()
                .any(|it| (it.device, &it.top, &it.point) == (mount.device, &mount.top, &mount.point))
    }

    /// Opens such a top on the destination. `None` for a mount that only some machines have.
    pub fn find(&self, file: &FileRef, mount: &Mount, rights: &Rights) -> io::Result<Option<OwnedFd>> {
        let failed = |error| io::Error::other(format!("it {error}"));
        let is_optional = file.served.is_none()
            && file.handle.is_none()
            && (file.as_path() == mount.point || file.as_path().starts_with("/sys/fs/cgroup"))
            && (file.is_in_kernel_tree() || self.files.follows().is_some());
        let found = match self.files.path(file, OFlags::empty(), rights) {
            Err(FileError::Open(error)) if is_optional && error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(FileError::Forbidden(_)) if is_optional => return Ok(None),
            found => found.map_err(failed)?,
        };
        if file.handle.is_some() && !file.is_in_kernel_tree() {
            let same = self
                .files
                .open(file, OFlags::PATH | OFlags::NONBLOCK, Use::Identity, rights)
                .map_err(failed)?;
            if place_of(same)?.1 != place_of(&found)?.1 {
                return Err(failed(FileError::Replaced));
            }
        }
        Ok(Some(found))
    }

    /// Adds the mounts of this node that lie below those of the table, and are not covered there. A view on the source may have
    /// shown them as plain directories.
    pub fn complete(&self, table: &mut MountTable) -> io::Result<()> {
        let mut index = 0;
        let view = self.files.file_root().filter(|it| it.view().is_some());
        while let Some(above) = table.mounts.get(index).cloned() {
            let path = table
                .outer(&above)
                .filter(|it| it.is_of_root())
                .map(|it| it.as_path().to_owned());
            for below in self
                .mounts
                .iter()
                .filter(|it| view.is_none_or(|view| view.shows(it.device)))
            {
                let Some(rest) = path
                    .as_ref()
                    .filter(|it| **it != below.point)
                    .and_then(|it| below.point.strip_prefix(it).ok())
                else {
                    continue;
                };
                let point = above.point.join(rest);
                let covers = table
                    .mounts
                    .iter_mut()
                    .filter(|it| it.parent == Some(index) && point.starts_with(&it.point));
                let mut is_covered = false;
                for cover in covers {
                    (cover.is_loose, is_covered) = (false, true);
                }
                if !is_covered && let Some(top) = visible(self.files.root(), below)? {
                    table.mounts.push(Mount {
                        system: table.systems.len(),
                        parent: Some(index),
                        point,
                        is_loose: false,
                        directory: None,
                        ..above.clone()
                    });
                    table
                        .systems
                        .push(FileSystem::Outer(self.files.describe(&proc_fd(&top))?));
                }
            }
            index += 1;
        }
        Ok(())
    }
}
