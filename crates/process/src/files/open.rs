//! Opens a file that a peer has described.
//!
//! The file is first found without being opened (O_PATH), then checked, and only then opened. So nothing is opened that
//! could block or have an effect, such as a pipe or a device. Symbolic links are not
//! followed: the path came from the kernel, which resolves them.

use crate::files::directories::is_exported;
use crate::files::identity::{Apart, FileHandle, is_local};
use crate::files::{FileRef, NestFiles, content, mount_of, proc_fd, relative};
use dunlin_sys::rights::Rights;
use rustix::fs::{Mode, OFlags, ResolveFlags, Stat, fcntl_setfl, fstat, fstatfs, openat2};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

const S_IFMT: u32 = 0o170_000;
const S_IFREG: u32 = 0o100_000;
const S_IFDIR: u32 = 0o040_000;
const S_IFCHR: u32 = 0o020_000;

/// Why a file on this node cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file does not exist here or cannot be opened.
    #[error("cannot be opened on the destination: {0}")]
    Open(io::Error),
    /// The user of the process lacks the permission to open the file.
    #[error("may not be opened by user {0} on the destination")]
    Forbidden(u32),
    /// Another file has this path here. The text names the difference.
    #[error("is not the same file on the destination ({0})")]
    Differs(&'static str),
    /// The nodes share the directory, but by now another file has this name. That happens to logs and journals. The
    /// next attempt may succeed.
    #[error("is another file of the same name on the destination")]
    Replaced,
    /// The file server has no file of this name any more. That happens to temporary files. The next attempt may succeed.
    #[error("has been renamed or deleted on the file server")]
    Gone,
    /// The process writes to the file, but the nodes do not share it.
    #[error("is open for writing and not below a directory that the nodes share")]
    NotShared,
    /// The file is on NFS or below a directory of `shared`, but the nodes have different file systems there.
    #[error("is not shared: {0}")]
    Apart(Apart),
    /// The process writes to NFS, and its node runs a version that does not write back in the freeze.
    #[error("is written over NFS, and the source's dunlin would lose some of the writes")]
    OldSource,
    /// The node that has the file does not give it out.
    #[error("cannot be had from the node that has it: {0}")]
    Unserved(io::Error),
    /// It is too new for the copy of its volume, or has lost its name since. The next attempt may succeed.
    #[error("has been renamed or deleted during the move")]
    Uncopied,
    /// A deleted directory cannot be made again.
    #[error("was deleted, and its user cannot make a directory there on the destination: {0}")]
    NotRemade(io::Error),
}

impl FileError {
    /// What the user can do about it.
    pub fn hint(&self) -> &'static str {
        match self {
            FileError::Open(_) => "put the file at the same path on the destination (a shared file system does that)",
            FileError::Forbidden(_) => {
                "let the user open it there, or keep it on a shared file system that `shared` of both nodes names"
            }
            FileError::Differs(_) => "bring both nodes to the same version of the file",
            FileError::Replaced | FileError::Gone => {
                "try again; if it stays so, the nodes have different directories mounted there"
            }
            FileError::NotShared => {
                "keep the file in a volume (`dunlin volumes add`), on NFS, or on another shared file system whose mount \
                 point `shared` of both nodes names"
            }
            FileError::Uncopied => "try again",
            FileError::NotRemade(_) => "let the program close it, or change to another directory",
            FileError::Apart(apart) => apart.hint(),
            FileError::OldSource => "upgrade dunlin on the source; its programs run on meanwhile",
            FileError::Unserved(_) => {
                "see whether that node answers; `dunlin move --leave-files` gives the program the files of its destination"
            }
        }
    }
}

/// What must be the same about a file, depending on how the process uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// The process only reads it. The size must be equal, and the modification time or the content.
    Content,
    /// The process writes to it or must see changes. It must be the same file.
    Identity,
    /// The path is enough: for a directory, a device, or a file in /proc or /sys.
    Name,
}

/// A file that was found but not opened yet (O_PATH).
struct Found {
    file: OwnedFd,
    kinship: Kinship,
}

/// How a file here is related to the one that a peer has described.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kinship {
    /// It is that file. If that is proven, no other file can have its handle, because the handle has a generation.
    Same { is_proven: bool },
    /// It is another file of the same file system.
    Other,
    /// The nodes should share it, but have different file systems there.
    Apart(Apart),
    /// Each node has its own file at this path.
    Own,
}

impl NestFiles<'_> {
    /// Opens the file that a peer has described, with the given rights. If they do not suffice, root's rights are used,
    /// but only for a file that is proven to be the one that the process had open.
    pub fn open(&self, file: &FileRef, flags: OFlags, wanted: Use, rights: &Rights) -> Result<OwnedFd, FileError> {
        if let Some(outer) = self.around_of(file) {
            return outer.open(file, flags, wanted, rights);
        }
        if file.is_deleted_directory() {
            return self
                .deleted_directory(file, flags, rights)
                .map_err(FileError::NotRemade);
        }
        if let Some(copy) = self.open_copy(file, flags) {
            return copy;
        }
        if file.is_copied() {
            // The freeze proves that the process has the file at that path.
            let found = self.find_copy(file)?;
            let open = || reopen(&found, flags);
            return lend(rights, open)?
                .or_else(|_| open())
                .map_err(|error| refused(error, rights));
        }
        let is_served = file.served.is_some() && file.kind() == S_IFREG;
        // An equal file of this node is quicker, and outlives the other node. A directory must be the view's: its `..` is.
        let is_local = file.kind() != S_IFDIR && file.volume.is_none() && (!is_served || wanted == Use::Content);
        let local = self.local.as_ref().filter(|_| is_local);
        match local.map(|local| local.open_by_path(file, flags, wanted, rights)) {
            Some(Ok(opened)) => Ok(opened),
            _ if is_served => {
                let found = self.find_served(file)?;
                let open = || reopen(&found, flags);
                lend(rights, open)?
                    .or_else(|_| open())
                    .map_err(|error| FileError::Unserved(error.into()))
            }
            // It may be the equal file of an earlier node.
            Some(Err(error)) if wanted == Use::Content => self.open_by_path(file, flags, wanted, rights).or(Err(error)),
            Some(Err(error)) => Err(error),
            None => self.open_by_path(file, flags, wanted, rights),
        }
    }

    /// Opens a file of the file root with O_PATH. Its number proves that the process had it.
    fn find_served(&self, file: &FileRef) -> Result<OwnedFd, FileError> {
        let found = self.file_root.zip(file.served).ok_or(io::ErrorKind::InvalidData.into());
        found
            .and_then(|(root, number)| match file.volume {
                Some(volume) => root.of_volume(volume)?.find(number, &file.path),
                None => root.find(number, &file.path),
            })
            .map_err(FileError::Unserved)
    }

    fn open_by_path(&self, file: &FileRef, flags: OFlags, wanted: Use, rights: &Rights) -> Result<OwnedFd, FileError> {
        let needs_sharing = wanted == Use::Identity && file.handle.is_none() && !flags.contains(OFlags::PATH);
        let found = self.find(file, OFlags::NOFOLLOW, rights).map_err(|error| match error {
            // A copy at that path would not help.
            FileError::Open(why) if needs_sharing && why.kind() == io::ErrorKind::NotFound => FileError::NotShared,
            FileError::Open(why) if why.kind() == io::ErrorKind::NotFound && self.has_other_version(file) => {
                FileError::Differs("its version")
            }
            other => other,
        })?;
        let stat = found.check_kind(file)?;
        if !matches!(file.kind(), S_IFREG | S_IFDIR | S_IFCHR) {
            return Err(FileError::Differs("its type"));
        }
        let is_of_old_nfs = |handle: &FileHandle| handle.is_nfs() && handle.provider.is_none();
        match (wanted, found.kinship) {
            (Use::Identity, _) if file.handle.as_ref().is_some_and(is_of_old_nfs) => return Err(FileError::OldSource),
            (_, Kinship::Same { .. }) | (Use::Name, _) => {}
            // It gets the content of the original in the freeze.
            _ if self.sandbox().is_some_and(|it| it.is_copy(stat.st_dev)) => {}
            (Use::Identity, Kinship::Other) => return Err(FileError::Replaced),
            (Use::Identity, Kinship::Apart(apart)) => return Err(FileError::Apart(apart)),
            (Use::Identity, Kinship::Own) => return Err(FileError::NotShared),
            (Use::Content, _) if stat.st_size as u64 != file.size => return Err(FileError::Differs("its size")),
            (Use::Content, _) if modified_ns(&stat) == file.modified_ns => {}
            (Use::Content, _) => match content::verdict(&stat, file) {
                Some(true) => {}
                Some(false) => return Err(FileError::Differs("its content")),
                None => return Err(FileError::Differs("its modification time")),
            },
        }
        let open = || reopen(&found.file, flags);
        match lend(rights, open)? {
            Ok(opened) => Ok(opened),
            Err(Errno::ACCESS | Errno::PERM) if found.kinship == (Kinship::Same { is_proven: true }) => {
                open().map_err(|error| refused(error, rights))
            }
            Err(error) => Err(refused(error, rights)),
        }
    }

    /// Opens this node's file with the user's rights, if only its content can tell whether it equals the peer's.
    pub fn open_to_compare(&self, file: &FileRef, rights: &Rights) -> Option<OwnedFd> {
        let found = self.find(file, OFlags::NOFOLLOW, rights).ok()?;
        let stat = found.check_kind(file).ok()?;
        let is_in_doubt = file.kind() == S_IFREG
            && !found.is_same()
            && stat.st_size as u64 == file.size
            && modified_ns(&stat) != file.modified_ns
            && content::verdict(&stat, file).is_none();
        is_in_doubt.then(|| lend(rights, || reopen(&found.file, OFlags::RDONLY)).ok()?.ok())?
    }

    /// Opens a directory that a peer has described, to be a working directory or root directory. The user must be able
    /// to reach it, but need not be able to read it.
    pub fn enter(&self, directory: &FileRef, rights: &Rights) -> Result<OwnedFd, FileError> {
        if let Some(outer) = self.around_of(directory) {
            return outer.enter(directory, rights);
        }
        let found = match directory.served {
            Some(_) => self.find_served(directory)?,
            None if directory.is_copied() => self.find_copy(directory)?,
            None if directory.is_deleted_directory() => return self.open(directory, OFlags::RDONLY, Use::Name, rights),
            None => {
                // A view shows the other node's directory where this node lacks a shared one.
                self.local
                    .as_ref()
                    .map(|local| local.enter(directory, rights))
                    .transpose()?;
                let found = self.find(directory, OFlags::NOFOLLOW, rights)?;
                self.check_shared(directory, &found, &found.check_kind(directory)?)?;
                found.file
            }
        };
        // A descriptor with O_PATH cannot be installed in another process.
        let open = || reopen(&found, OFlags::RDONLY | OFlags::DIRECTORY);
        match open() {
            // A file server may take root for nobody.
            Err(Errno::ACCESS | Errno::PERM) => lend(rights, open)?,
            opened => opened,
        }
        .map_err(|error| refused(error, rights))
    }

    /// Fails if a directory should be shared and is not. What the program writes there by name would land on this node's
    /// disk, for instance below an unused mount point.
    fn check_shared(&self, directory: &FileRef, found: &Found, stat: &Stat) -> Result<(), FileError> {
        let (Some(theirs), Kinship::Apart(apart)) = (&directory.handle, found.kinship) else {
            return Ok(());
        };
        let Some(own) = self.handle_here(&found.file) else {
            return Ok(());
        };
        let is_listed = self
            .shared
            .iter()
            .any(|shared| directory.as_path().starts_with(&shared.path));
        // Each diskless node has a root directory of its own on NFS.
        let is_unmounted = is_local(own.file_system) && directory.path != b"/";
        match (is_listed || is_unmounted) && !is_exported((theirs, directory.inode), (&own, stat.st_ino)) {
            true => Err(FileError::Apart(apart)),
            false => Ok(()),
        }
    }

    /// Opens what a peer has described with O_PATH only.
    pub fn path(&self, file: &FileRef, flags: OFlags, rights: &Rights) -> Result<OwnedFd, FileError> {
        if let Some(outer) = self.around_of(file) {
            return outer.path(file, flags, rights);
        }
        if file.served.is_some() {
            return self.find_served(file);
        }
        if file.is_copied() {
            return self.find_copy(file);
        }
        let found = self.find(file, flags & (OFlags::NOFOLLOW | OFlags::DIRECTORY), rights)?;
        found.check_kind(file)?;
        Ok(found.file)
    }

    fn find(&self, file: &FileRef, how: OFlags, rights: &Rights) -> Result<Found, FileError> {
        let found = self.look_up(file, how, rights);
        if !file.is_cached() || found.as_ref().is_ok_and(Found::is_same) {
            return found;
        }
        // This node may remember that the name led to another file, or to none.
        let directories: Vec<_> = file.directories().collect();
        self.revalidate(directories.into_iter().rev(), rights);
        match self.look_up(file, how, rights) {
            Err(FileError::Open(error))
                if error.kind() == io::ErrorKind::NotFound && self.is_in_nfs(&file.path, rights) =>
            {
                Err(FileError::Gone)
            }
            found => found,
        }
    }

    /// With root's rights, only the same file is found. The user's rights find any file, also where a file server takes
    /// root for nobody.
    fn look_up(&self, file: &FileRef, how: OFlags, rights: &Rights) -> Result<Found, FileError> {
        let how = how | OFlags::PATH | OFlags::CLOEXEC;
        if let Some(found) = self.find_same(file, how) {
            return Ok(found);
        }
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        let open = || openat2(self.root, relative(&file.path), how, Mode::empty(), resolve);
        let judge = |found: OwnedFd| {
            let mut shared = self.shared.iter();
            let is_listed = shared.any(|shared| {
                file.as_path().starts_with(&shared.path) && mount_of(&found).is_ok_and(|mount| mount == shared.mount)
            });
            self.judge(found, file, is_listed)
        };
        match lend(rights, open)? {
            Ok(found) => Ok(judge(found)),
            Err(error @ Errno::ACCESS) if file.handle.as_ref().is_some_and(FileHandle::is_nfs) => {
                let found = open().ok().map(judge).filter(Found::is_same);
                found.ok_or_else(|| refused(error, rights))
            }
            Err(error) => Err(refused(error, rights)),
        }
    }

    /// Looks for the same file, starting from a shared directory and without leaving its mount.
    fn find_same(&self, file: &FileRef, how: OFlags) -> Option<Found> {
        file.handle.as_ref()?;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        self.shared.iter().find_map(|shared| {
            let below = file.as_path().strip_prefix(&shared.path).ok()?.as_os_str().as_bytes();
            let found = openat2(&shared.directory, relative(below), how, Mode::empty(), resolve).ok()?;
            Some(self.judge(found, file, true)).filter(Found::is_same)
        })
    }

    /// `is_listed` tells that `found` is below a directory that `shared` names, and on its mount.
    fn judge(&self, found: OwnedFd, file: &FileRef, is_listed: bool) -> Found {
        let theirs = file.handle.as_ref().filter(|handle| is_listed || handle.is_nfs());
        let compared = theirs.and_then(|theirs| {
            let is_same = self.handle_here(&found)?.is_same(theirs, is_listed);
            Some((is_same, theirs.kind != FileHandle::INODE))
        });
        let kinship = match compared {
            Some((Ok(true), is_proven)) => Kinship::Same { is_proven },
            Some((Ok(false), _)) => Kinship::Other,
            Some((Err(apart), _)) => Kinship::Apart(apart),
            None => Kinship::Own,
        };
        Found { file: found, kinship }
    }

    fn handle_here(&self, file: &OwnedFd) -> Option<FileHandle> {
        let (stat, file_system) = (fstat(file).ok()?, fstatfs(file).ok()?.f_type);
        Some(self.handle_of(file, file_system, (stat.st_dev, stat.st_ino)))
    }
}

impl Found {
    fn is_same(&self) -> bool {
        matches!(self.kinship, Kinship::Same { .. })
    }

    fn check_kind(&self, wanted: &FileRef) -> Result<Stat, FileError> {
        let stat = fstat(&self.file).map_err(|error| match error {
            Errno::STALE => FileError::Gone,
            error => FileError::Open(error.into()),
        })?;
        if stat.st_mode & S_IFMT != wanted.kind() {
            return Err(FileError::Differs("its type"));
        }
        if stat.st_rdev != wanted.device {
            return Err(FileError::Differs("its device number"));
        }
        Ok(stat)
    }
}

/// Opens a file again through an existing descriptor. Flags that would create or truncate the file are ignored.
pub fn reopen(file: &impl AsRawFd, flags: OFlags) -> Result<OwnedFd, Errno> {
    // O_TMPFILE includes the bit of O_DIRECTORY, so remove it as a whole.
    let flags = if flags.contains(OFlags::TMPFILE) {
        flags - OFlags::TMPFILE
    } else {
        flags
    };
    let flags = flags - (OFlags::CREATE | OFlags::EXCL | OFlags::TRUNC | OFlags::NOFOLLOW);
    // If another process has a lease on the file, opening it could block. With O_NONBLOCK, it fails.
    let how = flags | OFlags::CLOEXEC | OFlags::NOCTTY | OFlags::NONBLOCK;
    let opened = rustix::fs::open(proc_fd(file), how, Mode::empty())?;
    if !flags.contains(OFlags::NONBLOCK) {
        fcntl_setfl(&opened, flags)?;
    }
    Ok(opened)
}

fn lend<T>(rights: &Rights, act: impl FnOnce() -> T) -> Result<T, FileError> {
    rights.lend(act).map_err(|errno| FileError::Open(errno.into()))
}

fn refused(error: Errno, rights: &Rights) -> FileError {
    match error {
        Errno::ACCESS | Errno::PERM => FileError::Forbidden(rights.user),
        Errno::STALE => FileError::Gone,
        Errno::LOOP => FileError::Differs("its path leads over a symbolic link"),
        error => FileError::Open(error.into()),
    }
}

fn modified_ns(stat: &Stat) -> i128 {
    i128::from(stat.st_mtime) * 1_000_000_000 + i128::from(stat.st_mtime_nsec)
}

#[cfg(test)]
mod tests;
