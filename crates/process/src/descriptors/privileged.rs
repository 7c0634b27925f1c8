//! Socket files and named pipes that a program has made as root, before it changed its user.
//!
//! The destination makes such a file with the process's rights, because a user could choose its path. That is not so if only
//! root can change the directories of the path: then root has put the file there. If the same holds on the destination,
//! nobody can interfere there either, and the file is made as root.

use crate::files::{NestFiles, relative};
use dunlin_sys::rights::Rights;
use rustix::fs::{Mode, OFlags, ResolveFlags, Stat, fstat, openat2};
use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Whether only root can have given this path to the file with this device and inode.
pub(super) fn is_named_by_root(files: &NestFiles<'_>, path: &[u8], file: (u64, u64)) -> bool {
    // /proc shows the path in the mount namespace where the file was opened, and a user can make one.
    let is_there =
        || stat(files, Path::new(OsStr::from_bytes(path))).is_some_and(|found| (found.st_dev, found.st_ino) == file);
    is_in_roots_hands(files, path) && is_there()
}

/// The rights with which the destination makes a file for a process that has `own`.
pub(super) fn rights_to_make<'a>(
    files: &NestFiles<'_>,
    path: &[u8],
    is_named_by_root: bool,
    own: &'a Rights,
) -> Cow<'a, Rights> {
    if own.user == 0 || !is_named_by_root || !is_in_roots_hands(files, path) {
        return Cow::Borrowed(own);
    }
    Cow::Owned(Rights {
        user: 0,
        group: 0,
        groups: Vec::new(),
        capabilities: u64::MAX,
    })
}

/// The mounts of a sandbox are its user's choice.
fn is_in_roots_hands(files: &NestFiles<'_>, path: &[u8]) -> bool {
    let directories = Vec::from_iter(Path::new(OsStr::from_bytes(path)).ancestors().skip(1).enumerate());
    let is_roots = |(height, directory): (usize, &Path)| {
        stat(files, directory).is_some_and(|found| {
            let mode = Mode::from_raw_mode(found.st_mode);
            // With an ACL, the group's bits limit all named users. The sticky bit protects root's directory below.
            let is_closed = !mode.intersects(Mode::WGRP | Mode::WOTH) || height > 0 && mode.contains(Mode::SVTX);
            found.st_uid == 0 && is_closed
        })
    };
    // From the top, so that nobody can change a directory that was checked.
    files.sandbox().is_none() && directories.into_iter().rev().all(is_roots)
}

fn stat(files: &NestFiles<'_>, path: &Path) -> Option<Stat> {
    let how = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    let path = relative(path.as_os_str().as_bytes());
    fstat(openat2(files.root(), path, how, Mode::empty(), resolve).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};
    use std::os::fd::AsFd;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

    #[test]
    fn a_name_is_roots_only_if_no_user_can_change_its_path() {
        let top = std::env::temp_dir().join(format!("dunlin-privileged-{}", std::process::id()));
        fs::create_dir_all(top.join("upper/lower")).unwrap();
        let made = File::create(top.join("upper/lower/file")).unwrap().metadata().unwrap();
        let root = File::open(&top).unwrap();
        let files = NestFiles::new(root.as_fd(), &[]);
        let set = |directory: &str, owner, mode| {
            chown(top.join(directory), Some(owner), None).unwrap();
            fs::set_permissions(top.join(directory), PermissionsExt::from_mode(mode)).unwrap();
        };
        let is_roots = |inode| is_named_by_root(&files, b"/upper/lower/file", (made.dev(), inode));
        set("", 0, 0o755);
        for (upper, lower, expected) in [
            ((0, 0o755), (0, 0o700), true),
            ((0, 0o1777), (0, 0o755), true),
            ((0, 0o777), (0, 0o755), false),
            ((1234, 0o755), (0, 0o755), false),
            ((0, 0o755), (1234, 0o755), false),
            ((0, 0o755), (0, 0o775), false),
            ((0, 0o755), (0, 0o1777), false),
        ] {
            set("upper", upper.0, upper.1);
            set("upper/lower", lower.0, lower.1);
            assert_eq!(is_roots(made.ino()), expected, "{upper:?} {lower:?}");
            assert!(!is_roots(made.ino() + 1));
        }
        fs::remove_dir_all(&top).unwrap();
    }
}
