//! Keeps the server of a file root out of the volumes that are mounted in it. The service would wait for itself there.
//!
//! A client gets the covered directory, on which it mounts the volume itself.

use super::table::{InodeEntry, Key};
use dunlin_files::local::{Inode, stat_at};
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use rustix::io::{Errno, Result, fcntl_dupfd_cloexec};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Mutex;

/// The device number of each mount, and the directory below it.
#[derive(Default)]
pub(crate) struct Covers(Mutex<BTreeMap<VolumeId, (u64, InodeEntry)>>);

impl Covers {
    pub fn add(&self, volume: VolumeId, device: u64, directory: OwnedFd) -> Result<()> {
        let (node, _) = InodeEntry::of(directory)?;
        lock(&self.0).insert(volume, (device, node));
        Ok(())
    }

    pub fn device_of(&self, volume: VolumeId) -> Option<u64> {
        lock(&self.0).get(&volume).map(|it| it.0)
    }

    pub fn remove(&self, volume: VolumeId) {
        lock(&self.0).remove(&volume);
    }

    /// The covered directory if `found` is of a volume, or else `found`.
    pub(super) fn uncover(&self, found: OwnedFd) -> Result<OwnedFd> {
        if lock(&self.0).is_empty() {
            return Ok(found);
        }
        let file = Inode::of(&stat_at(&found, b"")?);
        match lock(&self.0)
            .values()
            .find(|it| it.0 == file.0 || it.1.key.inode() == file)
        {
            Some((_, covered)) => fcntl_dupfd_cloexec(&covered.file, 0),
            None => Ok(found),
        }
    }

    /// Fails for a covered directory. Its files may be on another node.
    pub(super) fn check(&self, directory: Key) -> Result<()> {
        let is_covered = lock(&self.0).values().any(|it| it.1.key == directory);
        (!is_covered).then_some(()).ok_or(Errno::REMOTE)
    }
}
