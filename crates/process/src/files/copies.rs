//! The files that a drain has copied to this node for the processes of one move. See docs/design/own-files.md.

use crate::files::{FileError, FileId, FileRef, NestFiles, reopen};
use rustix::fs::{OFlags, fstat};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// The copies by their paths.
pub type Copies = Arc<BTreeMap<Vec<u8>, FileCopy>>;

/// A regular file of this node that gets the content of one of the source in the freeze.
#[derive(Debug, Clone, Copy)]
pub struct FileCopy {
    /// The inode number at the source.
    pub original: u64,
    /// The device and the inode here.
    pub id: FileId,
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
        let found = self
            .locate(&file.path)
            .filter(|it| copy.original == file.inode && is_copy(it));
        let open = |found| reopen(&found, flags).map_err(|error| FileError::Open(error.into()));
        Some(found.ok_or(FileError::Replaced).and_then(open))
    }
}
