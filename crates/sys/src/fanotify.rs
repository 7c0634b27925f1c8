//! Makes threads wait that open or read a file, and reports those that have read or written it. See fanotify(7). Needs
//! CAP_SYS_ADMIN.
//!
//! The kernel has no event before a write to a tmpfs. Since Linux 6.14, a read may not wait if its file was opened before the
//! watch began.

use crate::check;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

const BEFORE: u64 = libc::FAN_OPEN_PERM | libc::FAN_ACCESS_PERM;
const AFTER: u64 = libc::FAN_ACCESS | libc::FAN_MODIFY;
/// An answer names its event by the number of its descriptor. Events with this number or a higher one are denied at once.
const MAX_NUMBER: i32 = 1 << 15;

/// A fanotify group. Threads wait for as long as any process has it open.
#[derive(Debug)]
pub struct AccessWatch(OwnedFd);

/// What a thread does with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessKind {
    /// It waits for an answer before it opens the file.
    Opens,
    /// It waits for an answer before it reads.
    Reads,
    /// It has read at least one byte.
    HasRead,
    /// It has changed the content.
    HasWritten,
}

/// An event.
#[derive(Debug)]
pub struct FileAccess {
    /// The thread's ID on this machine.
    pub tid: i32,
    /// What it does.
    pub kind: AccessKind,
    /// A description of the file that causes no events.
    pub file: File,
}

impl AccessWatch {
    /// A group that watches no file yet.
    pub fn new() -> io::Result<AccessWatch> {
        let class = libc::FAN_CLASS_CONTENT | libc::FAN_UNLIMITED_MARKS;
        // A full queue would let threads pass.
        let flags = class | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | libc::FAN_UNLIMITED_QUEUE | libc::FAN_REPORT_TID;
        let opened = (libc::O_RDONLY | libc::O_CLOEXEC | libc::O_NONBLOCK) as u32;
        // SAFETY: a call on plain integers.
        let fd = check(unsafe { libc::fanotify_init(flags, opened) }.into())?;
        // SAFETY: the kernel has just returned this descriptor.
        Ok(AccessWatch(unsafe { OwnedFd::from_raw_fd(fd as i32) }))
    }

    /// Continues with the group of a dead process. Denies the events that it has taken and not answered, because the kernel
    /// does not report them again.
    pub fn take_up(group: OwnedFd) -> AccessWatch {
        let watch = AccessWatch(group);
        (0..MAX_NUMBER).for_each(|number| watch.respond(number, libc::FAN_DENY));
        watch
    }

    /// Whether the kernel can make threads wait (CONFIG_FANOTIFY_ACCESS_PERMISSIONS). `unwatched` is any other file.
    pub fn can_block(&self, unwatched: impl AsFd) -> bool {
        let removed = self.mark(libc::FAN_MARK_REMOVE, BEFORE, unwatched);
        removed.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Begins or ends the watch of a file. Threads wait only with `blocks`.
    pub fn set(&self, file: &File, is_watched: bool, blocks: bool) -> io::Result<()> {
        self.mark(change(is_watched), if blocks { BEFORE | AFTER } else { AFTER }, file)
    }

    /// Begins or ends a watch at which only those threads wait that open the file. It may be open with O_PATH. For a
    /// directory, its files are meant.
    pub fn hold_opens(&self, file: impl AsFd, is_watched: bool) -> io::Result<()> {
        let events = if is_watched { libc::FAN_OPEN_PERM } else { BEFORE };
        self.mark_by_link(change(is_watched), events | libc::FAN_EVENT_ON_CHILD, file)
    }

    /// Begins such a watch of a regular file, at which the threads wait too that read it. It ends in the same way.
    pub fn hold_opens_and_reads(&self, file: impl AsFd) -> io::Result<()> {
        self.mark_by_link(change(true), BEFORE, file)
    }

    /// While this is set, no thread waits that opens a file on the file system of `file`. One call so switches any number of
    /// watches.
    pub fn pass_opens(&self, file: impl AsFd, is_set: bool) -> io::Result<()> {
        let how = libc::FAN_MARK_FILESYSTEM | libc::FAN_MARK_IGNORED_MASK | libc::FAN_MARK_IGNORED_SURV_MODIFY;
        self.mark_by_link(change(is_set) | how, libc::FAN_OPEN_PERM, file)
    }

    fn mark_by_link(&self, how: u32, mask: u64, file: impl AsFd) -> io::Result<()> {
        let link = CString::new(format!("/proc/thread-self/fd/{}", file.as_fd().as_raw_fd()))?;
        // SAFETY: the kernel reads a C string, which outlives the call.
        check(unsafe { libc::fanotify_mark(self.0.as_raw_fd(), how, mask, libc::AT_FDCWD, link.as_ptr()) }.into())?;
        Ok(())
    }

    fn mark(&self, how: u32, mask: u64, file: impl AsFd) -> io::Result<()> {
        let (group, file) = (self.0.as_raw_fd(), file.as_fd().as_raw_fd());
        // SAFETY: without a path, the call takes only integers.
        check(unsafe { libc::fanotify_mark(group, how, mask, file, std::ptr::null()) }.into())?;
        Ok(())
    }

    /// The next event. `None` if there is none, or if it was denied for lack of descriptors.
    pub fn take(&self) -> Option<FileAccess> {
        self.take_below(MAX_NUMBER)
    }

    /// The same for a group that no other process will [take up](AccessWatch::take_up). Any descriptor serves.
    pub fn take_any(&self) -> Option<FileAccess> {
        self.take_below(i32::MAX)
    }

    fn take_below(&self, limit: i32) -> Option<FileAccess> {
        let mut event = [0u8; size_of::<libc::fanotify_event_metadata>()];
        rustix::io::read(&self.0, &mut event)
            .ok()
            .filter(|read| *read == event.len())?;
        let fd = i32::from_ne_bytes(*event[16..].first_chunk()?);
        // SAFETY: the kernel has opened this descriptor for the event. That of an overflow has none.
        let file = (fd >= 0).then(|| unsafe { File::from_raw_fd(fd) })?;
        let mask = u64::from_ne_bytes(*event[8..].first_chunk()?);
        if fd >= limit && mask & BEFORE != 0 {
            self.respond(fd, libc::FAN_DENY);
            return None;
        }
        let kind = match () {
            () if mask & libc::FAN_OPEN_PERM != 0 => AccessKind::Opens,
            () if mask & libc::FAN_ACCESS_PERM != 0 => AccessKind::Reads,
            () if mask & libc::FAN_MODIFY != 0 => AccessKind::HasWritten,
            () => AccessKind::HasRead,
        };
        let tid = i32::from_ne_bytes(*event.last_chunk()?);
        Some(FileAccess { tid, kind, file })
    }

    /// Lets a waiting thread go on, or makes its call fail with EPERM. A second answer has no effect.
    pub fn answer(&self, access: &FileAccess, is_allowed: bool) {
        self.respond(
            access.file.as_raw_fd(),
            if is_allowed { libc::FAN_ALLOW } else { libc::FAN_DENY },
        );
    }

    fn respond(&self, number: i32, verdict: u32) {
        // This fails only if no event has the number.
        let _ = rustix::io::write(&self.0, [number.to_ne_bytes(), verdict.to_ne_bytes()].as_flattened());
    }
}

fn change(is_watched: bool) -> u32 {
    if is_watched {
        libc::FAN_MARK_ADD
    } else {
        libc::FAN_MARK_REMOVE
    }
}

impl AsFd for AccessWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
