//! A directory for one test.

use std::os::fd::OwnedFd;
use std::path::PathBuf;

/// It is removed when this is dropped.
pub(super) struct Scratch(pub PathBuf);

impl Scratch {
    /// /tmp is often a tmpfs, which lacks most of what a disk can do. `TMPDIR` chooses another file system.
    pub fn new() -> Scratch {
        let above = PathBuf::from(std::env::var_os("TMPDIR").unwrap_or("/var/tmp".into()));
        let path = above.join(format!("dunlin-volume-{:x}", dunlin_sys::random()));
        std::fs::create_dir(&path).unwrap();
        Scratch(path)
    }

    pub fn open(&self, name: &str) -> OwnedFd {
        std::fs::File::open(self.0.join(name)).unwrap().into()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // A second panic would hide that of the test.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
