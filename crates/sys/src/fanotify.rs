//! Reports which processes read or write a file through a descriptor. See fanotify(7). Needs CAP_SYS_ADMIN.

use crate::check;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// A fanotify group. It never makes a process wait.
#[derive(Debug)]
pub struct AccessWatch(OwnedFd);

impl AccessWatch {
    /// A group that watches no file yet.
    pub fn new() -> io::Result<AccessWatch> {
        let opened = (libc::O_RDONLY | libc::O_CLOEXEC) as u32;
        // SAFETY: a call on plain integers.
        let fd = check(unsafe { libc::fanotify_init(libc::FAN_CLOEXEC | libc::FAN_NONBLOCK, opened) }.into())?;
        // SAFETY: the kernel has just returned this descriptor.
        Ok(AccessWatch(unsafe { OwnedFd::from_raw_fd(fd as i32) }))
    }

    /// Begins or ends the watch of a file.
    pub fn set(&self, file: &File, is_watched: bool) -> io::Result<()> {
        let how = if is_watched {
            libc::FAN_MARK_ADD
        } else {
            libc::FAN_MARK_REMOVE
        };
        let (group, mask) = (self.0.as_raw_fd(), libc::FAN_ACCESS | libc::FAN_MODIFY);
        // SAFETY: without a path, the call takes only integers.
        check(unsafe { libc::fanotify_mark(group, how, mask, file.as_raw_fd(), std::ptr::null()) }.into())?;
        Ok(())
    }

    /// The next access: the PID of the process, and the file. `None` if there is none.
    pub fn take(&self) -> Option<(i32, File)> {
        let mut event = [0u8; size_of::<libc::fanotify_event_metadata>()];
        rustix::io::read(&self.0, &mut event)
            .ok()
            .filter(|read| *read == event.len())?;
        let fd = i32::from_ne_bytes(*event[16..].first_chunk()?);
        let pid = i32::from_ne_bytes(*event.last_chunk()?);
        // SAFETY: the kernel has opened this descriptor for the event. That of an overflow has none.
        (fd >= 0).then(|| (pid, unsafe { File::from_raw_fd(fd) }))
    }
}
