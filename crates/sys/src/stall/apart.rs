//! Starts programs without copies of the daemon's descriptors. The close of a copy, as in execve(2), waits for the file's FUSE server.

use crate::foothold::take_descriptor;
use crate::namespace::leave_descriptors;
use crate::threads;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

/// CLOSE_RANGE_UNSHARE copies so many descriptors in any case, and then closes the copies.
const ALWAYS_COPIED: i32 = 64;

/// Fills the free numbers that [`apart`] would copy, so that no user's file gets one. Call it before any other thread starts.
pub fn reserve_low_descriptors() -> io::Result<()> {
    loop {
        let filler = File::open("/dev/null")?;
        if filler.as_raw_fd() >= ALWAYS_COPIED {
            return Ok(());
        }
        std::mem::forget(filler);
    }
}

/// Runs `work` on a thread that has only the standard streams and copies of `needed`, and waits for it.
///
/// `work` must use or drop no other descriptor of the caller, and must return none. `needed` must be of the first thread's table.
pub fn apart<const N: usize, T: Send>(
    needed: [BorrowedFd<'_>; N],
    work: impl FnOnce([OwnedFd; N]) -> io::Result<T> + Send,
) -> io::Result<T> {
    threads::scoped("apart", || {
        leave_descriptors()?;
        let copies = needed
            .iter()
            .map(|fd| take_descriptor(std::process::id() as i32, fd.as_raw_fd()));
        let copies = copies.collect::<io::Result<Vec<_>>>()?;
        work(copies.try_into().expect("one copy of each"))
    })
}
