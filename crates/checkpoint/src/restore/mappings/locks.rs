//! Restores a lock of flock(2) that a program keeps only by a mapping, because it has closed the descriptor.
//!
//! The daemon opens and locks the file, and the blank maps it through that description. See [`MappedLock`].

use super::descriptions::{lend, remake};
use crate::restore::Blank;
use dunlin_process::descriptors::Kit;
use dunlin_process::descriptors::file::missing;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::files::{FileRef, Use};
use dunlin_process::image::{Essence, MappedLock};
use dunlin_process::locks;
use dunlin_process::space::{Mapping, MappingKind};
use rustix::fs::{FlockOperation, OFlags, flock};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// A mapping of a blank that is to keep a lock.
struct LockingMapping<'a> {
    blank: &'a Blank,
    mapping: &'a Mapping,
    file: &'a FileRef,
    is_exclusive: bool,
}

/// Makes those mappings again through a locked description. The pages of the essences must be written afterwards.
pub fn relock(blanks: &[Blank], essences: &[&Essence], kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    let mut by_description = BTreeMap::<(u32, u64), Vec<LockingMapping<'_>>>::new();
    for (blank, essence) in blanks.iter().zip(essences) {
        for lock in &essence.mapped_locks {
            let locking = LockingMapping::find(blank, lock).ok_or(RestoreError::Unsound {
                pid: blank.tracee.pid,
                why: "a lock of a mapping that shows no file",
            })?;
            // The tag is a hash, so descriptions of two files could have the same one.
            let key = (lock.description, locking.file.inode);
            by_description.entry(key).or_default().push(locking);
        }
    }
    for sharers in by_description.values() {
        let is_writable = sharers.iter().any(LockingMapping::may_write);
        let locked = Arc::new(sharers[0].open_locked(is_writable, kit)?);
        for LockingMapping { blank, mapping, .. } in sharers {
            kit.options = blank.tracee.options;
            let number = lend(blank, locked.clone(), kit)?;
            remake(blank, &[(mapping, number)], Some(number))?;
        }
    }
    Ok(())
}

impl<'a> LockingMapping<'a> {
    fn find(blank: &'a Blank, lock: &MappedLock) -> Option<LockingMapping<'a>> {
        let space = &blank.image.space;
        let mapping = space.mapping_at(lock.start)?;
        Some(LockingMapping {
            blank,
            mapping,
            file: space.files.get(mapping.kind.file()? as usize)?,
            is_exclusive: lock.is_exclusive,
        })
    }

    fn may_write(&self) -> bool {
        matches!(self.mapping.kind, MappingKind::SharedFile { writable: true, .. })
    }

    fn open_locked(&self, is_writable: bool, kit: &Kit<'_>) -> Result<OwnedFd, RestoreError> {
        let opened = self.open(is_writable, kit)?;
        let operation = match self.is_exclusive {
            true => FlockOperation::NonBlockingLockExclusive,
            false => FlockOperation::NonBlockingLockShared,
        };
        let failure = match flock(&opened, operation) {
            Ok(()) => return Ok(opened),
            Err(Errno::WOULDBLOCK) => None,
            Err(error) => Some(dunlin_sys::Errno(error.raw_os_error())),
        };
        Err(locks::not_taken(self.blank.tracee.pid, self.file, failure))
    }

    fn open(&self, is_writable: bool, kit: &Kit<'_>) -> Result<OwnedFd, RestoreError> {
        let pid = self.blank.tracee.pid;
        if let Some(id) = self.file.carried {
            let opened = kit.common.nameless.open(id, is_writable);
            return opened.during(pid, "opening a file that travels");
        }
        let (flags, wanted) = match is_writable {
            true => (OFlags::RDWR, Use::Identity),
            false => (OFlags::RDONLY, Use::Content),
        };
        let rights = self.blank.image.traits.rights();
        let opened = kit.files.open(self.file, flags, wanted, &rights);
        opened.map_err(|error| RestoreError::Obstacles(vec![missing(pid, self.file, &error)]))
    }
}
