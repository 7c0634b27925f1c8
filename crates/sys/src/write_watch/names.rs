//! Reports the names in some directories or file systems at which any process has changed something.

use crate::check;
use crate::handle::{self, Handle};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

const OF_ENTRIES: u64 = libc::FAN_CREATE | libc::FAN_DELETE | libc::FAN_MOVE;
const METADATA: usize = size_of::<libc::fanotify_event_metadata>();

/// A fanotify group that makes nobody wait.
#[derive(Debug)]
pub struct NameWatch(OwnedFd);

/// One or more changes at a name.
#[derive(Debug)]
pub struct NameChange<'a> {
    /// Where the name is.
    pub directory: Handle,
    /// It is `.` for the attributes of a directory, which itself need not be watched.
    pub name: &'a [u8],
    /// Whether the name was made, removed or renamed. Otherwise only its file has changed.
    pub is_of_entry: bool,
    /// Whether the name was made.
    pub is_created: bool,
    /// Whether a file was renamed to it.
    pub is_renamed_to: bool,
    /// Whether it was removed, or renamed to another.
    pub is_removed: bool,
    /// Whether its file was written, or was open for writing.
    pub is_written: bool,
    /// Whether it has got other attributes.
    pub is_altered: bool,
    /// Whether the file was only opened.
    pub is_mere_open: bool,
    /// Whether the file is a directory.
    pub is_of_directory: bool,
    /// Whether this process has made the change.
    pub is_own: bool,
    /// The process that has made it, which may have ended. It is 0 outside the reader's PID namespace.
    pub pid: i32,
    /// The ID of the file system, see statfs(2).
    pub file_system: u64,
}

impl NameWatch {
    /// A group that watches no directory yet.
    pub fn new() -> io::Result<NameWatch> {
        NameWatch::with(libc::FAN_UNLIMITED_MARKS)
    }

    /// A group that never leaves a change out. Its queue takes the kernel's memory until it is drained.
    pub fn lossless() -> io::Result<NameWatch> {
        NameWatch::with(libc::FAN_UNLIMITED_QUEUE)
    }

    fn with(flags: u32) -> io::Result<NameWatch> {
        let flags = flags | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | libc::FAN_REPORT_DFID_NAME;
        // SAFETY: a call on plain integers.
        let fd = check(unsafe { libc::fanotify_init(flags, 0) }.into())?;
        // SAFETY: the kernel has just returned this descriptor.
        Ok(NameWatch(unsafe { OwnedFd::from_raw_fd(fd as i32) }))
    }

    /// Watches a directory, and returns the handle of its changes. It fails on a file system without handles, and for
    /// some subvolumes of Btrfs.
    pub fn add(&self, directory: impl AsFd) -> io::Result<Handle> {
        let (group, fd) = (self.0.as_raw_fd(), directory.as_fd().as_raw_fd());
        let mask = OF_ENTRIES | libc::FAN_MODIFY | libc::FAN_ATTRIB | libc::FAN_ONDIR | libc::FAN_EVENT_ON_CHILD;
        // SAFETY: without a path, the call takes only integers.
        check(unsafe { libc::fanotify_mark(group, libc::FAN_MARK_ADD, mask, fd, std::ptr::null()) }.into())?;
        Ok(handle::of(directory.as_fd())?)
    }

    /// Watches the whole file system of a directory for changes of names and attributes, and for files that were open for
    /// writing and are closed. With `opens`, each open(2) is reported too. Returns the ID that its changes have. It fails on a
    /// file system without handles, such as an overlayfs without `nfs_export`.
    pub fn add_file_system(&self, directory: impl AsFd, opens: bool) -> io::Result<u64> {
        match self.mark_file_system(directory.as_fd(), opens) {
            Err(error) if error.raw_os_error() == Some(libc::EXDEV) => {
                self.mark_file_system(top_of_btrfs(directory.as_fd())?.as_fd(), opens)
            }
            marked => marked,
        }
    }

    fn mark_file_system(&self, directory: BorrowedFd<'_>, opens: bool) -> io::Result<u64> {
        let (group, fd) = (self.0.as_raw_fd(), directory.as_raw_fd());
        let changes = OF_ENTRIES | libc::FAN_ATTRIB | libc::FAN_CLOSE_WRITE | libc::FAN_ONDIR;
        let for_opens = if opens {
            libc::FAN_MARK_ADD
        } else {
            libc::FAN_MARK_REMOVE
        };
        for (how, mask) in [(libc::FAN_MARK_ADD, changes), (for_opens, libc::FAN_OPEN)] {
            let how = how | libc::FAN_MARK_FILESYSTEM;
            // SAFETY: without a path, the call takes only integers.
            check(unsafe { libc::fanotify_mark(group, how, mask, fd, std::ptr::null()) }.into())?;
        }
        Ok(rustix::fs::fstatvfs(directory)?.f_fsid)
    }

    /// Passes on the changes from before this call. Returns `false` if the kernel has left some out.
    pub fn drain(&self, mut changed: impl FnMut(NameChange<'_>)) -> bool {
        // The kernel counts at least the metadata of each event.
        let Ok(mut left) = rustix::io::ioctl_fionread(&self.0).map(|bytes| bytes as usize / METADATA) else {
            return false;
        };
        let (mut buffer, own) = ([0; 8 << 10], std::process::id());
        while left > 0 {
            let mut events = match rustix::io::read(&self.0, &mut buffer) {
                Ok(length) => &buffer[..length],
                Err(error) => return error == Errno::AGAIN,
            };
            while !events.is_empty() {
                let Some(change) = take(&mut events, own) else {
                    return false;
                };
                changed(change);
                left = left.saturating_sub(1);
            }
        }
        true
    }
}

impl AsFd for NameWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The top directory of the Btrfs that has this subvolume, which need not be mounted. fanotify refuses to mark the file system
/// through a subvolume, because that has an ID of its own. A mark through the top reports the changes of all subvolumes.
fn top_of_btrfs(subvolume: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    // These are of the kernel's `struct btrfs_fid` and <linux/exportfs.h>, which are not exported to programs.
    const FILEID_BTRFS_WITHOUT_PARENT: i32 = 0x4d;
    const TOP_INODE: u64 = 256;
    const TOP_SUBVOLUME: u64 = 5;
    const ANY_GENERATION: u32 = 0;
    if rustix::fs::fstatfs(subvolume)?.f_type != libc::BTRFS_SUPER_MAGIC {
        return Err(Errno::XDEV.into());
    }
    let fields = [
        &TOP_INODE.to_ne_bytes()[..],
        &TOP_SUBVOLUME.to_ne_bytes(),
        &ANY_GENERATION.to_ne_bytes(),
    ];
    let top = Handle {
        kind: FILEID_BTRFS_WITHOUT_PARENT,
        bytes: fields.concat(),
    };
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(
        handle::open(subvolume, &top)?,
        ".",
        flags,
        Mode::empty(),
    )?)
}

/// `None` for an event without a name, such as that of an overflow.
fn take<'a>(events: &mut &'a [u8], own: u32) -> Option<NameChange<'a>> {
    let word = |bytes: &[u8], at: usize| Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
    let (event, rest) = events.split_at_checked(word(events, 0)? as usize)?;
    *events = rest;
    // A header of 4 bytes and the ID of the file system come before a `struct file_handle` and the name.
    let info = event.get(METADATA..)?;
    (*info.first()? == libc::FAN_EVENT_INFO_TYPE_DFID_NAME).then_some(())?;
    let (bytes, name) = info.get(20..)?.split_at_checked(word(info, 12)? as usize)?;
    let mask = u64::from_ne_bytes(*event[8..].first_chunk()?);
    Some(NameChange {
        directory: Handle {
            kind: word(info, 16)? as i32,
            bytes: bytes.to_vec(),
        },
        name: name.split(|byte| *byte == 0).next()?,
        is_of_entry: mask & OF_ENTRIES != 0,
        is_created: mask & libc::FAN_CREATE != 0,
        is_renamed_to: mask & libc::FAN_MOVED_TO != 0,
        is_removed: mask & (libc::FAN_DELETE | libc::FAN_MOVED_FROM) != 0,
        is_written: mask & (libc::FAN_MODIFY | libc::FAN_CLOSE_WRITE) != 0,
        is_altered: mask & libc::FAN_ATTRIB != 0,
        is_mere_open: mask & !libc::FAN_ONDIR == libc::FAN_OPEN,
        is_of_directory: mask & libc::FAN_ONDIR != 0,
        is_own: word(event, 20)? == own,
        pid: word(event, 20)? as i32,
        file_system: u64::from(word(info, 4)?) | u64::from(word(info, 8)?) << 32,
    })
}
