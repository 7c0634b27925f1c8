//! Hands the files of a move from the cache of one NFS client to that of another.
//!
//! NFS promises only that an open sees what was written before another client's close (nfs(5)). A move opens first and
//! closes last. So in the freeze the source writes back ([`WriteBack`]), and then the destination forgets ([`Refresh`]).
//! Both do the same once before the freeze, which leaves little for it.
//!
//! Each side works on the files that the processes hold, and on all NFS mounts: a program may have closed, unmapped or
//! renamed a file that it will open by name. Without such files and mounts, the freeze makes no system call here.

mod deadline;
mod held;
mod mapped;
mod whole;

pub use held::Holding;

use dunlin_process::descriptors::file::unwritten;
use dunlin_process::files::{FileHandle, NestFiles};
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_sys::fdcalls::{cached_pages, flush};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{ProcDir, special};
use held::{Access, Held, held};
use rustix::fs::{Advice, AtFlags, OFlags, StatxFlags, fadvise, fcntl_setfl, fdatasync, statx};
use rustix::io::pread;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use whole::Mounts;

/// The errors that only fdatasync(2) has shown, by process and file. The kernel shows them to no later description, so
/// the next attempt would leave them behind.
static SEEN_ERRORS: Mutex<BTreeMap<(i32, FileHandle), rustix::io::Errno>> = Mutex::new(BTreeMap::new());
const MAX_SEEN_ERRORS: usize = 1024;
/// How long the files of a move may take to be written back in the freeze. The destination needs no such limit, because
/// the source gives the move up.
const FILES_PATIENCE: Duration = Duration::from_secs(10);

/// The source's part.
#[derive(Default)]
pub struct WriteBack {
    mounts: Mounts,
    /// What the processes had written when the mounts were written back.
    written: Option<Vec<u64>>,
}

impl WriteBack {
    /// Writes back while the processes run.
    pub fn begin(root: BorrowedFd<'_>, all: &[Holding<'_>]) -> Result<WriteBack, Box<Obstacle>> {
        let mounts = Mounts::of(root, all)?;
        let written = if mounts.is_empty() { None } else { written_bytes(all) };
        mounts.before_freeze(root, all, whole::write_back)?;
        Ok(WriteBack { mounts, written })
    }

    /// Writes back in the freeze. Afterwards this node has nothing of these processes that it could write later.
    pub fn finish(&self, root: BorrowedFd<'_>, all: &[Holding<'_>]) -> Result<LeftPages, Box<Obstacle>> {
        mapped::settle(all)?;
        let files: Arc<[Held]> = Arc::from(held(all)?);
        let user_of = |file: &Held| ProcDir::process(file.host).status().map_or(u32::MAX, |it| it.uids[0]);
        deadline::each(&files, FILES_PATIENCE, user_of, write_back).map_err(|(file, error)| {
            let (why, hint) = match error.kind() {
                io::ErrorKind::TimedOut => (
                    format!("its file server has not answered within {FILES_PATIENCE:?} of the freeze"),
                    "see whether the server answers, and whether another program writes much to it",
                ),
                _ => unwritten(&error),
            };
            Box::new(obstacle(file.pid, "file", &file.name, why, hint))
        })?;
        if !self.mounts.is_empty() && (self.written.is_none() || self.written != written_bytes(all)) {
            self.mounts.in_freeze(root, all, whole::write_back)?;
        }
        let path_of = |file: &Held| if file.handle.is_nfs() { None } else { file.path().ok() };
        let paths = files.iter().map(path_of).collect();
        Ok(LeftPages { files, paths })
    }
}

/// The files of a move whose pages the source must drop afterwards.
///
/// ceph-fuse never invalidates what its kernel has cached while two nodes had a file open, as they have in a move. A program
/// that returns would read those pages. NFS compares the times of the file instead.
pub struct LeftPages {
    files: Arc<[Held]>,
    /// Each file with O_PATH, unless it is on NFS.
    paths: Vec<Option<OwnedFd>>,
}

impl LeftPages {
    /// Whether there is nothing to drop.
    pub fn is_empty(&self) -> bool {
        self.paths.iter().all(Option::is_none)
    }

    /// Drops them. It waits for the file server, and spares the pages that are still mapped.
    pub fn forget(self) {
        for (file, path) in self.files.iter().zip(self.paths) {
            let Some(path) = path else { continue };
            // No program of this user can read the old pages of a file that it cannot open.
            if let Ok(own) = file.open(&path, OFlags::RDONLY) {
                let _ = fadvise(&own, 0, None, Advice::DontNeed);
            }
        }
    }
}

/// How many bytes each process and its reaped children have made dirty. See proc_pid_io(5).
fn written_bytes(all: &[Holding<'_>]) -> Option<Vec<u64>> {
    let of = |process: &Holding<'_>| {
        let text = ProcDir::process(process.host).text("io").ok()?;
        special::value(&text, "write_bytes:")?.parse().ok()
    };
    all.iter().map(of).collect()
}

fn write_back(file: &Held) -> io::Result<()> {
    let path = file.path()?;
    // To tell the time of a file, NFS waits for the writes of all processes of this node.
    statx(&path, "", AtFlags::EMPTY_PATH, StatxFlags::MTIME)?;
    if file.access != Access::Writes {
        return Ok(());
    }
    let key = (file.host, file.handle.clone());
    if let Some(error) = lock(&SEEN_ERRORS).get(&key) {
        return Err((*error).into());
    }
    // The kernel reports an error once to each description, so this must not be the program's.
    let own = file.open(&path, OFlags::WRONLY)?;
    // After any fsync(2), the program's write(2) and close(2) would not report the error either. A close leaves it.
    flush(own.as_fd())?;
    // With a write delegation, a close may only start the writes.
    Ok(fdatasync(&own).inspect_err(|error| {
        let mut seen = lock(&SEEN_ERRORS);
        if seen.len() >= MAX_SEEN_ERRORS {
            seen.pop_first();
        }
        seen.insert(key, *error);
    })?)
}

/// The destination's part.
#[derive(Default)]
pub struct Refresh {
    mounts: Mounts,
}

impl Refresh {
    /// Drops what this node has cached, when the blanks are prepared.
    pub fn begin(root: BorrowedFd<'_>, all: &[Holding<'_>]) -> Result<Refresh, Box<Obstacle>> {
        for file in held(all)?.iter().filter(|file| file.access == Access::Writes) {
            // The program may have removed the file by now. The freeze decides.
            let _ = refresh(file);
        }
        let mounts = Mounts::of(root, all)?;
        mounts.before_freeze(root, all, whole::forget_names)?;
        Ok(Refresh { mounts })
    }

    /// Drops it again in the freeze. The blanks must have closed and unmapped what the programs have, because a name
    /// stays in the cache while its file is in use.
    pub fn finish(&self, root: BorrowedFd<'_>, all: &[Holding<'_>]) -> Result<(), Box<Obstacle>> {
        mapped::settle(all)?;
        for file in held(all)? {
            refresh(&file).map_err(|error| {
                let why = format!("the destination cannot get its present state from the file server: {error}");
                Box::new(passing(obstacle(file.pid, "file", &file.name, why, "try again")))
            })?;
        }
        // Other programs here may use names in these directories, and so keep them in the cache.
        let (nest, mut done) = (NestFiles::new(root, &[]), BTreeSet::new());
        for process in all {
            let mut directories: BTreeSet<_> = process.cached().flat_map(|file| file.directories()).collect();
            directories.retain(|directory| done.insert(*directory));
            if !directories.is_empty() {
                nest.revalidate(directories, &process.traits.rights());
            }
        }
        self.mounts.in_freeze(root, all, whole::forget_names)
    }
}

fn refresh(file: &Held) -> io::Result<()> {
    // An append goes to the cached size. If the file has changed, the next read drops its pages.
    let from_server = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    let path = file.path()?;
    statx(&path, "", from_server, StatxFlags::BASIC_STATS)?;
    match file.access {
        Access::Reads => {}
        // A page fault checks nothing.
        Access::Maps => read_nothing(&file.open(&path, OFlags::RDONLY)?)?,
        // While the file is open for writing here, NFS takes every change for its own, and keeps the pages.
        Access::Writes => {
            let own = file.open(&path, OFlags::WRONLY)?;
            fadvise(&own, 0, None, Advice::DontNeed)?;
            // A user who may not read the file sees no old page either.
            if cached_pages(own.as_fd()) != Ok(0)
                && let Ok(reader) = file.open(&path, OFlags::RDONLY)
            {
                unmap_everywhere(&reader, &file.handle)?;
                fadvise(&own, 0, None, Advice::DontNeed)?;
            }
        }
    }
    Ok(())
}

fn read_nothing(file: &OwnedFd) -> io::Result<()> {
    pread(file, &mut [0u8; 0][..], 0)?;
    Ok(())
}

/// Takes the file's pages out of all page tables, because mapped pages are not dropped. NFS does that when a direct
/// read follows a buffered one.
fn unmap_everywhere(file: &OwnedFd, handle: &FileHandle) -> io::Result<()> {
    if handle.is_nfs() {
        read_nothing(file)?;
        fcntl_setfl(file, OFlags::DIRECT)?;
        pread(file, &mut [0u8; 1][..], 0)?;
        fcntl_setfl(file, OFlags::empty())?;
    }
    read_nothing(file)
}
