//! Enlarges a full pipe for a flush, and gives it its capacity back when its reader has caught up.
//!
//! A fast writer would keep the larger pipe full, and each flush would double it again. So later output waits meanwhile, as it
//! would at the old capacity.

use dunlin_peers::watcher::readiness;
use dunlin_sys::holders::{Descriptor, FileId};
use dunlin_sys::mutex::lock;
use dunlin_sys::pipe_size::{MAX_PIPE_BYTES, resize};
use rustix::event::PollFlags;
use rustix::io::{Errno, ioctl_fionread};
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};
use std::collections::VecDeque;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Mutex;
use std::time::Duration;

/// How often output that waits is tried again.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Nothing announces the end of a pipe. One that is forgotten keeps its capacity.
const MAX_KNOWN: usize = 256;

/// The newest comes first. A pipe outlives its relay when the writer moves on, so no export can keep this.
static KNOWN: Mutex<VecDeque<Enlarged>> = Mutex::new(VecDeque::new());

#[derive(Clone, Copy)]
struct Enlarged {
    pipe: FileId,
    own_capacity: usize,
    /// Another capacity than this one is a program's choice.
    capacity: usize,
    /// The pipe's content at the last look.
    bytes: u64,
}

fn find(pipe: BorrowedFd<'_>) -> Option<Enlarged> {
    if lock(&KNOWN).is_empty() {
        return None;
    }
    let file = Descriptor::own(pipe)?.file;
    lock(&KNOWN).iter().find(|it| it.pipe == file).copied()
}

/// No call on a pipe is made under the lock, because a user can hold such a call up.
fn replace(pipe: FileId, new: Option<Enlarged>) {
    let mut known = lock(&KNOWN);
    known.retain(|it| it.pipe != pipe);
    known.truncate(MAX_KNOWN - 1);
    new.into_iter().for_each(|it| known.push_front(it));
}

/// Whether a pipe may still be larger than its program has made it.
pub(crate) fn is(pipe: BorrowedFd<'_>) -> bool {
    find(pipe).is_some()
}

/// Returns `false` if the pipe cannot grow.
pub(crate) fn double(pipe: BorrowedFd<'_>) -> io::Result<bool> {
    let before = fcntl_getpipe_size(pipe)?;
    if 2 * before as u64 > MAX_PIPE_BYTES {
        return Ok(false);
    }
    let Ok(capacity) = resize(&pipe.try_clone_to_owned()?, 2 * before) else {
        return Ok(false);
    };
    note(pipe, before, capacity);
    Ok(true)
}

/// Notes that the daemon has enlarged a pipe.
pub(crate) fn note(pipe: BorrowedFd<'_>, before: usize, capacity: usize) {
    let earlier = find(pipe).filter(|it| it.capacity == before);
    if let Some(Descriptor { file, .. }) = Descriptor::own(pipe) {
        let new = Enlarged {
            pipe: file,
            own_capacity: earlier.map_or(before, |it| it.own_capacity),
            capacity,
            bytes: u64::MAX,
        };
        replace(file, Some(new));
    }
}

/// Gives a pipe its capacity back if its content fits. Returns whether it is still enlarged.
pub(crate) fn shrink(pipe: BorrowedFd<'_>) -> io::Result<bool> {
    let Some(known) = find(pipe) else { return Ok(false) };
    let is_ours = fcntl_getpipe_size(pipe)? == known.capacity;
    let is_too_full = is_ours && fcntl_setpipe_size(pipe, known.own_capacity) == Err(Errno::BUSY);
    if !is_too_full {
        replace(known.pipe, None);
    }
    Ok(is_too_full)
}

/// The same, but returns whether further output is to wait for that.
pub(crate) fn must_drain(pipe: BorrowedFd<'_>) -> io::Result<bool> {
    let Some(known) = shrink(pipe)?.then(|| find(pipe)).flatten() else {
        return Ok(false);
    };
    let bytes = ioctl_fionread(pipe)?;
    replace(known.pipe, Some(Enlarged { bytes, ..known }));
    // Another writer could keep the pipe too full for ever. Without a reader, the write must fail.
    Ok(bytes <= known.bytes && !readiness(pipe)?.contains(PollFlags::ERR))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::{WINDOW_BYTES, pipe};
    use rustix::io::{read, write};
    use std::os::fd::AsFd;

    #[test]
    fn output_waits_for_the_reader_but_not_for_another_writer() {
        let ((reading, writing), mut bytes) = (pipe().unwrap(), vec![0; WINDOW_BYTES]);
        let must_drain = || must_drain(writing.as_fd()).unwrap();
        for _ in 0..2 {
            assert!(double(writing.as_fd()).unwrap());
            write(&writing, &bytes).unwrap();
        }
        assert!(must_drain() && must_drain());
        write(&writing, &bytes).unwrap();
        assert!(!must_drain());
        read(&reading, &mut bytes).unwrap();
        assert!(must_drain());
        read(&reading, &mut bytes).unwrap();
        assert!(!must_drain());
        assert_eq!(fcntl_getpipe_size(&writing), Ok(WINDOW_BYTES));
    }

    #[test]
    fn a_capacity_that_a_program_has_chosen_since_stays() {
        let (_reading, writing) = pipe().unwrap();
        assert!(double(writing.as_fd()).unwrap());
        fcntl_setpipe_size(&writing, 8 * WINDOW_BYTES).unwrap();
        assert!(!must_drain(writing.as_fd()).unwrap());
        assert_eq!(fcntl_getpipe_size(&writing), Ok(8 * WINDOW_BYTES));
    }
}
