//! Asks dunlin's FUSE servers for the locks that they keep. The kernel knows none of those, so /proc does not show them.

use crate::fdcalls::ask_words;
use crate::foothold::take_descriptor;
use crate::procfs::ProcDir;
use rustix::buffer::spare_capacity;
use rustix::fs::getxattr;
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

/// The ioctl(2) whose first word is the handle of an open file.
pub const IDENTIFY: u32 = 0x8018_d101;
/// This attribute of a file in /dev/shm exists while a process of this node has a lock on it.
pub const IS_LOCKED: &str = "trusted.dunlin.locked";
/// With `HANDLE.PID` appended, this attribute of such a file has the lines that fdinfo lacks.
pub const LINES_OF: &str = "trusted.dunlin.locks.";
/// This attribute of a file in a view has the handles that have taken locks of descriptions, in 8 bytes each.
pub const LOCKED_HANDLES: &str = "trusted.dunlin.locked-handles";
/// This one has the nodes of the whole view that have such handles.
pub const LOCKED_NODES: &str = "trusted.dunlin.locked-nodes";
/// This one has the nodes of the whole view that may be mapped for writing.
pub const MAPPED_NODES: &str = "trusted.dunlin.mapped-nodes";
/// XATTR_SIZE_MAX.
const MAX_BYTES: usize = 64 << 10;

/// The `lock:` lines that the fdinfo of a descriptor lacks. This makes no call unless its `link` is in /dev/shm.
pub fn lines(dir: &ProcDir, number: i32, link: &Path) -> io::Result<String> {
    let file = dir.path(&format!("fd/{number}"));
    if !link.as_os_str().as_encoded_bytes().starts_with(b"/dev/shm/")
        || getxattr(&file, IS_LOCKED, &mut [0u8; 0]).is_err()
    {
        return Ok(String::new());
    }
    let process = dir.status()?.tgid;
    let handle = match handle_in(process, number) {
        // It has O_PATH, or a running program has just closed or replaced it.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EBADF | libc::ENOTTY)) => return Ok(String::new()),
        found => found?,
    };
    let mut text = Vec::with_capacity(MAX_BYTES);
    match getxattr(file, format!("{LINES_OF}{handle}.{process}"), spare_capacity(&mut text)) {
        // The same has happened since.
        Err(Errno::NOENT | Errno::NODATA | Errno::OPNOTSUPP) => {}
        asked => drop(asked?),
    }
    String::from_utf8(text).map_err(io::Error::other)
}

/// [`handle_of`] for a descriptor of a process. A copy would keep its locks beyond a close(2), so the kernel is asked first.
fn handle_in(process: i32, number: i32) -> io::Result<u64> {
    let listed = crate::holders::table(process)
        .into_iter()
        .flatten()
        .find(|entry| entry.number == number);
    match listed.and_then(|entry| entry.fuse) {
        Some(fuse) => Ok(fuse.handle),
        None => handle_of(take_descriptor(process, number)?.as_fd()),
    }
}

/// Reads [`LOCKED_HANDLES`], [`LOCKED_NODES`] or [`MAPPED_NODES`]. Empty for a file that is in no view. `None` if there
/// are too many, or if the file is gone.
pub fn numbers(file: &Path, attribute: &str) -> Option<Vec<u64>> {
    let mut bytes = Vec::<u8>::with_capacity(MAX_BYTES);
    match getxattr(file, attribute, spare_capacity(&mut bytes)) {
        Err(Errno::TOOBIG | Errno::RANGE | Errno::NOENT) => None,
        _ => Some(bytes.as_chunks().0.iter().copied().map(u64::from_ne_bytes).collect()),
    }
}

/// The number by which its server knows an open file.
pub fn handle_of(file: BorrowedFd<'_>) -> io::Result<u64> {
    Ok(ask_words(file, IDENTIFY)?[0])
}
