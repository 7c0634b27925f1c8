//! Replaces small files atomically and durably, also on a full disk.
//!
//! A file has a twin, `NAME.new`, whose blocks are allocated in advance. New text overwrites the twin, and the two exchange
//! their names. No block is freed meanwhile, so a program that fills the disk cannot take it. Until the file exists,
//! `NAME.spare` is the second of the pair.

use dunlin_sys::mutex::lock;
use rustix::fs::{CWD, FallocateFlags, IFlags, RenameFlags, fallocate, ioctl_getflags, ioctl_setflags, renameat_with};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// On a full disk, a text may double and grow by this much.
const MARGIN_BYTES: u64 = 128 << 10;

/// Without it, a second writer could overwrite the twin after it has become the file.
static WRITING: Mutex<()> = Mutex::new(());

/// The twin of a file, and its spare.
pub fn of(file: &Path) -> [PathBuf; 2] {
    ["new", "spare"].map(|extension| file.with_extension(extension))
}

/// Allocates the room for later texts of about this length.
pub fn reserve(file: &Path, length: u64) -> io::Result<()> {
    let (_writing, [twin, spare]) = (lock(&WRITING), of(file));
    let second = if fs::exists(file)? { file } else { spare.as_path() };
    for path in [twin.as_path(), second] {
        fallocate(open(path)?, FallocateFlags::KEEP_SIZE, 0, room_for(length))?;
    }
    Ok(())
}

/// Replaces the text of a file. Spaces may follow the text.
pub fn replace(file: &Path, text: String) -> io::Result<()> {
    let (_writing, [twin, spare]) = (lock(&WRITING), of(file));
    let directory = File::open(file.parent().unwrap_or(Path::new("/")))?;
    // If the last writer has failed or died before its sync, the disk still takes the twin for the file.
    directory.sync_all()?;
    let (mut opened, mut bytes) = (open(&twin)?, text.into_bytes());
    let (before, room) = (opened.metadata()?.len(), room_for(bytes.len() as u64));
    // A truncation frees the reserved blocks. So only what is far too long is cut, and the rest is padded.
    if before > room {
        opened.set_len(room)?;
    }
    bytes.resize(bytes.len().max(before.min(room) as usize), b' ');
    opened.write_all(&bytes)?;
    opened.sync_data()?;
    match renameat_with(CWD, &twin, CWD, file, RenameFlags::EXCHANGE) {
        // The file is new, or its file system cannot exchange names.
        Err(Errno::NOENT | Errno::INVAL) => {
            fs::rename(&twin, file)?;
            // There is none if no room was reserved.
            let _ = fs::rename(spare, &twin);
        }
        exchanged => exchanged?,
    }
    directory.sync_all()
}

fn room_for(length: u64) -> u64 {
    (2 * length + MARGIN_BYTES).next_multiple_of(MARGIN_BYTES / 2)
}

fn open(path: &Path) -> io::Result<File> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    if file.metadata()?.blocks() == 0 {
        // btrfs overwrites in place only with this flag, which only an empty file takes. Other file systems refuse it.
        let _ = ioctl_getflags(&file).and_then(|flags| ioctl_setflags(&file, flags | IFlags::NOCOW));
    }
    Ok(file)
}
