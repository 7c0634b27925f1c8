//! Describes the files of a nest to a peer, and finds the files that a peer has described.
//!
//! A file is opened with root's rights only if it is proven to be the file that the process had open. Any other file is
//! opened with the process's own rights, and refused if a difference can be seen. See
//! `docs/design/files.md`.

pub mod content;
mod directories;
mod identity;
mod mounts;
mod names;
mod open;

pub use directories::SharedDirectory;
pub use identity::{Apart, FileHandle, Provider, is_local};
pub(crate) use mounts::on_each;
pub use mounts::{NfsMount, nfs_mounts};
pub(crate) use names::{DELETED, MEMORY, TMPFS_MAGIC, hidden_name, is_in_shm, is_memory, is_silly};
pub use names::{Name, name_of};
pub(crate) use open::reopen;
pub use open::{FileError, Use};

use dunlin_sys::handle;
use dunlin_sys::rights::Rights;
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, StatxFlags, fstatfs, makedev, openat2, statx};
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
}

impl FileRef {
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
    pub(crate) fn directories(&self) -> impl Iterator<Item = &Path> {
        self.as_path().ancestors().skip(usize::from(self.kind() != S_IFDIR))
    }
}

const S_IFDIR: u32 = 0o040_000;

/// Finds and describes files of a nest.
#[derive(Debug)]
pub struct NestFiles<'a> {
    root: BorrowedFd<'a>,
    shared: Vec<Shared>,
    nfs: OnceCell<Vec<NfsMount>>,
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
        let nfs = OnceCell::new();
        NestFiles { root, shared, nfs }
    }

    /// The nest's root directory.
    pub fn root(&self) -> BorrowedFd<'a> {
        self.root
    }

    /// Describes the file behind a magic link of /proc, such as `/proc/PID/fd/N` or `/proc/PID/exe`.
    pub fn describe(&self, link: &Path) -> io::Result<FileRef> {
        let file = rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let mut path = std::fs::read_link(link)?.into_os_string().into_encoded_bytes();
        let wanted = StatxFlags::BASIC_STATS | StatxFlags::MNT_ID;
        let stat = statx(&file, "", AtFlags::EMPTY_PATH, wanted)?;
        // The size and time of a directory change with every file in it, so they do not identify it.
        let is_directory = u32::from(stat.stx_mode) & 0o170_000 == S_IFDIR;
        let modified_ns = i128::from(stat.stx_mtime.tv_sec) * 1_000_000_000 + i128::from(stat.stx_mtime.tv_nsec);
        let is_listed = self.shared.iter().any(|shared| shared.mount == stat.stx_mnt_id);
        // NFS has no block device.
        let file_system = match (is_listed, stat.stx_dev_major) {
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
        Ok(FileRef {
            path,
            size: if is_directory { 0 } else { stat.stx_size },
            modified_ns: if is_directory { 0 } else { modified_ns },
            mode: stat.stx_mode.into(),
            inode: stat.stx_ino,
            device: makedev(stat.stx_rdev_major, stat.stx_rdev_minor),
            handle: file_system.map(|file_system| self.handle_of(&file, file_system, id)),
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
    pub(crate) fn revalidate<'p>(&self, directories: impl IntoIterator<Item = &'p Path>, rights: &Rights) {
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

fn mount_of(file: &OwnedFd) -> io::Result<u64> {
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
