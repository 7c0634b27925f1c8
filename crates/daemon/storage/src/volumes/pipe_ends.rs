//! Opens the ends of a named pipe in the plain directory, with the flags and the poll(2) state of its ends in the view.

use dunlin_peers::watcher::{readiness, reopen};
use rustix::event::PollFlags;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};
use std::io;
use std::os::fd::OwnedFd;

/// `file` leads to the pipe (O_PATH). It fails for a writer without a reader.
fn open(file: &OwnedFd, access: OFlags) -> io::Result<OwnedFd> {
    reopen(file, access | OFlags::NONBLOCK)
}

/// A reader that stands in until the programs have theirs. It gives the pipe the size of the `old` one.
pub(super) fn first_reader(file: &OwnedFd, old: &OwnedFd) -> io::Result<OwnedFd> {
    let reader = open(file, OFlags::RDONLY)?;
    fcntl_setpipe_size(&reader, fcntl_getpipe_size(old)?)?;
    Ok(reader)
}

/// The place of an end in the order of opening. Linux reports POLLHUP to a reader only if a writer has been there since its open(2).
pub(super) fn turn_of(old: &OwnedFd) -> u8 {
    match fcntl_getfl(old).is_ok_and(|it| it & OFlags::ACCMODE == OFlags::RDONLY) {
        true if has_hung_up(old) => 0,
        true => 1,
        false => 2,
    }
}

fn has_hung_up(end: &OwnedFd) -> bool {
    readiness(end).is_ok_and(|it| it.contains(PollFlags::HUP))
}

/// An end like the `old` one. The pipe must have its [first reader](first_reader).
pub(super) fn like(file: &OwnedFd, old: &OwnedFd) -> io::Result<OwnedFd> {
    let flags = fcntl_getfl(old)?;
    let new = open(file, flags & OFlags::ACCMODE)?;
    fcntl_setfl(&new, flags)?;
    if has_hung_up(old) {
        drop(open(file, OFlags::WRONLY)?);
    }
    Ok(new)
}
