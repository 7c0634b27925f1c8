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
        let Some(id) = file.carried.filter(|_| file.is_deleted_directory()) else {
            return open();
        };
        let (key, mut made) = ((id, file.is_outside), lock(&self.0));
        // A file server cannot open a deleted directory.
        if let Some(again) = made.get(&key).and_then(|first| reopen(first, flags).ok()) {
            return Ok(again);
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
