//! The directory of a volume on this node's disk. Each change can be repeated after a power cut.
//!
//! The directory is never renamed, because it may be a mount point. Its entries go to and from `.dunlin-volume/copy`.
//! `.dunlin-volume/state` lies with the files, so that a disk that is not mounted does not pass for an empty volume.
//! While programs use the plain directory, they must not see that name. So it is *folded*: an extended attribute has the state.

use super::ballast::Ballast;
use super::steps::Spot;
use super::tree::protections::{self, Protections};
use super::tree::{FOLDED, Tree, names_in, properties_of, reopen, set_properties};
use dunlin_files::control::VolumeSetup;
use dunlin_files::local::{LOST_AND_FOUND, VOLUME_DIRECTORY, file_system, is_reserved, link_of, stat_at};
use dunlin_files::wire::FileTime;
use dunlin_proto::form;
use dunlin_proto::volumes::{CopyKind, VolumeId};
use dunlin_sys::mutex::lock;
use rustix::fs::{self, AtFlags, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::{DupFlags, Errno};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// The first word of the file `state`. The volume's number, the kind of the copy and the epoch follow.
const VERSION: &str = "1";
/// Each with whether the copy [is placed](Disk::place).
const KINDS: [((CopyKind, bool), &str); 5] = [
    ((CopyKind::Live, false), "live"),
    ((CopyKind::Whole, false), "whole"),
    ((CopyKind::Old, false), "old"),
    ((CopyKind::Whole, true), "ready"),
    ((CopyKind::Old, true), "early"),
];
/// So many entries are renamed while the calls are held.
const FEW_ENTRIES: usize = 128;
pub(super) const COPY: &str = dunlin_files::local::VOLUME_COPY;
pub(super) const SPARE: &str = "spare";
/// The file with the [`Protections`] of a whole copy, if that has any. Its name ends in its version.
const PROTECTIONS: &str = "protections-1";

pub(super) struct Disk {
    id: VolumeId,
    user: u32,
    directory: OwnedFd,
    /// `.dunlin-volume`, which only root can enter. Its number never changes. It leads nowhere while the volume is folded.
    private: Mutex<OwnedFd>,
    is_folded: AtomicBool,
    /// Whether programs may use the plain directory. A full disk can keep the volume folded for longer.
    pub is_plain: Arc<AtomicBool>,
    pub ballast: Ballast,
    is_placed: AtomicBool,
    /// Whether it is an overlay on the image of a container.
    pub is_layer: bool,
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

fn private_of(directory: &OwnedFd) -> io::Result<OwnedFd> {
    let private = subdirectory(directory, VOLUME_DIRECTORY)?;
    let stat = fs::fstat(&private)?;
    match (stat.st_uid, stat.st_mode & 0o077) {
        (0, 0) => Ok(private),
        _ => Err(io::Error::other(format!(
            "its {VOLUME_DIRECTORY} must belong to root, with mode 700"
        ))),
    }
}

/// Something below which no name can be opened.
fn nowhere() -> io::Result<OwnedFd> {
    Ok(fs::open("/dev/null", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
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

fn parse(text: &str) -> Option<(VolumeId, (CopyKind, bool), u64)> {
    let [VERSION, id, kind, epoch] = Vec::from_iter(text.split_whitespace())[..] else {
        return None;
    };
    Some((
        VolumeId(id.parse().ok()?),
        KINDS.iter().find(|it| it.1 == kind)?.0,
        epoch.parse().ok()?,
    ))
}

impl Disk {
    /// Returns it with what is stored. If the volume `is_new`, the content of the directory becomes its files.
    pub fn open(directory: &OwnedFd, id: VolumeId, setup: VolumeSetup) -> io::Result<(Disk, CopyKind, u64)> {
        let VolumeSetup {
            user, is_new, is_layer, ..
        } = setup;
        file_system(directory).ok_or_else(|| io::Error::other("it is not on a local file system"))?;
        let directory = reopen(&Tree { top: directory, user }.open(b"")?.0, OFlags::DIRECTORY)?;
        let mut folded = [0; 128];
        let folded =
            fs::fgetxattr(&directory, FOLDED, &mut folded[..]).map(|length| String::from_utf8_lossy(&folded[..length]));
        // A copy of the directory may have the attribute of another volume.
        let folded = folded.ok().and_then(|it| parse(&it)).filter(|it| it.0 == id);
        if !is_new && folded.is_none() && fs::statat(&directory, VOLUME_DIRECTORY, AtFlags::SYMLINK_NOFOLLOW).is_err() {
            check_empty(&directory)?;
        }
        let disk = Disk {
            id,
            user,
            private: Mutex::new(if folded.is_some() {
                nowhere()?
            } else {
                private_of(&directory)?
            }),
            directory,
            is_folded: AtomicBool::new(folded.is_some()),
            is_plain: Arc::new(AtomicBool::new(folded.is_some())),
            ballast: Ballast::default(),
            is_placed: AtomicBool::new(false),
            is_layer,
        };
        // The last file service had that room, so it was free a moment ago.
        if folded.is_some() {
            let _ = disk.keep_room();
        }
        let unreadable = || io::Error::other(format!("{VOLUME_DIRECTORY}/state is damaged, or of a later version"));
        let stored = match std::fs::read_to_string(disk.path("state")) {
            _ if folded.is_some() => folded,
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            text => Some(parse(&text?).ok_or_else(unreadable)?),
        };
        let kind = match stored {
            Some((of, (kind, is_placed), epoch)) if of == id => {
                disk.is_placed.store(is_placed, Ordering::Relaxed);
                if kind == CopyKind::Old {
                    disk.take_back(epoch)?;
                }
                return Ok((disk, kind, epoch));
            }
            // It may be all that is left of that one.
            _ if disk.has_copy() => {
                return Err(io::Error::other(format!(
                    "{VOLUME_DIRECTORY}/{COPY} has an earlier volume"
                )));
            }
            _ if is_new => CopyKind::Live,
            _ => disk.check_empty().map(|()| CopyKind::Old)?,
        };
        fs::fsync(&disk.directory)?;
        disk.store(kind, 0).map(|()| (disk, kind, 0))
    }

    /// The volume's own directory.
    pub fn tree(&self) -> Tree<'_> {
        Tree {
            top: &self.directory,
            user: self.user,
        }
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", link_of(&*lock(&self.private)))
    }

    fn private(&self) -> io::Result<OwnedFd> {
        lock(&self.private).try_clone()
    }

    fn set_private(&self, private: OwnedFd) -> io::Result<()> {
        Ok(rustix::io::dup3(private, &mut lock(&self.private), DupFlags::CLOEXEC)?)
    }

    pub fn is_plain(&self) -> bool {
        self.is_plain.load(Ordering::Relaxed)
    }

    fn is_folded(&self) -> bool {
        self.is_folded.load(Ordering::Relaxed)
    }

    /// Programs are about to use the directory without the view.
    pub fn keep_room(&self) -> io::Result<()> {
        Ok(self.ballast.take(&self.directory, &self.private()?)?)
    }

    /// Fails if programs would see something in the plain directory that the view hides.
    pub fn check_fold(&self) -> io::Result<()> {
        let private = names_in(&self.private()?).unwrap_or_default();
        let is_known = |name: &Vec<u8>| {
            ["state", COPY, SPARE, PROTECTIONS]
                .iter()
                .any(|it| it.as_bytes() == name)
        };
        let has = |name: &str| stat_at(&self.directory, name.as_bytes()).is_ok();
        let is_empty = |name: &str| {
            let directory = self
                .tree()
                .open(name.as_bytes())
                .and_then(|it| reopen(&it.0, OFlags::DIRECTORY));
            directory.and_then(|it| names_in(&it)).is_ok_and(|it| it.is_empty())
        };
        let has_other = self.is_folded() && has(VOLUME_DIRECTORY) || has(LOST_AND_FOUND) && !is_empty(LOST_AND_FOUND);
        match self.has_copy() || !private.iter().all(is_known) || has_other {
            true => Err(io::Error::other(
                "it has files in lost+found, or files that were set aside",
            )),
            false => Ok(()),
        }
    }

    /// Takes `.dunlin-volume` out of a live directory, and an empty `lost+found`, which fsck(8) makes again.
    pub fn fold(&self, epoch: u64) -> io::Result<()> {
        self.check_fold()?;
        if stat_at(&self.directory, LOST_AND_FOUND.as_bytes()).is_ok() {
            self.unnoticed(|| Ok(fs::unlinkat(&self.directory, LOST_AND_FOUND, AtFlags::REMOVEDIR)?))?;
        }
        if self.is_folded() {
            self.is_plain.store(true, Ordering::Relaxed);
            return Ok(());
        }
        self.write_attribute(&self.line("live", epoch))?;
        self.is_plain.store(true, Ordering::Relaxed);
        self.is_folded.store(true, Ordering::Relaxed);
        self.unnoticed(|| self.remove_private())?;
        self.set_private(nowhere()?)
    }

    /// Changes an entry that programs do not know of, and keeps the directory's time of modification.
    fn unnoticed<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let (before, done) = (fs::fstat(&self.directory)?, change()?);
        let time = |tv_sec, tv_nsec| fs::Timespec { tv_sec, tv_nsec };
        let times = fs::Timestamps {
            last_access: time(0, fs::UTIME_OMIT),
            last_modification: time(before.st_mtime, before.st_mtime_nsec as _),
        };
        Ok(fs::futimens(&self.directory, &times).map(|()| done)?)
    }

    /// All programs use the view now. Without room for `.dunlin-volume`, the volume can still leave.
    pub fn cover(&self, epoch: u64) -> io::Result<()> {
        match self.unfold(epoch) {
            Err(error) if !matches!(Errno::from_io_error(&error), Some(Errno::NOSPC | Errno::DQUOT)) => {
                return Err(error);
            }
            _ => self.is_plain.store(false, Ordering::Relaxed),
        }
        Ok(())
    }

    pub fn unfold(&self, epoch: u64) -> io::Result<()> {
        self.ballast.free();
        if !self.is_folded() {
            return Ok(());
        }
        self.set_private(self.unnoticed(|| private_of(&self.directory))?)?;
        self.aside(COPY)?;
        self.write_file(&self.line("live", epoch))?;
        fs::fsync(&self.directory)?;
        fs::fremovexattr(&self.directory, FOLDED)?;
        fs::fsync(&self.directory)?;
        self.is_folded.store(false, Ordering::Relaxed);
        self.is_plain.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn write_attribute(&self, line: &str) -> io::Result<()> {
        fs::fsetxattr(&self.directory, FOLDED, line.as_bytes(), XattrFlags::empty())?;
        Ok(fs::fsync(&self.directory)?)
    }

    fn remove_private(&self) -> io::Result<()> {
        self.remove(COPY).and(self.remove(SPARE))?;
        self.note_protections(&Protections::new())?;
        std::fs::remove_file(self.path("state"))?;
        Ok(fs::unlinkat(&self.directory, VOLUME_DIRECTORY, AtFlags::REMOVEDIR)?)
    }

    /// Opens [`COPY`] or [`SPARE`], and makes it if it is missing.
    pub fn aside(&self, name: &str) -> io::Result<OwnedFd> {
        let directory = subdirectory(&self.private()?, name)?;
        if self.user != 0 {
            fs::fchown(&directory, Some(fs::Uid::from_raw_unchecked(self.user)), None)?;
        }
        Ok(directory)
    }

    pub fn remove(&self, name: &str) -> io::Result<()> {
        match std::fs::remove_dir_all(self.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let top = subdirectory(&self.private()?, name)?;
                let tree = Tree { top: &top, user: 0 };
                protections::lift_all(tree, &tree.scan(|_| Ok(true))?)?;
                std::fs::remove_dir_all(self.path(name))
            }
            removed => removed,
        }
    }

    /// Keeps these for [`Disk::bring_up`]. Returns whether the caller has something to sync.
    pub fn note_protections(&self, all: &Protections) -> io::Result<bool> {
        if !all.is_empty() {
            return std::fs::write(self.path(PROTECTIONS), form::encode(&Vec::from_iter(all))?).map(|()| true);
        }
        match fs::unlinkat(self.private()?, PROTECTIONS, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(false),
            removed => Ok(removed.map(|()| true)?),
        }
    }

    fn protect(&self) -> io::Result<()> {
        let all: Vec<(u64, u32)> = match std::fs::read(self.path(PROTECTIONS)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            bytes => form::decode(&bytes?)?,
        };
        let mut all = Protections::from_iter(all);
        if let Some(of_top) = all.remove(&fs::fstat(self.aside(COPY)?)?.st_ino) {
            all.insert(fs::fstat(&self.directory)?.st_ino, of_top);
        }
        protections::apply(self.tree(), &all)
    }

    pub fn has_copy(&self) -> bool {
        self.is_placed() || std::fs::read_dir(self.path(COPY)).is_ok_and(|mut entries| entries.next().is_some())
    }

    pub fn check_empty(&self) -> io::Result<()> {
        check_empty(&self.directory)
    }

    /// Until a copy is in place, nobody else may add a file to the directory, or see one there.
    pub fn keep_others_out(&self) -> io::Result<()> {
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

    pub fn store(&self, kind: CopyKind, epoch: u64) -> io::Result<()> {
        match kind {
            CopyKind::Old if self.is_placed() => self.take_back(epoch),
            _ => self.write_state((kind, kind == CopyKind::Whole && self.is_placed()), epoch),
        }
    }

    fn write_state(&self, kind: (CopyKind, bool), epoch: u64) -> io::Result<()> {
        self.write_word(KINDS.iter().find(|it| it.0 == kind).map_or("", |it| it.1), epoch)?;
        self.is_placed.store(kind.1, Ordering::Relaxed);
        Ok(())
    }

    fn write_word(&self, word: &str, epoch: u64) -> io::Result<()> {
        match self.is_folded() {
            true => self.write_attribute(&self.line(word, epoch)),
            false => self.write_file(&self.line(word, epoch)),
        }
    }

    fn line(&self, word: &str, epoch: u64) -> String {
        format!("{VERSION} {:19} {word:5} {epoch:19}\n", self.id.0)
    }

    /// The file has one sector and is overwritten in place, which also works on a full disk.
    fn write_file(&self, line: &str) -> io::Result<()> {
        let path = self.path("state");
        let write = |mut file: std::fs::File| file.write_all(line.as_bytes()).and_then(|()| file.sync_data());
        if std::fs::exists(&path)? {
            return write(std::fs::File::options().write(true).open(&path)?);
        }
        write(std::fs::File::create(self.path("new"))?)?;
        std::fs::rename(self.path("new"), path)?;
        Ok(fs::fsync(self.private()?)?)
    }

    pub fn is_placed(&self) -> bool {
        self.is_placed.load(Ordering::Relaxed)
    }

    /// Moves the entries of an unfinished copy into the directory, if they are many. [`COPY`] keeps the properties of the
    /// top. The caller syncs.
    pub fn place(&self, epoch: u64) -> io::Result<()> {
        let copy = self.aside(COPY)?;
        if entries_of(&copy)?.count() <= FEW_ENTRIES {
            return Ok(());
        }
        let properties = properties_of(&copy)?;
        self.check_empty()?;
        self.write_state((CopyKind::Old, true), epoch)?;
        self.move_entries(&copy, &self.directory)?;
        set_properties(&copy, &properties)
    }

    /// Makes a placed copy an old one.
    pub fn take_back(&self, epoch: u64) -> io::Result<()> {
        if !self.is_placed() {
            return Ok(());
        }
        self.write_state((CopyKind::Old, true), epoch)?;
        self.set_aside()?;
        self.write_state((CopyKind::Old, false), epoch)
    }

    /// Puts a whole copy in place. [`Disk::sync_entries`] must follow.
    pub fn bring_up(&self) -> io::Result<()> {
        let copy = self.aside(COPY)?;
        let properties = properties_of(&copy)?;
        if !self.is_placed() {
            self.move_entries(&copy, &self.directory)?;
        }
        set_properties(&self.directory, &properties)?;
        // The vote is over, so the volume must come up.
        if let Err(error) = self.protect() {
            tracing::error!(%error, "files of a volume have lost the flags of chattr +i or +a");
        }
        Ok(())
    }

    /// The ctime that a change gets now.
    pub fn stamp(&self) -> Option<FileTime> {
        fs::fchmod(self.private().ok()?, Mode::RWXU).ok()?;
        let time = stat_at(&self.private().ok()?, b"").ok()?.stx_ctime;
        Some((time.tv_sec, time.tv_nsec))
    }

    pub fn set_aside(&self) -> io::Result<()> {
        self.move_entries(&self.directory, &self.aside(COPY)?)?;
        self.sync_entries()
    }

    pub fn sync_entries(&self) -> io::Result<()> {
        fs::fsync(&self.directory)?;
        Ok(fs::fsync(subdirectory(&self.private()?, COPY)?)?)
    }

    /// What a process outside the nest has put in the way is kept under another name.
    fn move_entries(&self, from: &OwnedFd, to: &OwnedFd) -> io::Result<()> {
        let lift = |top: &OwnedFd, spot: &Spot| protections::set(Tree { top, user: 0 }, spot, 0);
        lift(&self.directory, &Spot::TOP)?;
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

    /// Makes it a plain directory, unless something is set aside.
    pub fn forget(&self) -> io::Result<()> {
        self.take_back(0)?;
        if self.is_folded() {
            fs::fremovexattr(&self.directory, FOLDED)?;
        } else if !self.has_copy() {
            self.remove_private()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_state_of_version_1_is_read_and_no_later_one() {
        assert_eq!(
            parse("1   77 whole   5\n"),
            Some((VolumeId(77), (CopyKind::Whole, false), 5))
        );
        assert_eq!([parse("2 77 whole 5\n"), parse("1 77 whole"), parse("")], [None; 3]);
    }
}
