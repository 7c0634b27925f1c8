//! Frees a layer from the inodes of its image, after one of the two was copied to another disk or from a backup.
//!
//! With `index=on`, overlayfs stores file handles of the lower files in the upper layer, and refuses to mount it with ESTALE if
//! that of the root has changed. See "Sharing and copying layers" in Linux's overlayfs.rst.

use crate::inside::path_of;
use crate::store::remove_all;
use rustix::fs::{self, Mode, OFlags};
use rustix::io::Errno;
use std::fs::{File, ReadDir};
use std::io;
use std::path::Path;

/// The handle of the lower file, and the count of links that belongs to the index.
const ATTRIBUTES: [&str; 2] = ["trusted.overlay.origin", "trusted.overlay.nlink"];

/// The layer must not be mounted. What causes ESTALE goes last, so the next mount repeats an interrupted call.
pub(super) fn forget(upper: &Path, index: &Path) -> io::Result<()> {
    let top = File::open(upper)?;
    let mut walk = vec![listed(top.try_clone()?)?];
    while let Some((directory, entries)) = walk.last_mut() {
        let Some(entry) = entries.next().transpose()? else {
            walk.pop();
            continue;
        };
        strip(&entry.path())?;
        if entry.file_type()?.is_dir() {
            let how = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let below = fs::openat(&*directory, entry.file_name(), how, Mode::empty())?;
            walk.push(listed(below.into())?);
        }
    }
    fs::syncfs(&top)?;
    remove_all(index)?;
    strip(&path_of(&top).join("."))
}

/// The paths of the entries lead through the descriptor, so they are short at any depth.
fn listed(directory: File) -> io::Result<(File, ReadDir)> {
    let entries = std::fs::read_dir(path_of(&directory))?;
    Ok((directory, entries))
}

fn strip(path: &Path) -> io::Result<()> {
    ATTRIBUTES
        .iter()
        .try_for_each(|name| match fs::lremovexattr(path, *name) {
            Ok(()) | Err(Errno::NODATA) => Ok(()),
            Err(error) => Err(error.into()),
        })
}
