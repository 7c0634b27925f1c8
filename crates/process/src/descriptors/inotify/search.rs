//! Finds the files of watches. The kernel shows only their devices, inodes and handles.
//!
//! A handle leads to no name on overlayfs, nor if the kernel has forgotten the name of a file. Such a file is searched
//! among the open files of the process, and then breadth first from its working directory and the mount points.
//! A watch of a volume's plain directory stays there when the view covers that. It is then found as the same name in the view.

use crate::files::{DELETED, mount_points, proc_fd};
use dunlin_sys::handle::{self, Handle};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::special::Mark;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, StatxFlags, makedev, open, openat2, statx};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// How many directory entries one search reads.
const MAX_ENTRIES: usize = 100_000;
const PATH: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
const LISTING: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// Calls `found` with the file (O_PATH) of each mark of a process. Returns a mark whose file was not found.
pub(super) fn each<'a>(
    process: &ProcDir,
    marks: &'a [Mark],
    mut found: impl FnMut(&Mark, &OwnedFd) -> io::Result<()>,
) -> io::Result<Option<&'a Mark>> {
    let (root, mountinfo) = (
        open(process.path("root"), PATH, Mode::empty())?,
        process.bytes("mountinfo")?,
    );
    for device in BTreeSet::from_iter(marks.iter().map(|mark| mark.device)) {
        let of_device = marks.iter().filter(|mark| mark.device == device);
        let mut search = Search {
            root: &root,
            base: "/".into(),
            device,
            mounts: mount_points(&mountinfo, device),
            left: of_device.map(|mark| ((mark.inode, mark.number), mark)).collect(),
            found: &mut found,
        };
        search.by_handles()?;
        search.among_open_files(process)?;
        search.in_directories(process.link("cwd")?)?;
        if let Some((_, lost)) = search.left.pop_first() {
            return Ok(Some(lost));
        }
    }
    Ok(None)
}

/// The search in one file system.
struct Search<'a, 'b> {
    /// The root directory of the process.
    root: &'b OwnedFd,
    /// What the links in /proc call that directory.
    base: PathBuf,
    device: u64,
    mounts: BTreeMap<u64, PathBuf>,
    /// By inode and number. The subvolumes of btrfs and the layers of overlayfs repeat inodes.
    left: BTreeMap<(u64, i32), &'a Mark>,
    found: &'b mut dyn FnMut(&Mark, &OwnedFd) -> io::Result<()>,
}

impl<'a> Search<'a, '_> {
    fn by_handles(&mut self) -> io::Result<()> {
        for top in self.tops() {
            let Some(mount) = self
                .open(&top)
                .filter(|top| !self.left.is_empty() && self.identify(top).is_some())
            else {
                continue;
            };
            let handles = Vec::from_iter(self.left.values().copied().filter_map(|mark| mark.handle.as_ref()));
            for path in paths_of(mount.as_fd(), &handles).unwrap_or_default() {
                if let Some(named) = path
                    .strip_prefix(&self.base)
                    .ok()
                    .and_then(|it| self.open(&Path::new("/").join(it)))
                {
                    self.offer(&named)?;
                }
            }
        }
        Ok(())
    }

    fn among_open_files(&mut self, process: &ProcDir) -> io::Result<()> {
        for number in process.numbers("fd")? {
            if !self.left.is_empty()
                && let Ok(file) = open(process.path(&format!("fd/{number}")), PATH, Mode::empty())
            {
                self.offer(&file)?;
            }
        }
        Ok(())
    }

    fn in_directories(&mut self, first: PathBuf) -> io::Result<()> {
        let (mut queue, mut entries) = (VecDeque::from_iter([first].into_iter().chain(self.tops())), 0);
        let mut seen = BTreeSet::new();
        while let Some(path) = queue.pop_front().filter(|_| !self.left.is_empty()) {
            let Some(file) = self.open(&path).filter(|_| seen.insert(path.clone())) else {
                continue;
            };
            self.offer(&file)?;
            let Some(directory) = self.list(&file) else { continue };
            for entry in Dir::new(directory)?.map_while(Result::ok).take(MAX_ENTRIES - entries) {
                entries += 1;
                let name = OsStr::from_bytes(entry.file_name().to_bytes());
                let may_be_directory = matches!(entry.file_type(), FileType::Directory | FileType::Unknown);
                if name != "." && name != ".." && (may_be_directory || self.with_inode(entry.ino()).next().is_some()) {
                    queue.push_back(path.join(name));
                }
            }
        }
        Ok(())
    }

    /// Reports a file if it is one of those that are left, and has a name.
    fn offer(&mut self, file: &OwnedFd) -> io::Result<()> {
        let Some((inode, device)) = self.identify(file) else {
            return Ok(());
        };
        let is_it = |mark: &&Mark| match &mark.handle {
            Some(wanted) => handle::of(file.as_fd()).is_ok_and(|own| own == *wanted),
            None => device == self.device,
        };
        let Some(mark) = self.with_inode(inode).find(is_it) else {
            return Ok(());
        };
        if std::fs::read_link(proc_fd(file))?
            .as_os_str()
            .as_bytes()
            .ends_with(DELETED)
        {
            return Ok(());
        }
        self.left.remove(&(inode, mark.number));
        (self.found)(mark, file)
    }

    fn with_inode(&self, inode: u64) -> impl Iterator<Item = &'a Mark> {
        self.left.range((inode, 0)..=(inode, i32::MAX)).map(|(_, mark)| *mark)
    }

    /// The mount of a root directory that is no mount point is not listed.
    fn tops(&self) -> Vec<PathBuf> {
        self.mounts.values().cloned().chain(["/".into()]).collect()
    }

    fn open(&self, path: &Path) -> Option<OwnedFd> {
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        openat2(self.root, path, PATH | OFlags::NOFOLLOW, Mode::empty(), resolve).ok()
    }

    /// Opens a directory of this file system for reading, unless the search is over.
    fn list(&self, directory: &OwnedFd) -> Option<OwnedFd> {
        self.identify(directory).filter(|_| !self.left.is_empty())?;
        open(proc_fd(directory), LISTING, Mode::empty()).ok()
    }

    /// The inode and the device of a file, if it is in this file system. No file server is asked.
    fn identify(&self, file: &OwnedFd) -> Option<(u64, u64)> {
        let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let stat = statx(file, "", cached, StatxFlags::INO | StatxFlags::MNT_ID).ok()?;
        let device = makedev(stat.stx_dev_major, stat.stx_dev_minor);
        (device == self.device || self.mounts.contains_key(&stat.stx_mnt_id)).then_some((stat.stx_ino, device))
    }
}

/// The paths of the files with these handles, in the mount of a directory (O_PATH). The directory is not opened, which a watch
/// would report. The kernel shows "/" for a file that has no name in that mount.
fn paths_of(directory: BorrowedFd<'_>, handles: &[&Handle]) -> io::Result<Vec<PathBuf>> {
    let find = || -> io::Result<Vec<PathBuf>> {
        dunlin_sys::namespace::unshare_directories()?;
        rustix::process::fchdir(directory)?;
        let files = handles.iter().filter_map(|it| handle::open(rustix::fs::CWD, it).ok());
        let path = |file: OwnedFd| std::fs::read_link(proc_fd(&file)).ok();
        Ok(files.filter_map(path).collect())
    };
    dunlin_sys::threads::scoped("handles", find)
}
