//! Describes the files of a nest to a peer, and finds the files that a peer has described.
//!
//! A file of the process's [file root](FileRoot) has a number. The others are found by their paths.
//!
//! A file is opened with root's rights only if it is proven to be the file that the process had open. Any other file is
//! opened with the process's own rights, and refused if a difference can be seen. See
//! `docs/design/files.md`.

mod arriving;
pub mod content;
mod copies;
mod deleted;
mod directories;
mod identity;
mod mounts;
mod names;
mod open;
mod private;
mod replaced;
mod root;
pub mod sandbox;

pub use arriving::ArrivingCopies;
pub use copies::{Copies, FileCopy};
pub(crate) use deleted::DeletedDirectories;
pub use directories::SharedDirectory;
pub use dunlin_sys::holders::identify;
pub use identity::{Apart, FileHandle, Provider, is_local};
pub(crate) use mounts::mount_points;
pub use mounts::on_each;
pub use mounts::{NfsMount, nfs_mounts};
pub use names::{DELETED, hidden_name};
pub(crate) use names::{MEMORY, SHM, TMPFS_MAGIC, is_in_shm, is_memory, is_silly};
pub use names::{Name, name_of};
pub use open::reopen;
pub use open::{FileError, Use};
pub use private::in_private_directory;
pub(crate) use replaced::is_installed;
pub use replaced::{Replaced, is_of_package, soname_of};
pub use root::{FileRoot, OffsetPlace, Record, RootView};

use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::handle;
use dunlin_sys::rights::Rights;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Statx, StatxFlags, fstatfs, makedev, openat2, statx};
use sandbox::Sandbox;
use serde::{Deserialize, Serialize};
use std::cell::OnceCell;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Identifies a file of the source while it is open, by device and inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FileId(pub u64, pub u64);

/// A hidden file that gets its own name when its process may run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renaming {
    /// Its present path.
    pub from: Vec<u8>,
    /// The path where programs look for it.
    pub to: Vec<u8>,
    /// The rights of the process's user.
    pub rights: Rights,
    /// Whether it replaces a file of that name.
    pub replaces: bool,
}

/// A description of a file that the other node can check.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileRef {
    /// The path from the nest's root directory.
    pub path: Vec<u8>,
    /// The size in bytes; 0 for a directory.
    pub size: u64,
    /// The time of the last modification in nanoseconds since 1970; 0 for a directory.
    pub modified_ns: i128,
    /// The file type and the permissions, as `st_mode`.
    pub mode: u32,
    /// The inode number. On a shared file system it is the same on every node.
    pub inode: u64,
    /// The device number, if the file is a device.
    pub device: u64,
    /// Identifies the file if it is on NFS, or on the mount of a directory that `shared` names.
    pub handle: Option<FileHandle>,
    /// Its number, if it is a file of the process's [file root](FileRoot), or of a volume.
    #[serde(default)]
    pub served: Option<u64>,
    /// That volume. Without a number, it moves along, and the file is [found in its copy](ArrivingCopies).
    #[serde(default)]
    pub volume: Option<VolumeId>,
    /// It is a deleted or [`Replaced`] file that a process executes or has mapped, and it travels as a copy. Or it is a
    /// deleted directory.
    #[serde(default)]
    pub carried: Option<FileId>,
    /// Whether it was opened outside the sandbox of its move.
    #[serde(default)]
    pub is_outside: bool,
}

impl FileRef {
    /// Whether it stays in the file root.
    pub(crate) fn is_of_root(&self) -> bool {
        self.served.is_some() && self.volume.is_none()
    }

    /// Whether it is a file of a volume that moves along.
    pub fn is_copied(&self) -> bool {
        self.volume.is_some() && self.served.is_none() && self.carried.is_none()
    }

    /// Whether it is a regular file.
    pub fn is_regular(&self) -> bool {
        FileType::from_raw_mode(self.mode) == FileType::RegularFile
    }

    /// Whether it is a directory.
    pub fn is_directory(&self) -> bool {
        self.kind() == S_IFDIR
    }

    pub(crate) fn is_in_kernel_tree(&self) -> bool {
        KERNEL_TREES.iter().any(|top| self.as_path().starts_with(top))
    }

    /// Whether it is a directory that the other node makes and deletes.
    pub fn is_deleted_directory(&self) -> bool {
        self.carried.is_some() && self.kind() == S_IFDIR
    }

    /// Tells the files with numbers apart.
    pub fn numbered(&self) -> Option<(Option<VolumeId>, u64)> {
        Some((self.volume, self.served?))
    }

    /// The file type, as in `st_mode`.
    pub fn kind(&self) -> u32 {
        self.mode & 0o170_000
    }

    /// The path from the nest's root directory.
    pub fn as_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }

    /// Whether the nodes share the file, and each may have another state of it in its cache.
    pub fn is_cached(&self) -> bool {
        self.handle.as_ref().is_some_and(FileHandle::is_cached)
    }

    /// The directories of its path, the root last. A directory is one of them itself.
    pub fn directories(&self) -> impl Iterator<Item = &Path> {
        self.as_path().ancestors().skip(usize::from(self.kind() != S_IFDIR))
    }
}

const S_IFDIR: u32 = 0o040_000;
/// The directories that a process has from the node where it runs, whatever its file root.
pub const KERNEL_TREES: [&str; 3] = ["/proc", "/sys", "/dev"];

/// Finds and describes files of a nest.
#[derive(Debug)]
pub struct NestFiles<'a> {
    root: BorrowedFd<'a>,
    nests_root: BorrowedFd<'a>,
    shared: Vec<Shared>,
    nfs: OnceCell<Vec<NfsMount>>,
    file_root: Option<&'a dyn FileRoot>,
    /// The nest's own files, if `root` is that of a view.
    local: Option<Box<NestFiles<'a>>>,
    /// The files around, if `root` is that of a sandbox.
    outer: Option<Box<NestFiles<'a>>>,
    copies: Copies,
}

/// A directory that the nodes share. If another file system is mounted below it, that one is not shared.
#[derive(Debug)]
struct Shared {
    path: PathBuf,
    directory: OwnedFd,
    mount: u64,
}

impl<'a> NestFiles<'a> {
    /// The files below `root`. Shared directories that do not exist here are left out.
    pub fn new(root: BorrowedFd<'a>, shared: &[PathBuf]) -> NestFiles<'a> {
        let open = |path: &PathBuf| {
            let directory = open_directory(root, path).ok()?;
            Some(Shared {
                path: path.clone(),
                mount: mount_of(&directory).ok()?,
                directory,
            })
        };
        let shared = shared.iter().filter_map(open).collect();
        NestFiles {
            root,
            nests_root: root,
            shared,
            nfs: OnceCell::new(),
            file_root: None,
            local: None,
            outer: None,
            copies: Copies::default(),
        }
    }

    /// The files as processes with this file root see them.
    pub fn with_root(self, file_root: Option<&'a dyn FileRoot>) -> NestFiles<'a> {
        if let Some(sandbox) = file_root.and_then(FileRoot::sandbox) {
            return NestFiles {
                file_root,
                nests_root: self.root,
                outer: Some(Box::new(self.with_root(file_root.and_then(FileRoot::outer)))),
                ..NestFiles::new(
                    sandbox.root.as_fd(),
                    &sandbox.table().map(|it| it.shared_points()).unwrap_or_default(),
                )
            };
        }
        let Some(view) = file_root.and_then(FileRoot::view) else {
            return NestFiles { file_root, ..self };
        };
        let listed = self.shared.iter().map(|shared| shared.path.clone());
        let bound = Vec::from_iter(listed.filter(|path| view.bound.contains(path)));
        NestFiles {
            file_root,
            local: Some(Box::new(self)),
            ..NestFiles::new(view.root, &bound)
        }
    }

    /// The root directory that the processes have, if it is known.
    pub fn file_root(&self) -> Option<&'a dyn FileRoot> {
        self.file_root
    }

    /// That root, if it shows the files of another node.
    pub fn view(&self) -> Option<RootView<'a>> {
        self.file_root?.view()
    }

    /// The mount namespace that the processes have of their own.
    pub fn sandbox(&self) -> Option<&'a Sandbox> {
        self.file_root?.sandbox()
    }

    /// The node whose files follow the processes.
    pub fn follows(&self) -> Option<Slot> {
        self.file_root?.node()
    }

    /// Whether a volume is mounted in that root.
    pub fn has_volumes(&self) -> bool {
        self.file_root.is_some_and(FileRoot::has_volumes)
    }

    /// Whether any files follow the processes.
    pub(crate) fn serves_any(&self) -> bool {
        self.follows().is_some() || self.has_volumes()
    }

    fn volume_of(&self, file: BorrowedFd<'_>, path: &[u8]) -> Option<VolumeId> {
        let (root, stat) = (
            self.file_root.filter(|root| root.has_volumes())?,
            cached_stat(file).ok()?,
        );
        let by_mount = || Some(self.part_of_volume(stat.stx_mnt_id)?.0);
        root.volume_of(makedev(stat.stx_dev_major, stat.stx_dev_minor), path)
            .or_else(by_mount)
    }

    /// Whether a file is a regular file or a directory that follows the processes. `path` is its link in /proc.
    pub(crate) fn serves(&self, file: BorrowedFd<'_>, path: &[u8]) -> io::Result<bool> {
        if !self.serves_any() {
            return Ok(false);
        }
        if let Some(outer) = self.around(file) {
            return outer.serves(file, path);
        }
        let stat = match cached_stat(file) {
            // Only its user may see the file system (FUSE).
            Err(rustix::io::Errno::ACCESS) => return Ok(false),
            stat => stat?,
        };
        let kind = FileType::from_raw_mode(stat.stx_mode.into());
        Ok(matches!(kind, FileType::RegularFile | FileType::Directory)
            && match self.volume_of(file, path) {
                Some(volume) => !self.copies(volume),
                None => self.is_of_root(file, &stat, path),
            })
    }

    /// Whether a volume moves with the processes.
    fn copies(&self, volume: VolumeId) -> bool {
        self.file_root.is_some_and(|root| root.copied().contains(&volume))
    }

    /// Describes a file of such a volume. A deleted one travels by itself.
    fn describe_copied(&self, file: &OwnedFd, path: Vec<u8>, volume: VolumeId) -> io::Result<FileRef> {
        let stat = cached_stat(file.as_fd())?;
        let is_directory = u32::from(stat.stx_mode) & 0o170_000 == S_IFDIR;
        let id = FileId(makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino);
        let has_name = stat.stx_nlink > 0;
        let is_found = || self.identity(Path::new(OsStr::from_bytes(&path))) == Some((id.0, id.1));
        if self.sandbox().is_some() && has_name && !path.ends_with(DELETED) && !is_found() {
            return Err(io::Error::other(crate::obstacle::FileObstacle {
                path: String::from_utf8_lossy(&path).into(),
                why: "it is in use, and its mount is covered or removed",
                hint: "close it, or keep the process on this node",
            }));
        }
        Ok(FileRef {
            path,
            size: if has_name { 0 } else { stat.stx_size },
            modified_ns: 0,
            mode: stat.stx_mode.into(),
            inode: stat.stx_ino,
            device: makedev(stat.stx_rdev_major, stat.stx_rdev_minor),
            handle: None,
            served: None,
            volume: has_name.then_some(volume),
            carried: (is_directory && !has_name).then_some(id),
            is_outside: false,
        })
    }

    /// The number of a file of any type, if it is of the file root, and that follows the processes.
    pub(crate) fn number_in_root(&self, file: &OwnedFd, path: &[u8]) -> io::Result<Option<u64>> {
        let is_of_root = cached_stat(file.as_fd()).is_ok_and(|stat| self.is_of_root(file.as_fd(), &stat, path));
        match self
            .file_root
            .filter(|_| is_of_root && self.volume_of(file.as_fd(), path).is_none())
        {
            Some(root) => Ok(NestFiles::lend(root, &proc_fd(self.twin(file, path).as_ref().unwrap_or(file)))?.served),
            None => Ok(None),
        }
    }

    /// Each node has its own /dev, /proc and /sys, and its own mounts of the shared file systems.
    fn is_of_root(&self, file: BorrowedFd<'_>, stat: &Statx, path: &[u8]) -> bool {
        /// NFS, and the kernel's mounts for POSIX queues, secret memory and huge pages.
        const OTHERS: [i64; 4] = [identity::NFS, 0x1980_0202, 0x5345_434d, 0x9584_58f6];
        let Some(root) = self.file_root.filter(|root| root.node().is_some()) else {
            return false;
        };
        if root.sandbox().is_some() {
            return self.part_of_root(stat.stx_mnt_id).is_some()
                || self.around(file).is_some_and(|it| it.is_of_root(file, stat, path));
        }
        let device = makedev(stat.stx_dev_major, stat.stx_dev_minor);
        if root.view().is_some() {
            return root.shows(device);
        }
        let is_below = |top: &&str| Path::new(OsStr::from_bytes(path)).starts_with(top);
        let is_other = || {
            root.is_view(device)
                || dunlin_sys::shared::device().is_ok_and(|kernels| kernels == device)
                || fstatfs(file).ok().is_none_or(|found| OTHERS.contains(&found.f_type))
        };
        let is_apart =
            KERNEL_TREES.iter().any(is_below) || self.is_listed(stat) || stat.stx_dev_major == 0 && is_other();
        path.starts_with(b"/") && !is_apart
    }

    /// Whether a file is on the mount of a directory that `shared` names.
    fn is_listed(&self, stat: &Statx) -> bool {
        let is_local = self.local.as_ref().is_some_and(|local| local.is_listed(stat));
        is_local || self.shared.iter().any(|shared| shared.mount == stat.stx_mnt_id)
    }

    /// A root directory with the nest's /dev. A sandbox has another.
    pub(crate) fn nests_root(&self) -> BorrowedFd<'a> {
        self.nests_root
    }

    /// The root directory of the processes' mount namespace.
    pub fn root(&self) -> BorrowedFd<'a> {
        self.root
    }

    /// Describes the file behind a magic link of /proc, such as `/proc/PID/fd/N` or `/proc/PID/exe`.
    pub fn describe(&self, link: &Path) -> io::Result<FileRef> {
        let file = rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        if let Some(outer) = self.around(file.as_fd()) {
            return Ok(FileRef {
                is_outside: true,
                ..outer.describe(&proc_fd(&file))?
            });
        }
        let mut path = std::fs::read_link(link)?.into_os_string().into_encoded_bytes();
        self.check_mount(&file, &path)?;
        if let (Some(root), volume @ Some(id)) = (self.file_root, self.volume_of(file.as_fd(), &path)) {
            if self.copies(id) {
                return self.describe_copied(&file, path, id);
            }
            let file = self.twin_in_volume(id, &file, &path).unwrap_or(file);
            return Ok(FileRef {
                volume,
                ..NestFiles::lend_open(&*root.of_volume(id)?, file, path)?
            });
        }
        // The server of a view is not asked. It may be dead, and the size and time of its files decide nothing.
        let of_view = self.view().and(self.file_root).and_then(|root| {
            let stat = cached_stat(file.as_fd()).ok()?;
            root.shows(makedev(stat.stx_dev_major, stat.stx_dev_minor))
                .then_some(stat)
        });
        let wanted = StatxFlags::BASIC_STATS | StatxFlags::MNT_ID;
        let stat = of_view.map_or_else(|| statx(&file, "", AtFlags::EMPTY_PATH, wanted), Ok)?;
        // The size and time of a directory change with every file in it, so they do not identify it.
        let is_directory = u32::from(stat.stx_mode) & 0o170_000 == S_IFDIR;
        let modified_ns = i128::from(stat.stx_mtime.tv_sec) * 1_000_000_000 + i128::from(stat.stx_mtime.tv_nsec);
        // NFS has no block device.
        let file_system = match (self.is_listed(&stat), stat.stx_dev_major) {
            _ if of_view.is_some() => None,
            (true, _) => Some(fstatfs(&file)?.f_type),
            (false, 0) => fstatfs(&file)
                .ok()
                .map(|found| found.f_type)
                .filter(|kind| *kind == identity::NFS),
            (false, _) => None,
        };
        if file_system == Some(identity::NFS) && is_silly(&path, stat.stx_ino) {
            path.extend(names::DELETED);
        }
        let id = (makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino);
        if self.file_root.is_some_and(|root| root.is_own_view(id.0)) {
            return Err(io::Error::other(crate::obstacle::FileObstacle {
                path: String::from_utf8_lossy(&path).into(),
                why: "it was opened on its own node while another node had it mapped",
                hint: "close it, or put it into a volume",
            }));
        }
        let handle = file_system.map(|file_system| self.handle_of(&file, file_system, id));
        let root = self.file_root.filter(|_| self.is_of_root(file.as_fd(), &stat, &path));
        Ok(FileRef {
            served: root
                .map(|root| root.lend(self.twin(&file, &path).unwrap_or(file), [stat.stx_mnt_id, id.0, id.1]))
                .transpose()?,
            carried: (is_directory && root.is_none() && stat.stx_nlink == 0).then_some(FileId(id.0, id.1)),
            volume: None,
            is_outside: false,
            path,
            size: if is_directory { 0 } else { stat.stx_size },
            modified_ns: if is_directory { 0 } else { modified_ns },
            mode: stat.stx_mode.into(),
            inode: stat.stx_ino,
            device: makedev(stat.stx_rdev_major, stat.stx_rdev_minor),
            handle,
        })
    }

    /// Describes a file that has a number in `root`, wherever it is.
    pub(crate) fn lend(root: &dyn FileRoot, link: &Path) -> io::Result<FileRef> {
        let file = rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        NestFiles::lend_open(
            root,
            file,
            std::fs::read_link(link)?.into_os_string().into_encoded_bytes(),
        )
    }

    fn lend_open(root: &dyn FileRoot, file: OwnedFd, path: Vec<u8>) -> io::Result<FileRef> {
        let stat = cached_stat(file.as_fd())?;
        let device = makedev(stat.stx_dev_major, stat.stx_dev_minor);
        Ok(FileRef {
            path,
            size: 0,
            modified_ns: 0,
            mode: stat.stx_mode.into(),
            inode: stat.stx_ino,
            device: 0,
            handle: None,
            served: Some(root.lend(file, [stat.stx_mnt_id, device, stat.stx_ino])?),
            carried: None,
            volume: None,
            is_outside: false,
        })
    }

    fn handle_of(&self, file: &OwnedFd, file_system: i64, (device, inode): (u64, u64)) -> FileHandle {
        let (kind, bytes) = match handle::of(file.as_fd()) {
            Ok(handle) => (handle.kind, handle.bytes),
            // EOPNOTSUPP, or EOVERFLOW because a handle of NFS can be longer than the kernel's limit.
            Err(_) => (FileHandle::INODE, inode.to_le_bytes().to_vec()),
        };
        // Two exports of one server may have equal inode numbers, so its address proves nothing without a handle.
        let mount = || self.nfs_mount(device).filter(|_| kind != FileHandle::INODE);
        let server = || mount().map(|mount| mount.server.clone()).unwrap_or_default();
        FileHandle {
            file_system,
            kind,
            bytes,
            provider: Provider::of(file_system, device, server),
        }
    }

    fn nfs_mount(&self, device: u64) -> Option<&NfsMount> {
        let mounts = self.nfs.get_or_init(|| nfs_mounts(self.root).unwrap_or_default());
        mounts.iter().find(|mount| mount.device == device)
    }

    /// Asks the file server whether these directories have changed. If one has, the kernel looks up its names again.
    /// Parents must come first. An automounter mounts what is missing.
    pub fn revalidate<'p>(&self, directories: impl IntoIterator<Item = &'p Path>, rights: &Rights) {
        for path in directories {
            let open = || open_directory(self.root, path).ok();
            if let Some(directory) = rights.lend(open).ok().flatten().or_else(open) {
                let from_server = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
                // A lookup in it reports what is wrong.
                let _ = statx(&directory, "", from_server, StatxFlags::BASIC_STATS);
            }
        }
    }
}

/// Opens a directory of a nest with O_PATH.
fn open_directory(root: BorrowedFd<'_>, path: &Path) -> rustix::io::Result<OwnedFd> {
    let how = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    openat2(root, relative(path.as_os_str().as_bytes()), how, Mode::empty(), resolve)
}

/// The attributes that this node has of a file. No file server is asked.
fn cached_stat(file: BorrowedFd<'_>) -> rustix::io::Result<Statx> {
    let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    statx(file, "", cached, StatxFlags::BASIC_STATS | StatxFlags::MNT_ID)
}

pub(crate) fn is_on_nfs(file: BorrowedFd<'_>) -> bool {
    fstatfs(file).is_ok_and(|found| found.f_type == identity::NFS)
}

/// The type of a file. No file server is asked.
pub(crate) fn cached_type(file: BorrowedFd<'_>) -> io::Result<FileType> {
    Ok(FileType::from_raw_mode(cached_stat(file)?.stx_mode.into()))
}

/// The ID of the mount that a file is on.
pub fn mount_of(file: &OwnedFd) -> io::Result<u64> {
    Ok(statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?.stx_mnt_id)
}

/// Makes a path from the nest's root relative, as openat2(2) needs it.
pub fn relative(path: &[u8]) -> &Path {
    let path = Path::new(OsStr::from_bytes(path));
    let path = path.strip_prefix("/").unwrap_or(path);
    if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    }
}

/// The path by which this process can open one of its own descriptors again.
pub fn proc_fd(fd: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_raw_fd()).into()
}

/// Whether this device is null, zero, full, random or urandom.
pub(crate) fn is_everywhere(device: u64) -> bool {
    [3, 5, 7, 8, 9].iter().any(|minor| device == makedev(1, *minor))
}
