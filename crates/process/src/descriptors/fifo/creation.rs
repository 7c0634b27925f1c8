//! Makes the file of a named pipe in a directory that other users may write.

use super::{AS_PATH, check_type};
use crate::files::{in_private_directory, proc_fd};
use dunlin_sys::rights::Rights;
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, fstat};
use std::io;
use std::os::fd::OwnedFd;

const PIPE: &str = "pipe";

/// Returns the new pipe with O_PATH. `owner` is its user and group.
pub(super) fn create(
    (directory, name): (&OwnedFd, &str),
    mode: u32,
    owner: (u32, u32),
    rights: &Rights,
) -> io::Result<OwnedFd> {
    let make = |private: &OwnedFd| {
        let pipe = make_in(private)?;
        let publish = || -> io::Result<()> {
            fs::chmod(proc_fd(&pipe), Mode::from_raw_mode(mode & 0o777))?;
            std::os::unix::fs::chown(proc_fd(&pipe), Some(owner.0), Some(owner.1))?;
            Ok(fs::renameat(private, PIPE, directory, name)?)
        };
        publish().inspect_err(|_| {
            let _ = fs::unlinkat(private, PIPE, AtFlags::empty());
        })?;
        Ok(pipe)
    };
    rights.lend(|| in_private_directory(directory, &format!("{name}.d"), rights.user, make))?
}

fn make_in(private: &OwnedFd) -> io::Result<OwnedFd> {
    fs::mknodat(private, PIPE, FileType::Fifo, Mode::empty(), 0)?;
    let pipe = fs::openat(private, PIPE, AS_PATH | OFlags::NOFOLLOW, Mode::empty())?;
    let stat = fstat(&pipe)?;
    check_type(&stat)?;
    // On a file server, the directory's owner could at most have put a pipe of its own there.
    match stat.st_uid == fstat(private)?.st_uid {
        true => Ok(pipe),
        false => Err(io::Error::other("another user has replaced its directory")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;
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
