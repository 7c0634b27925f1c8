//! Reports the files in some directories that processes write to. See fanotify(7). Needs CAP_SYS_ADMIN.

mod names;
pub mod ranges;

pub use names::{NameChange, NameWatch};

use crate::check;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

/// A fanotify group that makes nobody wait.
#[derive(Debug)]
pub struct WriteWatch(OwnedFd);

/// One or more calls of a process on a file that it has had open for writing.
#[derive(Debug)]
pub struct Write {
    /// The file, open for reading.
    pub file: OwnedFd,
    /// The process, which may have ended. It is 0 outside the reader's PID namespace.
    pub pid: i32,
    /// Whether it has only closed the file. That ends a mapping too.
    pub is_mere_close: bool,
}

impl WriteWatch {
    /// A group that watches no directory yet.
    pub fn new() -> io::Result<WriteWatch> {
        let flags = libc::FAN_CLASS_NOTIF | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | libc::FAN_UNLIMITED_MARKS;
        let opened = (libc::O_RDONLY | libc::O_CLOEXEC | libc::O_NONBLOCK) as u32;
        // SAFETY: a call on plain integers.
        let fd = check(unsafe { libc::fanotify_init(flags, opened) }.into())?;
        // SAFETY: the kernel has just returned this descriptor.
        Ok(WriteWatch(unsafe { OwnedFd::from_raw_fd(fd as i32) }))
    }

    /// Watches the files of a directory. A write through a mapping is reported when that ends.
    pub fn add(&self, directory: impl AsFd) -> io::Result<()> {
        self.mark(directory.as_fd(), libc::FAN_MARK_INODE, libc::FAN_EVENT_ON_CHILD)
    }

    /// Watches one file, under all its names.
    pub fn add_file(&self, file: impl AsFd) -> io::Result<()> {
        self.mark(file.as_fd(), libc::FAN_MARK_INODE, 0)
    }

    /// Watches all files of the mount that has this directory. Its file system needs no handles.
    pub fn add_mount(&self, directory: impl AsFd) -> io::Result<()> {
        self.mark(directory.as_fd(), libc::FAN_MARK_MOUNT, 0)
    }

    fn mark(&self, directory: BorrowedFd<'_>, kind: u32, more: u64) -> io::Result<()> {
        let (group, directory) = (self.0.as_raw_fd(), directory.as_raw_fd());
        let how = libc::FAN_MARK_ADD | kind;
        let mask = libc::FAN_MODIFY | libc::FAN_CLOSE_WRITE | more;
        // SAFETY: without a path, the call takes only integers.
        check(unsafe { libc::fanotify_mark(group, how, mask, directory, std::ptr::null()) }.into())?;
        Ok(())
    }

    /// Passes on the writes from before this call. Returns `false` if the kernel has left some out.
    pub fn drain(&self, mut written: impl FnMut(Write)) -> bool {
        let mut event = [0u8; size_of::<libc::fanotify_event_metadata>()];
        let Ok(queued) = rustix::io::ioctl_fionread(&self.0) else {
            return false;
        };
        let mut is_complete = true;
        for _ in 0..queued as usize / event.len() {
            let read = rustix::io::read(&self.0, &mut event);
            let [fd, pid] = [16, 20].map(|at| i32::from_ne_bytes(std::array::from_fn(|i| event[at + i])));
            if read != Ok(event.len()) || fd < 0 {
                is_complete = false;
                continue;
            }
            // SAFETY: the kernel has opened this descriptor for the event.
            let file = unsafe { OwnedFd::from_raw_fd(fd) };
            let mask = u64::from_ne_bytes(std::array::from_fn(|index| event[8 + index]));
            written(Write {
                file,
                pid,
                is_mere_close: mask & libc::FAN_MODIFY == 0,
            });
        }
        is_complete
    }
}

impl AsFd for WriteWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
