//! Keeps room on the disk of a volume that is served here, so that it can still leave when the disk is full.

use dunlin_sys::mutex::lock;
use rustix::fs::{self, FallocateFlags, Mode, OFlags};
use rustix::io::{Errno, Result};
use std::os::fd::OwnedFd;
use std::sync::Mutex;

/// It is for `.dunlin-volume`, and the entries that are set aside in it.
const BYTES: u64 = 128 << 10;

/// A file without a name.
#[derive(Default)]
pub(super) struct Ballast(Mutex<Option<OwnedFd>>);

impl Ballast {
    /// Takes the room.
    pub fn take(&self, top: &OwnedFd) -> Result<()> {
        let mut file = lock(&self.0);
        let new = || {
            fs::openat(
                top,
                ".",
                OFlags::RDWR | OFlags::CLOEXEC | OFlags::TMPFILE,
                Mode::empty(),
            )
        };
        let ballast = file.take().map_or_else(new, Ok)?;
        match fs::fallocate(file.insert(ballast), FallocateFlags::empty(), 0, BYTES) {
            Err(Errno::OPNOTSUPP) => Ok(()),
            taken => taken,
        }
    }

    pub fn free(&self) {
        lock(&self.0).take();
    }
}
