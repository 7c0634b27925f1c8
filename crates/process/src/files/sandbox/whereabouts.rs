//! Tells the files of a sandbox from those that were opened outside. Only its mount counts for that, which no program can forge.

use super::outer::mounts_of;
use super::paths::{AS_PATH, mount_of, open_same, place_of};
use super::read::Reading;
use crate::files::{FileRef, NestFiles, cached_stat, cached_type, identify, is_everywhere, proc_fd};
use crate::obstacle::FileObstacle;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{FileType, Mode, StatVfsMountFlags, fstatvfs, makedev, open};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

impl<'a> NestFiles<'a> {
    /// The files around the sandbox, or these if there is none.
    pub fn outer(&self) -> &NestFiles<'a> {
        self.outer.as_deref().unwrap_or(self)
    }

    /// The files around the sandbox, if this one is among them. So is a regular file of an earlier sandbox, which has kept its
    /// description, and the /dev/null of a run.
    pub(crate) fn around(&self, file: BorrowedFd<'_>) -> Option<&NestFiles<'a>> {
        self.sandbox().filter(|it| !it.is_alone)?;
        let (reading, outer, (mount, _)) = (self.reading()?, self.outer(), place_of(file).ok()?);
        let is_null = || cached_stat(file).is_ok_and(|it| is_everywhere(makedev(it.stx_rdev_major, it.stx_rdev_minor)));
        let is_kept = || {
            cached_type(file).is_ok_and(|it| it == FileType::RegularFile)
                && std::fs::read_link(proc_fd(&file))
                    .is_ok_and(|path| outer.serves(file, path.as_os_str().as_bytes()).unwrap_or(false))
                && is_writable(file)
        };
        (reading.outside.contains(&mount) || !reading.places.contains_key(&mount) && (is_kept() || is_null()))
            .then_some(outer)
    }

    /// The destination gives a served file the mount of its path, whatever is at that path. So this fails if that is another mount.
    pub(in crate::files) fn check_mount(&self, file: &OwnedFd, name: &[u8]) -> io::Result<()> {
        let Some(reading) = self.reading() else { return Ok(()) };
        let (mount, path) = (place_of(file)?.0, Path::new(OsStr::from_bytes(name)));
        // A container that has returned to its overlay executes files of its former root.
        let gets_read_only_root = || {
            place_of(self.root()).is_ok_and(|it| mount_of(&reading.mounts, path) == Some(it.0))
                && !is_writable(self.root())
        };
        let is_right = mount_of(&reading.mounts, path) == Some(mount)
            || reading.outside.contains(&mount)
            || !self.serves(file.as_fd(), name)?
            || !reading.places.contains_key(&mount) && (is_writable(file.as_fd()) || gets_read_only_root())
            || open_same(self.root(), path, file).is_some();
        is_right.then_some(()).ok_or_else(|| {
            io::Error::other(FileObstacle {
                path: path.display().to_string(),
                why: "it is in use, and its mount is covered or removed",
                hint: "close it, or keep the process on this node",
            })
        })
    }

    /// Like [`NestFiles::around`], for a file that a peer has described.
    pub(crate) fn around_of(&self, file: &FileRef) -> Option<&NestFiles<'a>> {
        self.outer.as_deref().filter(|_| file.is_outside)
    }

    /// The mount point and the top of a mount of the sandbox, if it shows files of the file root.
    pub(in crate::files) fn part_of_root(&self, mount: u64) -> Option<(&'a Path, &'a FileRef)> {
        let Reading { table, places, .. } = self.reading()?;
        let mount = &table.mounts[(*places.get(&mount)?)?];
        Some((&mount.point, table.outer(mount).filter(|it| it.is_of_root())?))
    }

    /// The same file outside the sandbox, if it has a name. The file service numbers the files of each mount apart.
    pub(in crate::files) fn twin(&self, file: &OwnedFd, path: &[u8]) -> Option<OwnedFd> {
        self.sandbox().filter(|_| self.view().is_none())?;
        let (point, top) = self.part_of_root(place_of(file).ok()?.0)?;
        open_same(
            self.outer().root(),
            &top.as_path()
                .join(Path::new(OsStr::from_bytes(path)).strip_prefix(point).ok()?),
            file,
        )
    }

    /// A mount of the sandbox, if it shows a volume.
    pub(in crate::files) fn part_of_volume(&self, mount: u64) -> Option<(VolumeId, &'a Path, &'a Path)> {
        let Reading { table, places, .. } = self.reading()?;
        let mount = &table.mounts[(*places.get(&mount)?)?];
        Some((table.volume(mount.system)?, &mount.point, &mount.top))
    }

    /// Like [`NestFiles::twin`], for a file that was opened past the view of its volume.
    pub(in crate::files) fn twin_in_volume(&self, volume: VolumeId, file: &OwnedFd, path: &[u8]) -> Option<OwnedFd> {
        let (mount, (device, _)) = place_of(file).ok()?;
        let (top, in_nest) = self.file_root()?.plain_top(volume, device)?;
        let (point, part) = self
            .part_of_volume(mount)
            .map_or((&*in_nest, Path::new("/")), |it| (it.1, it.2));
        open_same(
            &top,
            &part.join(Path::new(OsStr::from_bytes(path)).strip_prefix(point).ok()?),
            file,
        )
    }

    /// Whether the path of a file would lead to another one in the sandbox.
    pub fn is_outside_sandbox(&self, file: &FileRef, link: &Path) -> bool {
        let (found, own) = (|| self.identity(file.as_path()), || identify(link));
        self.sandbox().is_some()
            && !file.is_outside
            && match file.path == b"/" {
                // The top of a removed mount has that path too.
                true => self.has_other_mount(link).unwrap_or(true),
                false => file.served.is_none() && found().map(|it| it.0) != own().map(|it| it.0),
            }
    }

    fn has_other_mount(&self, link: &Path) -> io::Result<bool> {
        Ok(mount_at(link)? != place_of(self.root())?.0)
    }

    /// Whether the root directory of a process is on a removed mount, or in another namespace. Its path means nothing then.
    pub fn has_lost_root(&self, process: &ProcDir) -> io::Result<bool> {
        let link = process.path("root");
        if !self.has_other_mount(&link)? {
            return Ok(false);
        }
        let (mount, all) = (
            mount_at(&link)?,
            mounts_of(File::open(process.path("ns/mnt"))?.as_fd())?,
        );
        Ok(all.iter().all(|it| it.id != mount))
    }

    fn reading(&self) -> Option<&'a Reading> {
        self.sandbox()?.reading()
    }
}

/// Whether a file would gain something in one of these mount namespaces, because its own mount is elsewhere. A directory would
/// lead to other files, and a read-only file could be written.
pub fn is_confined<'a>(file: BorrowedFd<'_>, mut namespaces: impl Iterator<Item = BorrowedFd<'a>>) -> io::Result<bool> {
    let depends = match cached_type(file)? {
        FileType::RegularFile => !is_writable(file),
        kind => kind == FileType::Directory,
    };
    let (mount, _) = place_of(file)?;
    Ok(depends && !namespaces.any(|it| mounts_of(it).is_ok_and(|all| all.iter().any(|it| it.id == mount))))
}

fn mount_at(link: &Path) -> io::Result<u64> {
    Ok(place_of(open(link, AS_PATH, Mode::empty())?)?.0)
}

pub(crate) fn is_writable(file: BorrowedFd<'_>) -> bool {
    fstatvfs(file).is_ok_and(|it| !it.f_flag.contains(StatVfsMountFlags::RDONLY))
}
