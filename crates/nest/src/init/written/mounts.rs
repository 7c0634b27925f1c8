//! The mounts on which writes are recorded, and the translation between their paths and the names that fanotify reports.
//!
//! No descriptor of a mount is kept, because it would make umount(8) fail. The overlays of a lab cannot be watched, so
//! their upper directories stand in.

use crate::init::build::Layers;
use dunlin_sys::handle::{self, Handle};
use dunlin_sys::procfs::{ProcDir, mounts};
use dunlin_sys::write_watch::{NameChange, NameWatch};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxFlags, openat2, statx};
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

pub const LIST: &str = "/proc/self/mountinfo";

/// The file systems whose calls wait for no server.
const LOCAL: [&str; 12] = [
    "ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "jfs", "vfat", "tmpfs", "overlay",
];
const KERNEL_TREES: [&str; 3] = ["/proc", "/sys", "/dev"];
const AS_DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Name {
    file_system: u64,
    directory: Handle,
    entry: OsString,
}

impl Name {
    pub fn of(change: NameChange<'_>) -> Name {
        Name {
            file_system: change.file_system,
            directory: change.directory,
            entry: OsStr::from_bytes(change.name).into(),
        }
    }
}

#[derive(Debug)]
pub struct Mounts {
    /// Nothing at or below these paths is recorded.
    pub except: Vec<PathBuf>,
    /// Whether opens are reported too.
    pub has_opens: bool,
    /// The same holds for these. A volume has its view mounted, also below its plain directory.
    volumes: Vec<PathBuf>,
    layers: Layers,
    /// A bind mount of a directory comes before the mount of its whole file system.
    watched: Vec<Mount>,
}

#[derive(Debug)]
struct Mount {
    point: PathBuf,
    device: u64,
    file_system: u64,
}

impl Mounts {
    pub fn new(layers: Layers) -> Mounts {
        Mounts {
            except: Vec::new(),
            has_opens: false,
            volumes: Vec::new(),
            layers,
            watched: Vec::new(),
        }
    }

    /// Watches the present mounts, as far as the kernel can.
    pub fn watch(&mut self, watch: &NameWatch) {
        let Ok(list) = std::fs::read(LIST) else { return };
        self.volumes = mounts::parse(&list)
            .filter(|it| it.kind == "fuse.dunlin")
            .map(|it| it.point)
            .collect();
        // A later mount covers an earlier one.
        let all = HashMap::<_, _>::from_iter(mounts::parse(&list).map(|it| (it.point.clone(), it)));
        let is_local = |it: &mounts::MountInfo| LOCAL.contains(&&*it.kind);
        let remote = all.values().filter(|it| !is_local(it) && it.point != Path::new("/"));
        let except = self
            .except
            .iter()
            .chain(&self.volumes)
            .chain(remote.map(|it| &it.point))
            .map(PathBuf::as_path);
        let except = Vec::from_iter(except.chain(KERNEL_TREES.map(Path::new)));
        let mut wanted = Vec::from_iter(all.values().filter(|it| is_local(it)));
        wanted.retain(|it| !except.iter().any(|top| it.point.starts_with(top)));
        wanted.sort_by_key(|it| (std::cmp::Reverse(it.top.components().count()), it.id));
        let watch = |it: &mounts::MountInfo| {
            Some(Mount {
                file_system: watch.add_file_system(self.top(&it.point)?, self.has_opens).ok()?,
                point: it.point.clone(),
                device: it.device,
            })
        };
        self.watched = wanted.into_iter().filter_map(watch).collect();
    }

    pub fn devices(&self) -> Vec<u64> {
        self.watched.iter().map(|it| it.device).collect()
    }

    /// The names that exist, with their paths in the nest.
    pub fn paths_of(&self, names: impl IntoIterator<Item = Name>) -> Vec<(Name, PathBuf)> {
        let mut by_directory = HashMap::<_, Vec<Name>>::new();
        for name in names {
            let directory = (name.file_system, name.directory.clone());
            by_directory.entry(directory).or_default().push(name);
        }
        let mut found = Vec::new();
        for ((file_system, directory), names) in by_directory {
            let mut mounts = self.watched.iter().filter(|it| it.file_system == file_system);
            let Some((directory, path)) = mounts.find_map(|mount| self.open(mount, &directory)) else {
                continue;
            };
            if self.except.iter().chain(&self.volumes).any(|top| path.starts_with(top)) {
                continue;
            }
            // The name may be the mount point of a file system whose server is silent.
            let how = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
            let exists = |name: &Name| statx(&directory, &name.entry, how, StatxFlags::empty()).is_ok();
            found.extend(names.into_iter().filter(exists).map(|name| {
                let path = path.join(&name.entry);
                (name, path)
            }));
        }
        found
    }

    /// `None` if the path is on no watched mount.
    pub fn name_of(&self, path: &Path) -> Option<Name> {
        let (parent, entry) = (path.parent()?, path.file_name()?.to_owned());
        let above = self.watched.iter().filter(|it| parent.starts_with(&it.point));
        let mount = above.max_by_key(|it| it.point.as_os_str().len())?;
        let below = Path::new(".").join(parent.strip_prefix(&mount.point).ok()?);
        let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let directory = openat2(self.top(&mount.point)?, below, AS_DIRECTORY, Mode::empty(), within).ok()?;
        Some(Name {
            file_system: mount.file_system,
            directory: handle::of(directory.as_fd()).ok()?,
            entry,
        })
    }

    /// A directory and its path in the nest, if this mount shows it.
    fn open(&self, mount: &Mount, directory: &Handle) -> Option<(OwnedFd, PathBuf)> {
        let path = |fd: &OwnedFd| ProcDir::own().link(&format!("fd/{}", fd.as_raw_fd())).ok();
        let top = self.top(&mount.point)?;
        let directory = handle::open(top.as_fd(), directory).ok()?;
        let below = path(&directory)?.strip_prefix(path(&top)?).ok()?.to_owned();
        Some((directory, mount.point.join(below)))
    }

    fn top(&self, point: &Path) -> Option<OwnedFd> {
        match self.layers.get(point) {
            Some(upper) => upper.as_fd().try_clone_to_owned().ok(),
            None => openat2(CWD, point, AS_DIRECTORY, Mode::empty(), ResolveFlags::NO_SYMLINKS).ok(),
        }
    }
}
