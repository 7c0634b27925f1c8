//! Makes a deleted directory again. It is empty for ever, so only its permissions and its `..` matter.

use super::names::{DELETED, hidden_name};
use super::{FileError, FileId, FileRef, NestFiles, reopen};
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use rustix::fs::{AtFlags, Mode, OFlags, fchmod, fcntl_setfl, mkdirat, openat, unlinkat};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Mutex;

/// How many missing parents are made.
const MAX_DEPTH: usize = 64;

/// The deleted directories that one move has made, by their ids at the source and whether they are outside its sandbox.
#[derive(Default)]
pub struct DeletedDirectories(Mutex<BTreeMap<(FileId, bool), OwnedFd>>);

impl DeletedDirectories {
    /// Calls `open`, unless the file is a deleted directory that the move has already made.
    pub fn reopen_or(
        &self,
        file: &FileRef,
        flags: OFlags,
        open: impl FnOnce() -> Result<OwnedFd, FileError>,
    ) -> Result<OwnedFd, FileError> {
        // A file server cannot open a deleted directory. A second new one would be another directory.
        self.again_or(file, |first| Ok(reopen(first, flags - OFlags::PATH)?), open)
    }

    /// The same for a working or root directory, which needs no description of its own.
    pub fn share_or(
        &self,
        file: &FileRef,
        open: impl FnOnce() -> Result<OwnedFd, FileError>,
    ) -> Result<OwnedFd, FileError> {
        self.again_or(file, OwnedFd::try_clone, open)
    }

    fn again_or(
        &self,
        file: &FileRef,
        again: impl FnOnce(&OwnedFd) -> io::Result<OwnedFd>,
        open: impl FnOnce() -> Result<OwnedFd, FileError>,
    ) -> Result<OwnedFd, FileError> {
        let Some(id) = file.carried.filter(|_| file.is_deleted_directory()) else {
            return open();
        };
        let (key, mut made) = ((id, file.is_outside), lock(&self.0));
        if let Some(first) = made.get(&key) {
            return again(first).map_err(FileError::Open);
        }
        let first = open()?;
        made.insert(key, first.try_clone().map_err(FileError::NotRemade)?);
        Ok(first)
    }
}

impl NestFiles<'_> {
    /// Makes it with the user's rights, below the nearest of its parents that exists.
    pub(super) fn deleted_directory(&self, file: &FileRef, flags: OFlags, rights: &Rights) -> io::Result<OwnedFd> {
        let path = Path::new(OsStr::from_bytes(file.path.strip_suffix(DELETED).unwrap_or(&file.path)));
        let mut parents = path
            .ancestors()
            .take(MAX_DEPTH)
            .map(|it| rights.lend(|| self.place(it.as_os_str().as_bytes()))?)
            .enumerate();
        let is_missing = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        let (missing, parent) = parents
            .find(|(_, it)| !it.as_ref().is_err_and(is_missing))
            .ok_or(io::ErrorKind::NotFound)?;
        let name = hidden_name("deleted", dunlin_sys::random());
        rights.lend(|| {
            let made = make_below(&parent?.0, &name, missing)?;
            fchmod(&made, Mode::from_raw_mode(file.mode))?;
            fcntl_setfl(&made, flags)?;
            Ok(made)
        })?
    }
}

fn make_below(parent: &OwnedFd, name: &str, depth: usize) -> io::Result<OwnedFd> {
    mkdirat(parent, name, Mode::RWXU)?;
    let made = openat(
        parent,
        name,
        OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    );
    let last = made.map_err(io::Error::from).and_then(|made| {
        if depth == 0 {
            Ok(made)
        } else {
            make_below(&made, name, depth - 1)
        }
    });
    unlinkat(parent, name, AtFlags::REMOVEDIR)?;
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_cannot_be_opened_again_is_not_made_twice() {
        let file = FileRef {
            path: b"/gone".into(),
            size: 0,
            modified_ns: 0,
            mode: 0o040_700,
            inode: 2,
            device: 0,
            handle: None,
            served: None,
            volume: None,
            carried: Some(FileId(1, 2)),
            is_outside: false,
        };
        // Like a deleted directory on NFS, a socket cannot be opened through /proc.
        let make = || Ok(std::os::unix::net::UnixDatagram::unbound().unwrap().into());
        let (all, inode) = (DeletedDirectories::default(), |fd: OwnedFd| {
            rustix::fs::fstat(fd).unwrap().st_ino
        });
        let first = inode(all.reopen_or(&file, OFlags::empty(), make).unwrap());
        assert_eq!(inode(all.share_or(&file, make).unwrap()), first);
        assert!(matches!(
            all.reopen_or(&file, OFlags::empty(), make),
            Err(FileError::Open(_))
        ));
    }
}
