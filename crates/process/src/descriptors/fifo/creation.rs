//! Makes the file of a named pipe in a directory that other users may write.
//!
//! mknod(2) returns no descriptor, so such a user could put another pipe under the new name. That one would get the owner and
//! the mode, and could then be opened as root. So the pipe is made and found in a private directory, and renamed afterwards.

use super::{AS_PATH, check_type};
use crate::files::{is_on_nfs, proc_fd};
use dunlin_sys::rights::Rights;
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, fstat};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

const PIPE: &str = "pipe";

/// Returns the new pipe with O_PATH. `owner` is its user and group.
pub(super) fn create(
    (directory, name): (&OwnedFd, &str),
    mode: u32,
    owner: (u32, u32),
    rights: &Rights,
) -> io::Result<OwnedFd> {
    let private_name = format!("{name}.d");
    rights.lend(|| {
        fs::mkdirat(directory, &private_name, Mode::RWXU)?;
        let how = AS_PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW;
        let private = fs::openat(directory, &private_name, how, Mode::empty())?;
        let publish = |pipe: OwnedFd| -> io::Result<OwnedFd> {
            fs::chmod(proc_fd(&pipe), Mode::from_raw_mode(mode & 0o777))?;
            std::os::unix::fs::chown(proc_fd(&pipe), Some(owner.0), Some(owner.1))?;
            fs::renameat(&private, PIPE, directory, name)?;
            Ok(pipe)
        };
        let made = make_in(&private, rights.user).and_then(|pipe| {
            publish(pipe).inspect_err(|_| {
                let _ = fs::unlinkat(&private, PIPE, AtFlags::empty());
            })
        });
        // What cannot be removed is not ours.
        let _ = fs::unlinkat(directory, &private_name, AtFlags::REMOVEDIR);
        made
    })?
}

/// Fails unless only `maker` can change the directory, because that too may have been replaced.
fn make_in(private: &OwnedFd, maker: u32) -> io::Result<OwnedFd> {
    let replaced = || io::Error::other("another user has replaced its directory");
    let directory = fstat(private)?;
    // A file server may take root for nobody.
    let is_makers = directory.st_uid == maker || is_on_nfs(private.as_fd());
    if !is_makers || Mode::from_raw_mode(directory.st_mode).intersects(Mode::WGRP | Mode::WOTH) {
        return Err(replaced());
    }
    fs::mknodat(private, PIPE, FileType::Fifo, Mode::empty(), 0)?;
    let pipe = fs::openat(private, PIPE, AS_PATH | OFlags::NOFOLLOW, Mode::empty())?;
    let stat = fstat(&pipe)?;
    check_type(&stat)?;
    // On a file server, the directory's owner could at most have put a pipe of its own there.
    match stat.st_uid == directory.st_uid {
        true => Ok(pipe),
        false => Err(replaced()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    const USER: u32 = 1234;

    fn root() -> Rights {
        Rights {
            user: 0,
            group: 0,
            groups: Vec::new(),
            capabilities: u64::MAX,
        }
    }

    fn scratch(name: &str) -> (std::path::PathBuf, OwnedFd) {
        let path = std::env::temp_dir().join(format!("dunlin-fifo-{name}-{}", std::process::id()));
        std::fs::create_dir(&path).unwrap();
        let directory = fs::open(&path, AS_PATH, Mode::empty()).unwrap();
        (path, directory)
    }

    #[test]
    fn no_pipe_is_made_in_a_directory_that_another_user_can_change() {
        let (path, directory) = scratch("planted");
        for (owner, mode) in [(USER, 0o700), (0, 0o770), (0, 0o707)] {
            chown(&path, Some(owner), None).unwrap();
            std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
            assert!(make_in(&directory, 0).is_err(), "{owner} {mode:o}");
        }
        std::fs::remove_dir(&path).unwrap();
    }

    #[test]
    fn a_pipe_that_takes_the_new_name_is_neither_changed_nor_returned() {
        let (path, directory) = scratch("swapped");
        fs::mknodat(&directory, "secret", FileType::Fifo, Mode::RUSR, 0).unwrap();
        let secret = std::fs::metadata(path.join("secret")).unwrap();
        let is_over = AtomicBool::new(false);
        let swap = || {
            while !is_over.load(SeqCst) {
                let _ = fs::renameat_with(&directory, "secret", &directory, "new", fs::RenameFlags::EXCHANGE).and_then(
                    |()| fs::renameat_with(&directory, "secret", &directory, "new", fs::RenameFlags::EXCHANGE),
                );
            }
        };
        let mut inodes = Vec::new();
        for _ in 0..50 {
            is_over.store(false, SeqCst);
            std::thread::scope(|scope| {
                scope.spawn(swap);
                let made = create((&directory, "new"), 0o666, (USER, USER), &root());
                is_over.store(true, SeqCst);
                inodes.push(fstat(made.unwrap()).unwrap().st_ino);
            });
            assert_eq!(std::fs::metadata(path.join("new")).unwrap().uid(), USER);
            std::fs::remove_file(path.join("new")).unwrap();
        }
        let after = std::fs::metadata(path.join("secret")).unwrap();
        assert_eq!((after.uid(), after.mode()), (secret.uid(), secret.mode()));
        assert!(!inodes.contains(&secret.ino()));
        std::fs::remove_file(path.join("secret")).unwrap();
        std::fs::remove_dir(&path).unwrap();
    }
}
