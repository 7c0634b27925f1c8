//! The files of this node that stand for those of arriving processes: what a drain has copied (docs/design/own-files.md), and
//! what a sleeping program finds again.

use crate::files::{FileError, FileId, FileRef, NestFiles, reopen};
use rustix::fs::{OFlags, fstat};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// The copies by their paths.
pub type Copies = Arc<BTreeMap<Vec<u8>, FileCopy>>;

/// A regular file of this node that has the content of one of the source by the end of the freeze.
#[derive(Debug, Clone)]
pub struct FileCopy {
    /// The inode number at the source.
    pub original: u64,
    /// The device and the inode here.
    pub id: FileId,
    /// The file itself, if another one has its path.
    pub unnamed: Option<Arc<OwnedFd>>,
}

impl NestFiles<'_> {
    /// Lets these copies stand for their originals.
    pub fn with_copies(self, copies: Copies) -> Self {
        NestFiles { copies, ..self }
    }

    /// `None` if the file has no copy. It is opened with root's rights, because the process has had the original open. So a
    /// worker keeps the log that its privileged parent has opened.
    pub(super) fn open_copy(&self, file: &FileRef, flags: OFlags) -> Option<Result<OwnedFd, FileError>> {
        let copy = self.copies.get(&file.path).filter(|_| file.served.is_none())?;
        let is_copy = |found: &OwnedFd| fstat(found).is_ok_and(|it| FileId(it.st_dev, it.st_ino) == copy.id);
        let found = match &copy.unnamed {
            Some(unnamed) => unnamed.try_clone().ok(),
            None => self.locate(&file.path),
        };
        let found = found.filter(|it| copy.original == file.inode && is_copy(it));
        let open = |found| reopen(&found, flags).map_err(|error| FileError::Open(error.into()));
        Some(found.ok_or(FileError::Replaced).and_then(open))
    }
}
