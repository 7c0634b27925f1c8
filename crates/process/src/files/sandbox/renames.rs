//! Detects renames of the directories above mount points.
//!
//! The destination finds each mount point by its path while the program runs. Even a brief rename could misplace a mask.

use super::paths::{AS_PATH, at, open_below, open_point};
use crate::files::proc_fd;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// They count among root's.
const MAX_WATCHES: usize = 512;

#[derive(Debug)]
pub(super) struct Renames(Option<OwnedFd>);

impl Renames {
    pub fn watch(root: &OwnedFd, directories: &BTreeSet<&Path>) -> io::Result<Renames> {
        if directories.is_empty() {
            return Ok(Renames(None));
        }
        if directories.len() > MAX_WATCHES {
            return Err(io::Error::other(format!(
                "it has more than {MAX_WATCHES} directories above its mount points"
            )));
        }
        let instance = inotify::init(CreateFlags::CLOEXEC)?;
        for path in directories {
            let add = || {
                Ok(inotify::add_watch(
                    &instance,
                    proc_fd(&open_below(root, path, AS_PATH)?),
                    WatchFlags::MOVE_SELF,
                )?)
            };
            // The second call proves that the directory had this path after its watch began.
            add()
                .and_then(|first| (add()? == first).then_some(()).ok_or_else(just_renamed))
                .map_err(at(path))?;
        }
        Ok(Renames(Some(instance)))
    }

    pub fn has_any(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|it| rustix::io::ioctl_fionread(it) != Ok(0))
    }
}

impl Drop for Renames {
    /// The close of an instance takes milliseconds.
    fn drop(&mut self) {
        if let Some(instance) = self.0.take() {
            let _ = std::thread::Builder::new().spawn(move || drop(instance));
        }
    }
}

/// Opens a mount point on the destination. It must be in the same [directory](super::table::Mount::directory) as on the source.
pub(super) fn find_point(top: &OwnedFd, path: &Path, directory: Option<u64>) -> io::Result<OwnedFd> {
    let Some(wanted) = directory else {
        return open_below(top, path, AS_PATH);
    };
    let (place, found) = open_point(top, path)?;
    (found == wanted).then_some(place).ok_or_else(just_renamed)
}

pub(super) fn just_renamed() -> io::Error {
    io::Error::other("its path has just changed; try again")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{RenameFlags, renameat_with};

    #[test]
    fn a_point_is_not_found_while_its_directory_is_exchanged() {
        let path = std::env::temp_dir().join(format!("dunlin-points-{}", std::process::id()));
        for point in ["dir/secret", "decoy/secret"] {
            std::fs::create_dir_all(path.join(point)).unwrap();
        }
        let (top, point) = (
            OwnedFd::from(std::fs::File::open(&path).unwrap()),
            Path::new("dir/secret"),
        );
        let (_, directory) = open_point(&top, point).unwrap();
        for is_back in [false, true] {
            renameat_with(&top, "dir", &top, "decoy", RenameFlags::EXCHANGE).unwrap();
            assert_eq!(find_point(&top, point, Some(directory)).is_ok(), is_back);
        }
        std::fs::remove_dir_all(path).unwrap();
    }
}
