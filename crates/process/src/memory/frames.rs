//! Tells which private pages a process shares with others, by the entries of `/proc/PID/pagemap`.

use dunlin_sys::PAGE;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

const FRAME: u64 = (1 << 55) - 1;
const EXCLUSIVE: u64 = 1 << 56;
const FILE: u64 = 1 << 61;
const PRESENT: u64 = 1 << 63;

/// The frame number of each page that is anonymous, in memory and mapped more than once. The kernel's page of zeros is such
/// a page too. A reader without CAP_SYS_ADMIN gets 0 for each number.
pub fn shared(pagemap: &File, addresses: Range<u64>) -> io::Result<Vec<Option<u64>>> {
    let mut entries = vec![[0; 8]; ((addresses.end - addresses.start) / PAGE) as usize];
    pagemap.read_exact_at(entries.as_flattened_mut(), addresses.start / PAGE * 8)?;
    let frame = |entry: u64| (entry & (PRESENT | FILE | EXCLUSIVE) == PRESENT).then_some(entry & FRAME);
    Ok(entries.into_iter().map(u64::from_ne_bytes).map(frame).collect())
}
