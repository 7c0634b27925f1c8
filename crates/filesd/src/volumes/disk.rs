//! The directory of a volume on this node's disk. Each change can be repeated after a power cut.
//!
//! The directory is never renamed, because it may be a mount point. Its entries go to and from `.dunlin-volume/copy`. The state is
//! an extended attribute of the directory, so a disk that is not mounted does not pass for an empty volume, and programs find
//! no name of dunlin there.

mod migration;
mod stored;

pub use stored::Stored;

use super::ballast::Ballast;
use super::steps::Spot;
use super::tree::protections;
use super::tree::{STATE_ATTRIBUTE, Tree, names_in, reopen};
use dunlin_files::control::VolumeSetup;
use dunlin_files::local::{LOST_AND_FOUND, VOLUME_DIRECTORY, file_system, is_reserved, link_of, stat_at};
use dunlin_files::wire::FileTime;
use dunlin_proto::volumes::{CopyKind, VolumeId};
use dunlin_sys::mutex::lock;
use rustix::fs::{self, AtFlags, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Mutex;

pub(super) const COPY: &str = dunlin_files::local::VOLUME_COPY;
pub(super) const SPARE: &str = "spare";

pub(super) struct Disk {
    id: VolumeId,
    user: u32,
    directory: OwnedFd,
    pub ballast: Ballast,
    /// Whether it is an overlay on the image of a container.
    pub is_layer: bool,
    /// The ctime that the write of an offer has given the directory, and the one before that.
    own_change: Mutex<Option<(FileTime, FileTime)>>,
}

fn subdirectory(above: &OwnedFd, name: &str) -> io::Result<OwnedFd> {
    match fs::mkdirat(above, name, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => reopen(
            &Tree { top: above, user: 0 }.open(name.as_bytes())?.0,
            OFlags::DIRECTORY,
        ),
        Err(error) => Err(error.into()),
    }
}

fn entries_of(directory: &OwnedFd) -> io::Result<impl Iterator<Item = Vec<u8>> + use<>> {
    Ok(names_in(directory)?.into_iter().filter(|name| !is_reserved(name)))
}

fn check_empty(directory: &OwnedFd) -> io::Result<()> {
    let other = entries_of(directory)?
        .next()
        .map(|name| String::from_utf8_lossy(&name).into_owned());
    other.map_or(Ok(()), |name| {
        Err(io::Error::other(format!(
            "the directory has other content, such as {name}"
        )))
    })
}

impl Disk {
    /// Returns it with what is stored. If the volume `is_new`, the content of the directory becomes its files.
    pub fn open(directory: &OwnedFd, id: VolumeId, setup: VolumeSetup) -> io::Result<(Disk, Stored)> {
        let user = setup.user;
        file_system(directory).ok_or_else(|| io::Error::other("it is not on a local file system"))?;
        let disk = Disk {
            id,
            user,
            directory: reopen(&Tree { top: directory, user }.open(b"")?.0, OFlags::DIRECTORY)?,
            ballast: Ballast::default(),
            is_layer: setup.is_layer,
            own_change: Mutex::default(),
        };
        let stored = match disk.read()?.map_or_else(|| disk.migrate(), |stored| Ok(Some(stored)))? {
            Some(stored) if setup.is_branch || stored.copy == CopyKind::Old && stored.is_placed => {
                disk.set_aside(stored.epoch)?
            }
            Some(stored) => stored,
            None => disk.adopt(setup.is_new)?,
        };
        // The last service may have died before it has synced the state.
        fs::fsync(&disk.directory)?;
        Ok((disk, stored))
    }

    fn read(&self) -> io::Result<Option<Stored>> {
        let mut line = [0; 128];
        let length = match fs::fgetxattr(&self.directory, STATE_ATTRIBUTE, &mut line[..]) {
            Err(Errno::NODATA) => return Ok(None),
            Err(Errno::OPNOTSUPP) => return Err(io::Error::other("its file system has no extended attributes")),
            length => length?,
        };
        let unreadable = || {
            io::Error::other(format!(
                "its attribute {STATE_ATTRIBUTE} is damaged, or of a later version"
            ))
        };
        let (id, stored) = Stored::parse(&String::from_utf8_lossy(&line[..length])).ok_or_else(unreadable)?;
        // A copy of a directory may have the attribute of another volume.
        Ok((id == self.id).then_some(stored))
    }

    fn adopt(&self, is_new: bool) -> io::Result<Stored> {
        // It may be all that is left of that volume.
        if self.has_copy() {
            let path = std::fs::read_link(link_of(&self.directory))?.join(VOLUME_DIRECTORY);
            return Err(io::Error::other(format!(
                "it has the old copy of an earlier volume; `rm -r {}` on that node removes it",
                path.display()
            )));
        }
        if !is_new {
            self.check_empty()?;
        }
        let stored = Stored::of(if is_new { CopyKind::Live } else { CopyKind::Old }, 0);
        self.write(stored, true).map(|()| stored)
    }

    /// Stores the state. Unless it `syncs`, a power cut may bring the last one back.
    pub fn write(&self, stored: Stored, syncs: bool) -> io::Result<()> {
        let line = stored.line(self.id);
        let before = self.without_own_change(self.change_time()?);
        let set = || {
            Ok(fs::fsetxattr(
                &self.directory,
                STATE_ATTRIBUTE,
                line.as_bytes(),
                XattrFlags::empty(),
            )?)
        };
        protections::without(self.tree(), &Spot::TOP, set)?;
        // The programs have had time to see the other writes.
        *lock(&self.own_change) = stored.offer.and(Some((self.change_time()?, before)));
        Ok(syncs.then(|| fs::fsync(&self.directory)).transpose().map(drop)?)
    }

    fn change_time(&self) -> io::Result<FileTime> {
        let time = stat_at(&self.directory, b"")?.stx_ctime;
        Ok((time.tv_sec, time.tv_nsec))
    }

    /// The ctime that the directory would have if no offer had been written.
    pub fn without_own_change(&self, time: FileTime) -> FileTime {
        let own = lock(&self.own_change).filter(|(after, _)| *after == time);
        own.map_or(time, |(_, before)| before)
    }

    /// The volume's own directory.
    pub fn tree(&self) -> Tree<'_> {
        Tree {
            top: &self.directory,
            user: self.user,
        }
    }

    /// Opens `.dunlin-volume`, and makes it if it is missing.
    fn private(&self) -> io::Result<OwnedFd> {
        let private = subdirectory(&self.directory, VOLUME_DIRECTORY)?;
        let stat = fs::fstat(&private)?;
        match (stat.st_uid, stat.st_mode & 0o077) {
            (0, 0) => Ok(private),
            _ => Err(io::Error::other(format!(
                "its {VOLUME_DIRECTORY} must belong to root, with mode 700"
            ))),
        }
    }

    /// The same without making it. The volume's user can put another directory at that name at any time.
    pub fn existing_private(&self) -> io::Result<Option<OwnedFd>> {
        match stat_at(&self.directory, VOLUME_DIRECTORY.as_bytes()) {
            Err(Errno::NOENT) => Ok(None),
            _ => self.private().map(Some),
        }
    }

    /// Opens [`COPY`] or [`SPARE`], and makes it if it is missing.
    pub fn aside(&self, name: &str) -> io::Result<OwnedFd> {
        let directory = subdirectory(&self.private()?, name)?;
        if self.user != 0 {
            fs::fchown(&directory, Some(fs::Uid::from_raw_unchecked(self.user)), None)?;
        }
        Ok(directory)
    }

    /// Removes a directory of `.dunlin-volume` with all its files.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        let Some(private) = self.existing_private()? else {
            return Ok(());
        };
        let path = format!("{}/{name}", link_of(&private));
        match std::fs::remove_dir_all(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let top = subdirectory(&private, name)?;
                let tree = Tree { top: &top, user: 0 };
                protections::lift_all(tree, &tree.scan(|_| Ok(true))?)?;
                std::fs::remove_dir_all(&path)
            }
            removed => removed,
        }
    }

    /// Takes the names of dunlin out of a directory that programs are about to use, and an empty `lost+found`, which fsck(8)
    /// makes again. `initdb` wants an empty directory. What has files stays.
    pub fn tidy(&self) -> io::Result<()> {
        let before = fs::fstat(&self.directory)?;
        let remove = |name| fs::unlinkat(&self.directory, name, AtFlags::REMOVEDIR).is_ok();
        let mut has_removed = remove(LOST_AND_FOUND);
        if let Some(private) = self.existing_private()? {
            self.remove(SPARE)?;
            // A name that is missing or has files is no failure.
            let _ = fs::unlinkat(&private, COPY, AtFlags::REMOVEDIR);
            for name in [migration::STATE, migration::PROTECTIONS] {
                let _ = fs::unlinkat(&private, name, AtFlags::empty());
            }
            has_removed |= remove(VOLUME_DIRECTORY);
        }
        let time = |tv_sec, tv_nsec| fs::Timespec { tv_sec, tv_nsec };
        let times = fs::Timestamps {
            last_access: time(0, fs::UTIME_OMIT),
            last_modification: time(before.st_mtime, before.st_mtime_nsec as _),
        };
        Ok(has_removed
            .then(|| fs::futimens(&self.directory, &times))
            .transpose()
            .map(drop)?)
    }

    /// Whether files are set aside.
    pub fn has_copy(&self) -> bool {
        let Ok(Some(private)) = self.existing_private() else {
            return false;
        };
        std::fs::read_dir(format!("{}/{COPY}", link_of(&private))).is_ok_and(|mut entries| entries.next().is_some())
    }

    pub fn check_empty(&self) -> io::Result<()> {
        check_empty(&self.directory)
    }

    /// Until a copy is in place, nobody else may add a file to the directory, or see one there.
    fn keep_others_out(&self) -> io::Result<()> {
        fs::fchown(&self.directory, Some(fs::Uid::from_raw_unchecked(self.user)), None)?;
        Ok(fs::fchmod(&self.directory, Mode::RWXU)?)
    }

    /// Fails unless the files fit, with `taken` bytes. They replace an old copy of `freed` bytes.
    pub fn check_room(&self, taken: u64, freed: u64) -> io::Result<()> {
        let space = fs::fstatvfs(&self.directory)?;
        let room = space.f_bavail.saturating_mul(space.f_frsize).saturating_add(freed);
        let why = || {
            format!(
                "the volume takes {} MiB, and the disk has room for {} MiB",
                taken.div_ceil(1 << 20),
                room >> 20
            )
        };
        // A tmpfs without a limit reports no blocks.
        (taken <= room || space.f_blocks == 0)
            .then_some(())
            .ok_or_else(|| io::Error::other(why()))
    }

    /// Moves an old copy into the directory, where it is brought up to date. So no file has to be renamed in the freeze, and the
    /// arriving processes can open theirs before it.
    pub fn place(&self, epoch: u64) -> io::Result<()> {
        let placed = Stored {
            is_placed: true,
            ..Stored::of(CopyKind::Old, epoch)
        };
        protections::set(self.tree(), &Spot::TOP, 0)?;
        self.keep_others_out()?;
        self.write(placed, true)?;
        self.remove(SPARE)?;
        self.move_entries(&self.aside(COPY)?, &self.directory)
    }

    /// Makes the files in the directory an old copy, so that nobody starts a second server on them.
    pub fn set_aside(&self, epoch: u64) -> io::Result<Stored> {
        let old = Stored::of(CopyKind::Old, epoch);
        self.ballast.free();
        protections::set(self.tree(), &Spot::TOP, 0)?;
        self.write(Stored { is_placed: true, ..old }, true)?;
        let copy = self.aside(COPY)?;
        self.move_entries(&self.directory, &copy)?;
        fs::fsync(&self.directory)?;
        fs::fsync(&copy)?;
        self.write(old, true).map(|()| old)
    }

    /// What a process outside the nest has put in the way is kept under another name.
    fn move_entries(&self, from: &OwnedFd, to: &OwnedFd) -> io::Result<()> {
        let lift = |top: &OwnedFd, spot: &Spot| protections::set(Tree { top, user: 0 }, spot, 0);
        for name in entries_of(from)? {
            let rename = || fs::renameat_with(from, &name[..], to, &name[..], RenameFlags::NOREPLACE);
            let spot = Spot::Named(name.clone());
            let renamed = match rename() {
                Err(Errno::PERM) => lift(from, &spot).map(|()| rename())?,
                renamed => renamed,
            };
            match renamed {
                Err(Errno::EXIST) => {
                    let stray = format!("stray-{:016x}", dunlin_sys::random());
                    tracing::warn!(name = ?String::from_utf8_lossy(&name), stray, "a file was in the way of a volume");
                    fs::renameat(to, &name[..], self.private()?, stray).and_then(|()| rename())?;
                }
                renamed => renamed.map_err(|error| spot.blame(error))?,
            }
        }
        Ok(())
    }

    /// Makes it an ordinary directory. What is set aside stays.
    pub fn forget(&self, stored: Stored) -> io::Result<()> {
        if stored.is_placed {
            self.set_aside(stored.epoch)?;
        }
        self.ballast.free();
        let remove = || Ok(fs::fremovexattr(&self.directory, STATE_ATTRIBUTE)?);
        protections::without(self.tree(), &Spot::TOP, remove)?;
        self.tidy()
    }
}
