//! Gives the copy of a file the cached pages of its original. A file that is sent or compared has them anyway.

use super::dirt::BLOCK;
use dunlin_sys::PAGE;
use dunlin_sys::fdcalls::cached_pages_in;
use rustix::fs::{Advice, fadvise};
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};

/// The longest range of one step.
pub(super) const MAX_CACHED: u64 = 32 << 20;
/// The kernel cuts each advice to the largest request of the device.
const ADVISED_AT_ONCE: u64 = 1 << 20;

/// The parts of a range that are in the page cache, in whole blocks. A kernel without cachestat(2) tells of none.
pub(super) fn cached_parts(file: &OwnedFd, whole: Range<u64>) -> Vec<Range<u64>> {
    let mut parts = Vec::<Range<u64>>::new();
    let mut due = Vec::from_iter((!whole.is_empty()).then_some(whole));
    while let Some(range) = due.pop() {
        let length = range.end - range.start;
        let cached = cached_pages_in(file.as_fd(), range.clone()).unwrap_or(0) * PAGE;
        if cached == 0 {
            continue;
        }
        if cached < length && length > BLOCK {
            let middle = range.start + (length / 2).next_multiple_of(BLOCK);
            due.extend([middle..range.end, range.start..middle]);
            continue;
        }
        match parts.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => parts.push(range),
        }
    }
    parts
}

/// Begins to read a range into the page cache. It waits only while the queue of the device is full.
pub(super) fn read_ahead(file: &OwnedFd, offset: u64, length: u64) -> io::Result<()> {
    let end = offset.saturating_add(length.min(MAX_CACHED));
    for start in (offset..end).step_by(ADVISED_AT_ONCE as usize) {
        let length = NonZeroU64::new(ADVISED_AT_ONCE.min(end - start));
        fadvise(file, start, length, Advice::WillNeed)?;
    }
    Ok(())
}
