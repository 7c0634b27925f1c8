//! Keeps room on the disk of a volume that programs use without the view, so that they can still leave when it is full.

use dunlin_sys::mutex::lock;
use rustix::fs::{self, AtFlags, FallocateFlags, Mode, OFlags};
use rustix::io::{Errno, Result};
use std::os::fd::OwnedFd;
use std::sync::Mutex;

/// One half is for what a move makes, such as the directories for a socket. The other is for `.dunlin-volume`.
const BYTES: u64 = 128 << 10;
const NAME: &str = "ballast";

/// A file without a name.
#[derive(Default)]
pub(super) struct Ballast(Mutex<Option<OwnedFd>>);

impl Ballast {
    /// Takes the room. Overlayfs has O_TMPFILE only since Linux 6.10, so `private` has the file for a moment.
    pub fn take(&self, top: &OwnedFd, private: &OwnedFd) -> Result<()> {
        let (how, mut file) = (OFlags::RDWR | OFlags::CLOEXEC, lock(&self.0));
        let named = |_| {
            let file = fs::openat(private, NAME, how | OFlags::CREATE, Mode::empty())?;
            fs::unlinkat(private, NAME, AtFlags::empty()).map(|()| file)
        };
        let new = || fs::openat(top, ".", how | OFlags::TMPFILE, Mode::empty()).or_else(named);
        let ballast = file.take().map_or_else(new, Ok)?;
        match fs::fallocate(file.insert(ballast), FallocateFlags::empty(), 0, BYTES) {
            Err(Errno::OPNOTSUPP) => Ok(()),
            taken => taken,
        }
    }

    /// Frees the half for a move, if the disk has less than that.
    pub fn ease(&self) {
        let is_needed = |file: &OwnedFd| fs::fstatvfs(file).is_ok_and(|it| it.f_bavail * it.f_frsize < BYTES / 2);
        let mut file = lock(&self.0);
        file.take_if(|it| is_needed(it) && fs::ftruncate(&*it, BYTES / 2).is_err());
    }

    pub fn free(&self) {
        lock(&self.0).take();
    }
}
