//! Writes back, or forgets the names of, whole NFS mounts.

use crate::caches::held::Holding;
use dunlin_process::files::{FileRef, NfsMount, nfs_mounts, on_each, reopen};
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use rustix::fs::{OFlags, syncfs};
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fspick};
use std::fmt::Display;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

/// How long a mount may take before the freeze, if a process of the move holds a file there, and if none does.
const IN_USE_PATIENCE: Duration = Duration::from_secs(60);
const OTHER_PATIENCE: Duration = Duration::from_secs(2);
/// How long a mount may take in the freeze. The move protocol waits 10 s for the destination.
const FREEZE_PATIENCE: Duration = Duration::from_secs(4);

type Work = fn(&OwnedFd) -> io::Result<()>;

/// The NFS mounts of a nest that a move cares for.
#[derive(Default)]
pub(super) struct Mounts(Vec<NfsMount>);

impl Mounts {
    pub(super) fn of(root: BorrowedFd<'_>, all: &[Holding<'_>]) -> Result<Mounts, Box<Obstacle>> {
        let mounts = nfs_mounts(root).map_err(|error| failed(all, "the mounts of the nest", &error))?;
        Ok(Mounts(mounts))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Fails for a mount on which the processes hold nothing too, because they may open its files by name.
    pub(super) fn before_freeze(
        &self,
        root: BorrowedFd<'_>,
        all: &[Holding<'_>],
        work: Work,
    ) -> Result<(), Box<Obstacle>> {
        let is_in_use = |mount: &NfsMount| {
            let is_below = |file: &FileRef| mount.points.iter().any(|point| file.as_path().starts_with(point));
            all.iter().any(|process| process.cached().any(is_below))
        };
        let patience = |mount| match is_in_use(mount) {
            true => (mount, IN_USE_PATIENCE),
            false => (mount, OTHER_PATIENCE),
        };
        let results = on_each(root, &self.0.iter().map(patience).collect::<Vec<_>>(), work);
        self.check(all, results)
    }

    pub(super) fn in_freeze(&self, root: BorrowedFd<'_>, all: &[Holding<'_>], work: Work) -> Result<(), Box<Obstacle>> {
        let mounts: Vec<_> = self.0.iter().map(|mount| (mount, FREEZE_PATIENCE)).collect();
        self.check(all, on_each(root, &mounts, work))
    }

    fn check(&self, all: &[Holding<'_>], results: Vec<io::Result<()>>) -> Result<(), Box<Obstacle>> {
        let mut results = self.0.iter().zip(results);
        results.try_for_each(|(mount, result)| result.map_err(|error| failed(all, mount.points[0].display(), &error)))
    }
}

fn failed(all: &[Holding<'_>], what: impl Display, error: &io::Error) -> Box<Obstacle> {
    let pid = all.first().map_or(Pid(0), |process| process.pid);
    let why = format!("this node's cache of it cannot be brought in line with the NFS server: {error}");
    let hint = "see whether the server answers, and whether another program writes much to it; unmount a dead one";
    let found = obstacle(pid, "file", what, why, hint);
    Box::new(match error.kind() {
        io::ErrorKind::TimedOut => passing(found),
        _ => found,
    })
}

/// Writes all dirty pages. A page that was written through a mapping stays dirty after munmap(2) and close(2).
pub(super) fn write_back(top: &OwnedFd) -> io::Result<()> {
    match reopen(top, OFlags::RDONLY | OFlags::DIRECTORY) {
        // Its error may be that of any program's file. Each file keeps its own.
        Ok(directory) => drop(syncfs(directory)),
        // Root may not read the directory. A remount writes back, too.
        Err(_) => forget_names(top)?,
    }
    Ok(())
}

/// Remounts without changing an option. The kernel then drops all cached names that are not in use, also those of files
/// that did not exist. The next lookup brings a file's present attributes.
pub(super) fn forget_names(top: &OwnedFd) -> io::Result<()> {
    let context = fspick(top, "", FsPickFlags::FSPICK_EMPTY_PATH | FsPickFlags::FSPICK_CLOEXEC)?;
    Ok(fsconfig_reconfigure(context)?)
}
