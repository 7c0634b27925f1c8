//! Makes a file in a directory that other users may write.
//!
//! mknod(2), mkdir(2) and symlink(2) return no descriptor, so such a user could put another file under the new name. That one
//! would get the owner and the mode. So the file is made in a private directory, and renamed when it is complete.

use crate::files::is_on_nfs;
use rustix::fs::{self, AtFlags, Mode, OFlags, fstat};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// Calls `work` with a new directory in `parent` that only the user `maker` can change. It must leave that directory empty.
pub fn in_private_directory<T>(
    parent: &OwnedFd,
    name: &str,
    maker: u32,
    work: impl FnOnce(&OwnedFd) -> io::Result<T>,
) -> io::Result<T> {
    fs::mkdirat(parent, name, Mode::RWXU)?;
    let how = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let private = fs::openat(parent, name, how, Mode::empty())?;
    let done = check_private(&private, maker).and_then(|()| work(&private));
    // What cannot be removed is not ours.
    let _ = fs::unlinkat(parent, name, AtFlags::REMOVEDIR);
    done
}

/// The directory too may have been replaced.
fn check_private(directory: &OwnedFd, maker: u32) -> io::Result<()> {
    let stat = fstat(directory)?;
    // A file server may take root for nobody.
    let is_makers = stat.st_uid == maker || is_on_nfs(directory.as_fd());
    match is_makers && !Mode::from_raw_mode(stat.st_mode).intersects(Mode::WGRP | Mode::WOTH) {
        true => Ok(()),
        false => Err(io::Error::other("another user has replaced its directory")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, chown};

    #[test]
    fn a_directory_that_another_user_can_change_is_not_private() {
        let path = std::env::temp_dir().join(format!("dunlin-planted-{}", std::process::id()));
        std::fs::create_dir(&path).unwrap();
        let directory = fs::open(&path, OFlags::PATH, Mode::empty()).unwrap();
        for (owner, mode, is_private) in [
            (1234, 0o700, false),
            (0, 0o770, false),
            (0, 0o707, false),
            (0, 0o700, true),
        ] {
            chown(&path, Some(owner), None).unwrap();
            std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
            assert_eq!(check_private(&directory, 0).is_ok(), is_private, "{owner} {mode:o}");
        }
        std::fs::remove_dir(&path).unwrap();
    }
}
