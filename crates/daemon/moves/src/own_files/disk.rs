//! Reads and writes single files of the nest. The caller has lent the thread the rights of the run's user.
//!
//! No symbolic link is followed. A file is found with O_PATH, and all else goes through that descriptor, so that nobody can
//! put another file in its place meanwhile.

use super::messages::{EntryKind, FileEntry, FilePatch, FileState, bytes_of};
use super::places::is_lock;
use dunlin_process::files::{FileId, is_local, proc_fd, relative, reopen};
use dunlin_proto::ids::Pid;
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, ResolveFlags, Stat, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The kernel's XATTR_LIST_MAX and XATTR_SIZE_MAX.
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// A file of any type, open with O_PATH.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) fd: OwnedFd,
    pub(super) stat: Stat,
}

impl Node {
    /// `None` if nothing has this path.
    pub(super) fn find(root: BorrowedFd<'_>, path: &Path) -> io::Result<Option<Node>> {
        let (how, within) = (
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
        );
        match fs::openat2(root, relative(&bytes_of(path)), how, Mode::empty(), within) {
            Ok(fd) => Ok(Some(Node {
                stat: fs::fstat(&fd)?,
                fd,
            })),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn at(root: BorrowedFd<'_>, path: &Path) -> io::Result<Node> {
        Node::find(root, path)?.ok_or_else(|| Errno::NOENT.into())
    }

    /// The directory of a path, and the name in it.
    pub(super) fn above<'p>(root: BorrowedFd<'_>, path: &'p Path) -> io::Result<(Node, &'p OsStr)> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        Ok((Node::at(root, parent)?, name))
    }

    /// What has this name in a directory.
    pub(super) fn child(&self, name: &[u8]) -> io::Result<Option<Node>> {
        match fs::openat(
            &self.fd,
            name,
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        ) {
            Ok(fd) => Ok(Some(Node {
                stat: fs::fstat(&fd)?,
                fd,
            })),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// The names in a directory. One that the user may not enter has none for him.
    pub(super) fn names(&self) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>> + use<>> {
        let listed = match fs::accessat(fs::CWD, proc_fd(&self.fd), fs::Access::EXEC_OK, AtFlags::EACCESS) {
            Err(Errno::ACCESS) => None,
            _ => Some(fs::Dir::new(reopen(&self.fd, OFlags::DIRECTORY)?)?),
        };
        let names = listed
            .into_iter()
            .flatten()
            .map(|entry| Ok(entry?.file_name().to_bytes().to_vec()));
        // fsck(8) makes the last in each file system.
        Ok(names.filter(|name| !matches!(name.as_deref(), Ok(b"." | b".." | b"lost+found"))))
    }

    pub(super) fn is_empty_directory(&self) -> bool {
        let is_readable = || reopen(&self.fd, OFlags::DIRECTORY).is_ok();
        is_readable() && self.names().is_ok_and(|mut names| names.next().is_none())
    }

    /// Whether it has the owner, the mode and the attributes of an entry.
    pub(super) fn is_dressed_as(&self, entry: &FileEntry) -> bool {
        (self.stat.st_uid, self.stat.st_gid) == entry.owner
            && self.stat.st_mode & 0o7777 == entry.mode
            && self.attributes().is_ok_and(|attributes| attributes == entry.attributes)
    }

    /// Whether it is a lock, a socket or a device, which a program cannot miss. Only a process that runs gives those a meaning.
    pub(super) fn is_transient(&self, path: &Path) -> bool {
        match self.kind() {
            FileType::RegularFile | FileType::Symlink => is_lock(path, self.state().size),
            kind => !matches!(kind, FileType::Directory | FileType::Fifo),
        }
    }

    pub(super) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.stat.st_mode)
    }

    pub(super) fn id(&self) -> FileId {
        FileId(self.stat.st_dev, self.stat.st_ino)
    }

    pub(super) fn state(&self) -> FileState {
        FileState {
            size: self.stat.st_size as u64,
            modified: (self.stat.st_mtime, self.stat.st_mtime_nsec as i64),
        }
    }

    pub(super) fn is_local(&self) -> bool {
        fs::fstatfs(&self.fd).is_ok_and(|it| is_local(it.f_type))
    }

    /// As a closed file of the run. `None` for a socket or a device.
    pub(super) fn kind_of_entry(&self) -> io::Result<Option<EntryKind>> {
        let (state, inode, hash) = (self.state(), self.stat.st_ino, None);
        Ok(match self.kind() {
            FileType::RegularFile => Some(EntryKind::File { state, inode, hash }),
            FileType::Directory => Some(EntryKind::Directory { is_own: true }),
            FileType::Fifo => Some(EntryKind::Fifo { is_open: false }),
            FileType::Symlink => Some(EntryKind::Symlink(
                fs::readlinkat(&self.fd, "", Vec::new())?.into_bytes(),
            )),
            _ => None,
        })
    }

    pub(super) fn entry(&self, path: &Path, run: Pid, kind: EntryKind) -> io::Result<FileEntry> {
        Ok(FileEntry {
            path: bytes_of(path),
            run,
            // A user may be unable to read those of a directory above.
            attributes: if kind == (EntryKind::Directory { is_own: false }) {
                Vec::new()
            } else {
                self.attributes()?
            },
            kind,
            mode: self.stat.st_mode & 0o7777,
            owner: (self.stat.st_uid, self.stat.st_gid),
        })
    }

    /// At most so many bytes of a regular file.
    pub(super) fn read(&self, most: u64) -> io::Result<Vec<u8>> {
        let mut content = Vec::with_capacity(most.min(self.state().size) as usize);
        File::from(reopen(&self.fd, OFlags::RDONLY)?)
            .take(most)
            .read_to_end(&mut content)?;
        Ok(content)
    }

    /// See [`FileEntry::attributes`].
    pub(super) fn attributes(&self) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let path = proc_fd(&self.fd);
        let has_any = matches!(self.kind(), FileType::RegularFile | FileType::Directory)
            && fs::listxattr(&path, &mut [0u8; 1][..]) == Err(Errno::RANGE);
        if !has_any {
            return Ok(Vec::new());
        }
        let (mut names, mut value) = (vec![0u8; MAX_ATTRIBUTE_BYTES], vec![0u8; MAX_ATTRIBUTE_BYTES]);
        let length = fs::listxattr(&path, &mut names[..])?;
        let names = names[..length].split(|byte| *byte == 0);
        let read = |name: &[u8]| {
            let length = fs::getxattr(&path, name, &mut value[..])?;
            Ok((name.to_vec(), value[..length].to_vec()))
        };
        let is_carried = |name: &&[u8]| name.starts_with(b"user.") || name.starts_with(b"system.posix_acl_");
        // Each file system lists them in an order of its own.
        BTreeSet::from_iter(names.filter(is_carried))
            .into_iter()
            .map(read)
            .collect()
    }

    /// Gives a regular file this size and time, after these changes. O_TRUNC would drop the private pages of a mapping.
    pub(super) fn write(&self, state: FileState, patches: &[FilePatch]) -> io::Result<()> {
        if !patches.is_empty() || state.size != self.state().size {
            let file = File::from(self.open_to_write()?);
            for FilePatch { offset, bytes } in patches {
                if offset.saturating_add(bytes.len() as u64) > state.size {
                    return Err(Errno::INVAL.into());
                }
                file.write_all_at(bytes, *offset)?;
            }
            file.set_len(state.size)?;
        }
        let (tv_sec, tv_nsec) = state.modified;
        let times = Timestamps {
            last_access: Timespec {
                tv_sec: 0,
                tv_nsec: fs::UTIME_OMIT,
            },
            last_modification: Timespec { tv_sec, tv_nsec },
        };
        match fs::utimensat(fs::CWD, proc_fd(&self.fd), &times, AtFlags::empty()) {
            // Only its owner may set the time of a file that a group writes.
            Err(Errno::PERM) => Ok(()),
            set => Ok(set?),
        }
    }

    /// The owner of a file may have taken away his own right to write it. [`Node::dress`] does that again.
    fn open_to_write(&self) -> rustix::io::Result<OwnedFd> {
        match reopen(&self.fd, OFlags::WRONLY) {
            Err(Errno::ACCESS) if self.set_mode(0o600).is_ok() => reopen(&self.fd, OFlags::WRONLY),
            opened => opened,
        }
    }

    fn set_mode(&self, mode: u32) -> rustix::io::Result<()> {
        fs::chmod(proc_fd(&self.fd), Mode::from_raw_mode(mode))
    }

    /// Gives it the owner, the attributes and the mode of an entry, as far as they differ.
    pub(super) fn dress(&self, entry: &FileEntry) -> io::Result<()> {
        if (self.stat.st_uid, self.stat.st_gid) != entry.owner {
            let (user, group) = (
                fs::Uid::from_raw_unchecked(entry.owner.0),
                fs::Gid::from_raw_unchecked(entry.owner.1),
            );
            fs::chownat(&self.fd, "", Some(user), Some(group), AtFlags::EMPTY_PATH)?;
        }
        if self.kind() == FileType::Symlink {
            return Ok(());
        }
        let (path, present) = (proc_fd(&self.fd), self.attributes()?);
        for (name, _) in present.iter().filter(|it| !entry.attributes.contains(it)) {
            fs::removexattr(&path, &name[..])?;
        }
        for (name, value) in entry.attributes.iter().filter(|it| !present.contains(it)) {
            fs::setxattr(&path, &name[..], value, XattrFlags::empty())?;
        }
        if fs::fstat(&self.fd)?.st_mode & 0o7777 != entry.mode {
            self.set_mode(entry.mode & 0o7777)?;
        }
        Ok(())
    }
}

/// Removes a name, or an empty directory, if it still leads to this file.
pub(super) fn remove(root: BorrowedFd<'_>, path: &Path, id: FileId) -> io::Result<()> {
    let Some(node) = Node::find(root, path)?.filter(|it| it.id() == id) else {
        return Ok(());
    };
    let ((directory, name), mut how) = (Node::above(root, path)?, AtFlags::empty());
    how.set(AtFlags::REMOVEDIR, node.kind() == FileType::Directory);
    match fs::unlinkat(&directory.fd, name, how) {
        Err(Errno::NOTEMPTY | Errno::NOENT) => Ok(()),
        removed => Ok(removed?),
    }
}

/// Gives the file at `target` a further name.
pub(super) fn link(root: BorrowedFd<'_>, target: &Path, path: &Path) -> io::Result<()> {
    let ((old, from), (new, to)) = (Node::above(root, target)?, Node::above(root, path)?);
    Ok(fs::linkat(&old.fd, from, &new.fd, to, AtFlags::empty())?)
}

/// Syncs each file system that has one of these directories.
pub(super) fn sync<'p>(root: BorrowedFd<'_>, directories: impl Iterator<Item = &'p Path>) -> io::Result<()> {
    let mut synced = BTreeSet::new();
    for path in directories {
        if let Some(node) = Node::find(root, path)?.filter(|it| it.kind() == FileType::Directory)
            && synced.insert(node.stat.st_dev)
        {
            fs::syncfs(reopen(&node.fd.as_fd(), OFlags::DIRECTORY)?)?;
        }
    }
    Ok(())
}
