//! The files of volumes that arrive with the processes of a move. See docs/design/volumes.md.
//!
//! The last round gives the copy all names of the original, so such a file is found by its path. A blank opens it before the
//! freeze, and the rounds may take its name away meanwhile. So each lookup is noted, and judged again in the freeze.

use super::{FileError, FileRef, NestFiles, relative};
use dunlin_sys::mutex::lock;
use std::collections::{BTreeSet, HashSet};
use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The copies that a move is receiving.
#[derive(Debug, Default)]
pub struct ArrivingCopies {
    /// The plain directory of each, with its path. A view covers it until the commit.
    tops: Vec<(PathBuf, OwnedFd)>,
    lookups: Mutex<Lookups>,
    /// Whether the processes wake, and find the files that they have had.
    are_originals: bool,
}

#[derive(Debug, Default)]
struct Lookups {
    /// Each path, with the inode number to which it has led here.
    found: BTreeSet<(Vec<u8>, Option<u64>)>,
    /// Whether the copies have had their last round.
    are_final: bool,
}

impl ArrivingCopies {
    /// `tops` has the plain directories in the mount namespace of the file root.
    pub fn new(tops: Vec<(PathBuf, OwnedFd)>) -> ArrivingCopies {
        ArrivingCopies {
            tops,
            ..ArrivingCopies::default()
        }
    }

    /// For volumes that are here, so that no round follows. If their files `are_originals`, a path counts only if it leads to the
    /// same inode. Otherwise they were rolled back.
    pub fn present(are_originals: bool) -> ArrivingCopies {
        let copies = ArrivingCopies {
            are_originals,
            ..ArrivingCopies::default()
        };
        copies.finish(None);
        copies
    }

    /// Notes that a blank relies on a path.
    pub fn note(&self, path: &[u8], inode: Option<u64>) {
        lock(&self.lookups).found.insert((path.into(), inode));
    }

    /// Whether a missing file can still come.
    pub fn may_grow(&self) -> bool {
        !lock(&self.lookups).are_final
    }

    /// The last round is over. Returns the paths that have led to no file, or to one that has lost a name since. `unnamed` has the
    /// inode numbers of those, if they are known.
    pub fn finish(&self, unnamed: Option<&HashSet<u64>>) -> BTreeSet<Vec<u8>> {
        let mut lookups = lock(&self.lookups);
        lookups.are_final = true;
        let is_stale = |inode: &Option<u64>| inode.zip(unnamed).is_none_or(|(inode, all)| all.contains(&inode));
        let stale = std::mem::take(&mut lookups.found)
            .into_iter()
            .filter(|(_, inode)| is_stale(inode));
        stale.map(|(path, _)| path).collect()
    }
}

impl<'a> NestFiles<'a> {
    pub(crate) fn arriving(&self) -> Option<&'a ArrivingCopies> {
        self.file_root?.arriving()
    }

    /// The directory at which the walk of a path begins, and the rest of the path.
    pub(crate) fn start_of<'p>(&self, path: &'p [u8]) -> (BorrowedFd<'a>, &'p Path) {
        // A sandbox has the plain directories on top.
        let mut tops = self
            .arriving()
            .filter(|_| self.sandbox().is_none())
            .into_iter()
            .flat_map(|copies| &copies.tops);
        let within = tops.find_map(|(point, top)| {
            let rest = Path::new(OsStr::from_bytes(path)).strip_prefix(point).ok()?;
            Some((top.as_fd(), relative(rest.as_os_str().as_bytes())))
        });
        within.unwrap_or((self.root, relative(path)))
    }

    /// Opens the copy of a file with O_PATH.
    pub(super) fn find_copy(&self, file: &FileRef) -> Result<OwnedFd, FileError> {
        let copies = self.arriving().ok_or(FileError::Uncopied)?;
        let found = self.locate(&file.path).and_then(|found| {
            let stat = rustix::fs::fstat(&found).ok()?;
            (stat.st_mode & 0o170_000 == file.kind()).then_some((found, stat.st_ino))
        });
        if copies.are_originals {
            let same = found.filter(|(_, inode)| *inode == file.inode);
            return same.map(|(found, _)| found).ok_or(FileError::Differs("its inode"));
        }
        copies.note(&file.path, found.as_ref().map(|(_, inode)| *inode));
        found.map(|(found, _)| found).ok_or(FileError::Uncopied)
    }
}
