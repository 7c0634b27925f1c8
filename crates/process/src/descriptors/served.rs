//! Regular files and directories of a process's [file root](crate::files::FileRoot).
//!
//! The open file description stays on the node that has the file, with its locks of flock(2) and F_OFD_SETLK. Only its
//! number travels. A process that returns to that node gets the description back.

use crate::descriptors::file::{missing, refuse_shared_offset};
use crate::descriptors::kind::{Captured, Found, Frozen, Kind, Making};
use crate::descriptors::{Look, Refusal};
use crate::error::RestoreError;
use crate::files::{FileError, FileRef, FileRoot, Record};
use rustix::fs::{MemfdFlags, OFlags, SeekFrom, fcntl_setfl, memfd_create, seek};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;

/// A description that the node of the file root keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// The file.
    pub file: FileRef,
    /// The number of the description. It gets one only in the freeze: while it has one, a close(2) would not end it.
    pub opening: Option<u64>,
    /// The record locks of a process in a view, which its kernel does not list.
    pub records: Vec<Record>,
}

impl Served {
    fn open(&self, root: &dyn FileRoot, flags: OFlags) -> io::Result<OwnedFd> {
        if root.view().is_some() {
            let number = self.file.served.ok_or(io::ErrorKind::InvalidData)?;
            return root.open_blank(&root.find(number, &self.file.path)?, flags);
        }
        let Some(opening) = self.opening else {
            // It holds the place until the freeze.
            return Ok(memfd_create("dunlin-blank", MemfdFlags::CLOEXEC)?);
        };
        let fd = root.reclaim(opening)?;
        fcntl_setfl(&fd, flags)?;
        Ok(fd)
    }
}

impl Kind for Served {
    const CHANGES_UNSEEN: bool = true;

    fn recognizes(look: &Look<'_>) -> io::Result<bool> {
        let (files, target) = (&look.around.files, look.target());
        let may_be = files.follows().is_some() && target.starts_with(b"/") && !look.is_path();
        Ok(may_be && files.serves(look.handle()?, target)?)
    }

    fn capture(look: &Look<'_>) -> Found<Captured<Self>> {
        if let Some(refusal) = refuse_shared_offset(look)? {
            return Ok(Err(refusal));
        }
        Ok(Ok(Captured::State(Served {
            file: look.around.files.describe(&look.link()?)?,
            opening: None,
            records: Vec::new(),
        })))
    }

    fn recapture(&self, look: &Look<'_>, _: &mut dyn Frozen) -> Found<Captured<Self>> {
        let mut served = match Self::capture(look)? {
            Ok(Captured::State(served)) => served,
            other => return Ok(other),
        };
        let (root, number) = look
            .around
            .files
            .file_root()
            .zip(served.file.served)
            .ok_or(io::ErrorKind::InvalidData)?;
        let (opening, records) = root.lend_description(number, look.handle()?, look.host)?;
        (served.opening, served.records) = (Some(opening), records);
        Ok(Ok(Captured::State(served)))
    }

    fn make(&self, making: &mut Making<'_, '_>) -> Result<Result<OwnedFd, Refusal>, RestoreError> {
        let root = making.kit.files.file_root().ok_or(io::ErrorKind::InvalidData.into());
        let opened = root.and_then(|root| self.open(root, making.flags - OFlags::LARGEFILE));
        Ok(opened.map_err(|error| Box::new(missing(making.tracee.pid, &self.file, &FileError::Unserved(error)))))
    }

    fn change(&self, before: &Served, making: &mut Making<'_, '_>) -> Result<bool, RestoreError> {
        Ok(making.kit.files.view().is_some() && self.file.served == before.file.served)
    }

    fn set_offset(&self, fd: &OwnedFd, offset: u64) -> io::Result<()> {
        seek(fd, SeekFrom::Start(offset))?;
        Ok(())
    }
}
