//! Checks that the directories which `shared` names are one for two nodes.

use crate::files::identity::{Apart, FileHandle, NFS, is_local};
use crate::files::{NestFiles, open_directory};
use rustix::fs::{AtFlags, StatxFlags, fstatfs, makedev, statx};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// A directory that `shared` names, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedDirectory {
    /// The path from the nest's root directory.
    pub path: Vec<u8>,
    /// The inode number.
    pub inode: u64,
    /// Identifies the directory.
    pub handle: FileHandle,
}

impl NestFiles<'_> {
    /// Describes the shared directories that exist here.
    pub fn shared_directories(&self) -> Vec<SharedDirectory> {
        let each = self.shared.iter();
        each.filter_map(|shared| self.directory(&shared.path, &shared.directory).ok())
            .collect()
    }

    /// Why a shared directory of a peer is not the one that this node has at its path. `None` if nothing shows that.
    pub fn is_apart(&self, theirs: &SharedDirectory) -> Option<Apart> {
        let path = Path::new(OsStr::from_bytes(&theirs.path));
        let directory = match open_directory(self.root, path) {
            Ok(directory) => directory,
            Err(rustix::io::Errno::ACCESS) => return None,
            Err(_) => return Some(Apart::Missing),
        };
        let own = self.directory(path, &directory).ok()?;
        match own.handle.is_same(&theirs.handle, true) {
            Err(Apart::Types) if is_exported((&own.handle, own.inode), (&theirs.handle, theirs.inode)) => None,
            Err(apart) => Some(apart),
            // Handles of other network file systems, such as FUSE, may differ between clients.
            Ok(is_same) => (!is_same && own.handle.provider.is_some()).then_some(Apart::Directories),
        }
    }

    /// No NFS server is asked, because one that is down must not stop every move.
    fn directory(&self, path: &Path, directory: &OwnedFd) -> io::Result<SharedDirectory> {
        let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let stat = statx(directory, "", cached, StatxFlags::INO)?;
        let device = makedev(stat.stx_dev_major, stat.stx_dev_minor);
        let file_system = match stat.stx_dev_major == 0 && self.nfs_mount(device).is_some() {
            true => NFS,
            false => fstatfs(directory)?.f_type,
        };
        Ok(SharedDirectory {
            path: path.as_os_str().as_bytes().to_vec(),
            inode: stat.stx_ino,
            handle: self.handle_of(directory, file_system, (device, stat.stx_ino)),
        })
    }
}

/// Whether one node may be the NFS server of the other's directory: NFS shows the server's inode numbers.
pub(super) fn is_exported(one: (&FileHandle, u64), other: (&FileHandle, u64)) -> bool {
    let is_pair = |client: &FileHandle, server: &FileHandle| client.is_nfs() && is_local(server.file_system);
    one.1 == other.1 && (is_pair(one.0, other.0) || is_pair(other.0, one.0))
}
