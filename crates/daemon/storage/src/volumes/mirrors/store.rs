//! A node's image of a mirror, and what it stores about that, in `disk_dir/mirrors/ID`.

use dunlin_mirror::image::{BLOCK, Image};
use dunlin_peers::members::twins;
use dunlin_peers::timers;
use dunlin_proto::mirrors::ImageKind;
use dunlin_proto::volumes::VolumeId;
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

const VERSION: u32 = 1;
/// How long the last user of an image may take to close it, and how often that is checked.
const CLOSED_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// An image leaves so much of its disk to the node's own state.
const RESERVE: u64 = 64 << 20;

/// A replica that is of no use yet.
pub(super) const BLANK: ImageKind = ImageKind::Replica {
    term: 0,
    is_whole: false,
};

/// The file `state.json`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct State {
    version: u32,
    kind: ImageKind,
    /// Whether the volume's directory on this node has files that the image has too. They are removed before it is mounted.
    has_original: bool,
}

#[derive(Debug)]
pub(super) struct Store {
    disk_dir: PathBuf,
    directory: PathBuf,
    /// The state as it was last read or written. A node must act on it also when its disk has failed.
    known: Mutex<Option<Option<State>>>,
}

/// How large an image fits into a node's `disk_dir`.
pub(super) fn room(disk_dir: &Path) -> io::Result<u64> {
    let space = rustix::fs::statvfs(disk_dir)?;
    Ok(space.f_bavail.saturating_mul(space.f_frsize).saturating_sub(RESERVE))
}

impl Store {
    pub fn new(disk_dir: &Path, id: VolumeId) -> Store {
        Store {
            disk_dir: disk_dir.into(),
            directory: disk_dir.join(format!("mirrors/{:016x}", id.0)),
            known: Mutex::default(),
        }
    }

    pub fn image_path(&self) -> PathBuf {
        self.directory.join("image")
    }

    fn state_path(&self) -> PathBuf {
        self.directory.join("state.json")
    }

    pub fn exists(&self) -> bool {
        self.image_path().exists()
    }

    fn read(&self) -> io::Result<Option<State>> {
        let mut known = lock(&self.known);
        let state = known.map_or_else(|| self.load(), Ok)?;
        Ok(*known.insert(state))
    }

    fn load(&self) -> io::Result<Option<State>> {
        let path = self.state_path();
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes?,
        };
        let state = serde_json::from_slice::<State>(&bytes).ok();
        let unreadable = || io::Error::other(format!("{} is damaged, or of a later version", path.display()));
        let state = state.filter(|state| state.version == VERSION).ok_or_else(unreadable)?;
        Ok(fs::exists(self.image_path())?.then_some(state))
    }

    /// `None` if there is no image.
    pub fn kind(&self) -> io::Result<Option<ImageKind>> {
        Ok(self.read()?.map(|state| state.kind))
    }

    pub fn has_original(&self) -> io::Result<bool> {
        Ok(self.read()?.is_some_and(|state| state.has_original))
    }

    pub fn set_kind(&self, kind: ImageKind) -> io::Result<()> {
        self.set(kind, self.has_original()?)
    }

    /// It is on the disk when this returns. A full disk takes it too, because a standby must be able to take over.
    pub fn set(&self, kind: ImageKind, has_original: bool) -> io::Result<()> {
        let state = State {
            version: VERSION,
            kind,
            has_original,
        };
        twins::replace(&self.state_path(), serde_json::to_string(&state)?)?;
        *lock(&self.known) = Some(Some(state));
        Ok(())
    }

    /// The image is of no use any more. If the disk does not take that, the next daemon finds the same by the register.
    pub fn give_up(&self, is_whole: bool) {
        if let Err(error) = self.set_kind(ImageKind::Replica { term: 0, is_whole }) {
            tracing::warn!(%error, "the state of an image is not stored");
            *lock(&self.known) = Some(Some(State {
                version: VERSION,
                kind: BLANK,
                has_original: false,
            }));
        }
    }

    /// Fails if the disk does not give the first block of the image, or takes no write.
    pub fn probe(&self) -> io::Result<()> {
        let mut image = File::options().read(true).write(true).open(self.image_path())?;
        image.read_exact(&mut [0; BLOCK])?;
        image.sync_all()
    }

    /// Fails unless there is an image of this size, or room for it.
    pub fn check_room(&self, bytes: u64) -> io::Result<()> {
        let present = fs::metadata(self.image_path()).map_or(0, |image| image.len());
        let room = room(&self.disk_dir)?;
        if bytes.saturating_sub(present) > room {
            let (needed, room, place) = (bytes >> 20, room >> 20, self.disk_dir.display());
            let why = format!("its image takes {needed} MiB, and {place} has room for {room} MiB");
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        Ok(())
    }

    /// Opens the image, and makes a blank one if it is missing.
    pub fn reserve(&self, bytes: u64) -> io::Result<Image> {
        if self.kind()?.is_some() {
            return self.open(Some(bytes));
        }
        self.check_room(bytes)?;
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        let stored = twins::reserve(&self.state_path(), 0).and_then(|()| self.set(BLANK, false));
        let made = stored.and_then(|()| self.open(Some(bytes)));
        let image = made.inspect_err(|_| drop(self.remove()))?;
        for directory in self.directory.ancestors().take(3) {
            File::open(directory)?.sync_all()?;
        }
        Ok(image)
    }

    /// Waits until its last server or loop device has ended. It gets this size, if one is named.
    pub fn open(&self, bytes: Option<u64>) -> io::Result<Image> {
        let is_in_use =
            |opened: &io::Result<Image>| matches!(opened, Err(error) if error.kind() == io::ErrorKind::WouldBlock);
        let opened = timers::retry(
            CLOSED_WITHIN,
            LOOK_EVERY,
            || Image::open(&self.image_path(), bytes),
            is_in_use,
        );
        opened.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.image_path().display())))
    }

    /// The time since the last scrub, or since the image has become what it is. Both set the time of the state's file.
    pub fn scrubbed_for(&self) -> io::Result<Duration> {
        Ok(fs::metadata(self.state_path())?
            .modified()?
            .elapsed()
            .unwrap_or_default())
    }

    pub fn note_scrub(&self) -> io::Result<()> {
        File::open(self.state_path())?.set_modified(SystemTime::now())
    }

    pub fn remove(&self) -> io::Result<()> {
        *lock(&self.known) = None;
        match fs::remove_dir_all(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}
