//! The mounts on which writes are recorded, and the translation between their paths and the names that fanotify reports.
//!
//! No descriptor of a mount is kept, because it would make umount(8) fail. The overlays of a lab cannot be watched, so
//! their upper directories stand in.

use crate::init::build::Layers;
use dunlin_proto::traces::Marks;
use dunlin_sys::handle::{self, Handle};
use dunlin_sys::procfs::{ProcDir, mounts};
use dunlin_sys::write_watch::{NameChange, NameWatch, WriteWatch};
use rustix::fs::{
    self, AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, StatVfsMountFlags, StatxFlags, openat2, statx,
};
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const LIST: &str = "/proc/self/mountinfo";

/// The file systems whose calls wait for no server.
const LOCAL: [&str; 16] = [
    "ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "jfs", "nilfs2", "vfat", "exfat", "ntfs3",
    "tmpfs", "ramfs", "overlay",
];
/// The name by which fanotify reports a directory itself.
const ITSELF: &str = ".";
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

    /// The name that stands for its directory.
    pub fn directory(&self) -> Name {
        Name {
            file_system: self.file_system,
            directory: self.directory.clone(),
            entry: ITSELF.into(),
        }
    }

    pub fn is_directory_itself(&self) -> bool {
        self.entry == ITSELF
    }
}

/// What has a name at present.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    Present,
    Absent,
    /// A lab's overlay hides a file of the machine by it.
    Whiteout,
    /// A lab's overlay has copied a directory of the machine, because something below it has changed.
    CopiedUp,
}

/// What tells of changes.
#[derive(Debug)]
pub struct Watches {
    pub names: NameWatch,
    /// For the file systems that cannot report names.
    pub writes: WriteWatch,
    /// The nest's `mountinfo`, which announces new mounts.
    pub list: File,
}

impl Watches {
    pub fn new() -> io::Result<Watches> {
        Ok(Watches {
            names: NameWatch::lossless()?,
            writes: WriteWatch::new()?,
            list: File::open(LIST)?,
        })
    }
}

#[derive(Debug)]
pub struct Mounts {
    /// Nothing at or below these paths is recorded.
    pub except: Vec<PathBuf>,
    /// Whether opens are reported too.
    pub has_opens: bool,
    /// Whether programs can change the root file system, and it does not report names.
    pub lacks_root: bool,
    /// The mounts that are not local. A volume has its view mounted, also below its plain directory.
    remote: Vec<PathBuf>,
    layers: Layers,
    /// A bind mount of a directory comes before the mount of its whole file system.
    watched: Vec<Mount>,
}

#[derive(Debug)]
struct Mount {
    point: PathBuf,
    device: u64,
    file_system: u64,
    is_volatile: bool,
}

impl Mounts {
    pub fn new(layers: Layers) -> Mounts {
        Mounts {
            except: Vec::new(),
            has_opens: false,
            lacks_root: false,
            remote: Vec::new(),
            layers,
            watched: Vec::new(),
        }
    }

    /// Watches the present mounts, as far as the kernel can.
    pub fn watch(&mut self, watches: &Watches) {
        let Ok(list) = std::fs::read(LIST) else { return };
        // A later mount covers an earlier one.
        let all = HashMap::<_, _>::from_iter(mounts::parse(&list).map(|mount| (mount.point.clone(), mount)));
        let (mut local, remote): (Vec<_>, Vec<_>) = all.into_values().partition(|mount| LOCAL.contains(&&*mount.kind));
        let volumes = mounts::parse(&list).filter(|mount| mount.kind == "fuse.dunlin");
        let remote = remote.into_iter().chain(volumes).map(|mount| mount.point);
        self.remote = remote.filter(|point| point.parent().is_some()).collect();
        self.remote
            .retain(|point| !KERNEL_TREES.iter().any(|top| point.starts_with(top)));
        local.retain(|mount| !self.is_excepted(&mount.point));
        local.sort_by_key(|mount| (std::cmp::Reverse(mount.top.components().count()), mount.id));

        let (mut watched, mut others) = (Vec::new(), Vec::new());
        for mount in local {
            let Some(top) = self.top(&mount.point) else { continue };
            match watches.names.add_file_system(&top, self.has_opens) {
                Ok(file_system) => watched.push(Mount {
                    is_volatile: mount.kind == "tmpfs",
                    point: mount.point,
                    device: mount.device,
                    file_system,
                }),
                Err(_) => others.push((mount, top)),
            }
        }
        self.lacks_root = false;
        for (mount, top) in others {
            let is_writable = fs::fstatvfs(&top).is_ok_and(|stat| !stat.f_flag.contains(StatVfsMountFlags::RDONLY));
            // A bind mount of a lab's overlay is watched through its upper directory.
            if is_writable && watched.iter().all(|other| other.device != mount.device) {
                match mount.point.parent() {
                    Some(_) => drop(watches.writes.add_mount(&top)),
                    None => self.lacks_root = true,
                }
            }
        }
        self.watched = watched;
    }

    /// The names that exist, with their paths in the nest.
    pub fn paths_of(&self, names: impl IntoIterator<Item = Name>) -> Vec<(Name, PathBuf)> {
        let seen = self.look_at(names.into_iter().map(|name| (name, Marks::default())));
        let present = |(name, sighting): (Name, Option<(PathBuf, Presence)>)| {
            let (path, presence) = sighting?;
            (presence == Presence::Present).then_some((name, path))
        };
        seen.into_iter().filter_map(present).collect()
    }

    /// The path of each name, and what is there. A name has none if its directory is gone, or is not recorded.
    pub fn look_at(&self, names: impl IntoIterator<Item = (Name, Marks)>) -> Vec<(Name, Option<(PathBuf, Presence)>)> {
        let mut by_directory = HashMap::<_, Vec<_>>::new();
        for (name, marks) in names {
            let directory = (name.file_system, name.directory.clone());
            by_directory.entry(directory).or_default().push((name, marks));
        }
        let mut seen = Vec::new();
        for ((file_system, directory), names) in by_directory {
            let opened = self.open(file_system, &directory);
            for (name, marks) in names {
                let sighting = opened
                    .as_ref()
                    .map(|(directory, path, is_layer)| match name.is_directory_itself() {
                        true => (path.clone(), Presence::Present),
                        false => (
                            path.join(&name.entry),
                            presence(directory, &name.entry, marks, *is_layer),
                        ),
                    });
                seen.push((name, sighting));
            }
        }
        seen
    }

    /// `None` if the directory of the path is on no watched mount.
    pub fn name_of(&self, path: &Path) -> Option<Name> {
        let entry = path.file_name()?.to_owned();
        let directory = self.directory_at(path.parent()?)?;
        Some(Name { entry, ..directory })
    }

    /// The name that stands for the directory with this path.
    pub fn directory_at(&self, path: &Path) -> Option<Name> {
        let mount = self.mount_of(path)?;
        let below = Path::new(".").join(path.strip_prefix(&mount.point).ok()?);
        let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let directory = openat2(self.top(&mount.point)?, below, AS_DIRECTORY, Mode::empty(), within).ok()?;
        Some(Name {
            file_system: mount.file_system,
            directory: handle::of(directory.as_fd()).ok()?,
            entry: ITSELF.into(),
        })
    }

    /// Whether a recorded file has this path. In a lab, it need not be in an upper directory.
    pub fn has(&self, path: &Path) -> bool {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        !self.is_excepted(path) && openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS).is_ok()
    }

    /// Whether a recorded file could have it, because its directory exists.
    pub fn may_have(&self, path: &Path) -> bool {
        !self.is_excepted(path) && self.has(path.parent().unwrap_or(path))
    }

    /// Whether a reboot removes the file at this path.
    pub fn is_volatile(&self, path: &Path) -> bool {
        self.mount_of(path).is_some_and(|mount| mount.is_volatile)
    }

    fn is_excepted(&self, path: &Path) -> bool {
        let named = self.except.iter().chain(&self.remote).map(PathBuf::as_path);
        named
            .chain(KERNEL_TREES.map(Path::new))
            .any(|top| path.starts_with(top))
    }

    fn mount_of(&self, path: &Path) -> Option<&Mount> {
        let above = self.watched.iter().filter(|mount| path.starts_with(&mount.point));
        let nearest = above.max_by_key(|mount| mount.point.as_os_str().len());
        nearest.filter(|_| !self.is_excepted(path))
    }

    /// A directory, its path in the nest, and whether it is in an upper directory.
    fn open(&self, file_system: u64, directory: &Handle) -> Option<(OwnedFd, PathBuf, bool)> {
        let mut mounts = self.watched.iter().filter(|mount| mount.file_system == file_system);
        let opened = mounts.find_map(|mount| self.open_in(mount, directory));
        opened.filter(|(_, path, _)| !self.is_excepted(path))
    }

    /// The same, if this mount shows it.
    fn open_in(&self, mount: &Mount, directory: &Handle) -> Option<(OwnedFd, PathBuf, bool)> {
        let top = self.top(&mount.point)?;
        let directory = handle::open(top.as_fd(), directory).ok()?;
        let below = path_of(&directory)?.strip_prefix(path_of(&top)?).ok()?.to_owned();
        let (own, of_top) = (fs::fstat(&directory).ok()?, fs::fstat(&top).ok()?);
        // The kernel shows "/" for a directory outside the mount, such as one of another subvolume.
        let is_top = (own.st_dev, own.st_ino) == (of_top.st_dev, of_top.st_ino);
        let is_shown = own.st_nlink > 0 && is_top == below.as_os_str().is_empty();
        let path = mount.point.join(below).components().collect();
        is_shown.then(|| (directory, path, self.layers.contains_key(&mount.point)))
    }

    fn top(&self, point: &Path) -> Option<OwnedFd> {
        match self.layers.get(point) {
            Some(upper) => upper.as_fd().try_clone_to_owned().ok(),
            None => openat2(CWD, point, AS_DIRECTORY, Mode::empty(), ResolveFlags::NO_SYMLINKS).ok(),
        }
    }
}

/// The path of the directory that has an open file.
pub fn directory_of(file: &OwnedFd) -> Option<PathBuf> {
    Some(path_of(file)?.parent()?.to_owned())
}

fn path_of(file: &OwnedFd) -> Option<PathBuf> {
    ProcDir::own().link(&format!("fd/{}", file.as_raw_fd())).ok()
}

fn presence(directory: &OwnedFd, entry: &OsStr, marks: Marks, is_layer: bool) -> Presence {
    // The name may be the mount point of a file system whose server is silent.
    let how = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    let Ok(stat) = statx(directory, entry, how, StatxFlags::TYPE) else {
        return Presence::Absent;
    };
    match FileType::from_raw_mode(stat.stx_mode.into()) {
        FileType::CharacterDevice if is_layer && (stat.stx_rdev_major, stat.stx_rdev_minor) == (0, 0) => {
            Presence::Whiteout
        }
        FileType::Directory if is_layer && marks.has(Marks::RENAMED) && is_copied_up(directory, entry) => {
            Presence::CopiedUp
        }
        _ => Presence::Present,
    }
}

/// overlayfs renames such a copy into place. It notes the origin of each, and the old name of one that a program has renamed.
fn is_copied_up(directory: &OwnedFd, entry: &OsStr) -> bool {
    let Ok(copy) = fs::openat(directory, entry, AS_DIRECTORY | OFlags::NOFOLLOW, Mode::empty()) else {
        return false;
    };
    let has = |name: &str| fs::fgetxattr(&copy, name, &mut [0u8; 0][..]).is_ok();
    has("trusted.overlay.origin") && !has("trusted.overlay.redirect")
}
