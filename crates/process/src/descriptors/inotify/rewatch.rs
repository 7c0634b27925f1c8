//! Makes the instance that replaces one of a running process. The old one would report the end of each watch.

use super::search;
use crate::files::proc_fd;
use dunlin_sys::bpf::fields::last_watch_number;
use dunlin_sys::fdcalls::set_next_watch;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::special::Mark;
use dunlin_sys::rights::Rights;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// An instance with the `marks` of an `old` one of this process. Those on `device` watch the files that `find` opens by their inodes.
pub fn rewatch(
    (old, marks): (BorrowedFd<'_>, &[Mark]),
    (process, rights): (&ProcDir, &Rights),
    device: u64,
    find: impl Fn(u64) -> io::Result<OwnedFd>,
) -> io::Result<OwnedFd> {
    let flags = fcntl_getfl(old)?;
    // It counts for the limits of the user.
    let new = rights.run(|| Ok(inotify::init(CreateFlags::CLOEXEC)?))?;
    fcntl_setfl(&new, flags & OFlags::NONBLOCK)?;
    let add = |mark: &Mark, file: &OwnedFd| {
        set_next_watch(new.as_fd(), mark.number)?;
        match inotify::add_watch(&new, proc_fd(file), WatchFlags::from_bits_retain(mark.mask))? == mark.number {
            true => Ok(()),
            false => Err(io::Error::other("it watches one file twice")),
        }
    };
    let (changing, staying) = marks.iter().cloned().partition::<Vec<_>, _>(|it| it.device == device);
    if search::each(process, None, &staying, add)?.is_some() {
        return Err(io::Error::other("it watches a file whose name was not found"));
    }
    changing.iter().try_for_each(|it| add(it, &find(it.inode)?))?;
    let last = marks.iter().map(|it| it.number).chain(last_watch_number(old)).max();
    set_next_watch(new.as_fd(), last.and_then(|it| it.checked_add(1)).unwrap_or(1))?;
    Ok(new)
}
