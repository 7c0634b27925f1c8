//! Copies the deleted files of sandboxes to their new mounts. The server's file has the flags and the path of the nest's mount.

use super::natives::Held;
use dunlin_process::files::{proc_fd, reopen};
use rustix::fs::{self, FileType, Mode, OFlags};
use std::collections::BTreeMap;
use std::fs::{File, FileTimes};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::PathBuf;

/// How much is copied while the programs are stopped.
const MOST_BYTES: u64 = 64 << 20;

/// The deleted files of the users of one volume, by their numbers in the view.
#[derive(Default)]
pub(super) struct DeletedFiles {
    all: BTreeMap<u64, Deleted>,
    bytes: u64,
}

struct Deleted {
    /// The namespace and the point of a sandbox's mount.
    mount: Option<(PathBuf, PathBuf)>,
    /// The copy (O_PATH), with the numbers of the original and of itself on the disk.
    copy: Option<(OwnedFd, (u64, u64))>,
}

impl DeletedFiles {
    /// `own` is the server's file. An error completes the sentence "it uses the view, and".
    pub fn examine(&mut self, file: &Held, own: &OwnedFd, is_of_sandbox: bool) -> io::Result<()> {
        let stat = fs::fstat(own)?;
        if stat.st_nlink > 0 {
            return Ok(());
        }
        let mount = is_of_sandbox.then(|| (file.mount.namespace.clone(), file.mount.point.clone()));
        let known = self.all.entry(file.inode).or_insert_with(|| {
            self.bytes += if is_of_sandbox { stat.st_size as u64 } else { 0 };
            let (mount, copy) = (mount.clone(), None);
            Deleted { mount, copy }
        });
        let why = if known.mount != mount {
            "has a deleted file that is also open by another mount"
        } else if is_of_sandbox && FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            "has a deleted directory there, in a mount namespace of its own"
        } else if self.bytes > MOST_BYTES {
            "has large deleted files there, in a mount namespace of its own"
        } else {
            return Ok(());
        };
        Err(io::Error::other(why))
    }

    pub fn needs_copy(&self, node: u64) -> bool {
        self.all.get(&node).is_some_and(|it| it.mount.is_some())
    }

    /// The copy of such a file (O_PATH), on the mount with this top.
    pub fn copy(&mut self, node: u64, own: &OwnedFd, top: &OwnedFd) -> io::Result<OwnedFd> {
        let known = self.all.get_mut(&node).ok_or(io::ErrorKind::NotFound)?;
        let copy = known.copy.take().map_or_else(|| copy_to(own, top), Ok)?;
        known.copy.insert(copy).0.try_clone()
    }

    /// The numbers of each original and of its copy on the disk.
    pub fn inodes(&self) -> impl Iterator<Item = (u64, u64)> {
        self.all.values().filter_map(|it| Some(it.copy.as_ref()?.1))
    }
}

fn copy_to(own: &OwnedFd, top: &OwnedFd) -> io::Result<(OwnedFd, (u64, u64))> {
    let how = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let (mut old, mut new) = (
        File::from(reopen(own, OFlags::RDONLY)?),
        File::from(fs::openat(top, ".", how, Mode::empty())?),
    );
    let like = old.metadata()?;
    io::copy(&mut old, &mut new)?;
    fchown(&new, Some(like.uid()), Some(like.gid()))?;
    let (mut names, mut value) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    let length = fs::flistxattr(&old, &mut names[..]).unwrap_or(0);
    for name in names[..length].split(|it| *it == 0).filter(|it| !it.is_empty()) {
        let length = fs::fgetxattr(&old, name, &mut value[..])?;
        fs::fsetxattr(&new, name, &value[..length], fs::XattrFlags::empty())?;
    }
    new.set_permissions(like.permissions())?;
    new.set_times(
        FileTimes::new()
            .set_accessed(like.accessed()?)
            .set_modified(like.modified()?),
    )?;
    let inodes = (like.ino(), new.metadata()?.ino());
    Ok((
        fs::open(proc_fd(&new), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?,
        inodes,
    ))
}
