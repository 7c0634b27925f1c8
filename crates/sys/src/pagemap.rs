//! Finds the pages of an address space that exist or were written, by `/proc/PID/pagemap` and its ioctl PAGEMAP_SCAN
//! (Linux 6.7). See ioctl_pagemap_scan(2) and `Documentation/admin-guide/mm/pagemap.rst`.
//!
//! A scan needs a buffer of fixed size, however many ranges there are. If the address space is gone, the scan fails
//! with ESRCH; it does not seem empty. An open pagemap outlives its task for as long as any process shares the memory.

use crate::PAGE;
use crate::{Errno, check};
use rustix::fd::{AsFd, AsRawFd};
use std::fs::File;
use std::ops::BitOr;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

const RANGES_PER_CALL: usize = 256;
/// How many pages one call finds. An mmap(2) or exec in that address space waits meanwhile, and all readers wait behind it.
const PAGES_PER_CALL: u64 = 8192;

/// A set of properties of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Kinds(u64);

impl Kinds {
    /// The mapping is registered for asynchronous write protection.
    pub const WATCHED: Kinds = Kinds(1);
    /// The page was written since it was last protected.
    pub const WRITTEN: Kinds = Kinds(1 << 1);
    /// The page belongs to a file or to shared memory.
    pub const FILE: Kinds = Kinds(1 << 2);
    /// The page is in memory.
    pub const PRESENT: Kinds = Kinds(1 << 3);
    /// The page is in swap, or the page table holds a marker.
    pub const SWAPPED: Kinds = Kinds(1 << 4);
    /// The page is the kernel's page of zeros.
    pub const ZERO: Kinds = Kinds(1 << 5);
    /// The page is part of a huge page.
    pub const HUGE: Kinds = Kinds(1 << 6);
    /// The page is a guard page (MADV_GUARD_INSTALL). Linux 6.15 and later report this.
    pub const GUARD: Kinds = Kinds(1 << 8);

    /// Whether all of `other` are among these.
    pub fn contains(self, other: Kinds) -> bool {
        self.0 & other.0 == other.0
    }
}

impl BitOr for Kinds {
    type Output = Kinds;
    fn bitor(self, other: Kinds) -> Kinds {
        Kinds(self.0 | other.0)
    }
}

/// The pages that a scan reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Query {
    /// The page must have all of these.
    pub all_of: Kinds,
    /// The page must have none of these.
    pub none_of: Kinds,
    /// The page must have at least one of these, if any is given.
    pub any_of: Kinds,
    /// The properties that the answer contains. A range ends where one of them changes.
    pub report: Kinds,
    /// Write-protects the reported pages in the same step. The next scan for [`Kinds::WRITTEN`] then reports what was
    /// written after this one. All mappings must be registered with WP_ASYNC, or the scan fails.
    pub protect: bool,
}

impl Query {
    /// Private pages with content: in memory or in swap, not of a file, not the page of zeros, not a guard page.
    pub const CONTENT: Query = Query {
        all_of: Kinds(0),
        none_of: Kinds(Kinds::FILE.0 | Kinds::ZERO.0 | Kinds::GUARD.0),
        any_of: Kinds(Kinds::PRESENT.0 | Kinds::SWAPPED.0),
        report: Kinds(0),
        protect: false,
    };
    /// The same for anonymous mappings. It is faster, because [`Kinds::FILE`] costs a cache miss for each page.
    pub const ANONYMOUS_CONTENT: Query = Query {
        none_of: Kinds(Kinds::ZERO.0 | Kinds::GUARD.0),
        ..Query::CONTENT
    };
    /// Pages that are certainly in memory, whatever their content. (A page in swap cannot be told from the marker of a
    /// missing one.)
    pub const HERE: Query = Query {
        all_of: Kinds::PRESENT,
        none_of: Kinds(0),
        any_of: Kinds(0),
        report: Kinds(0),
        protect: false,
    };
    /// Guard pages: an access to one raises SIGSEGV. A kernel that does not report them finds none.
    pub const GUARDS: Query = Query {
        all_of: Kinds::GUARD,
        none_of: Kinds(0),
        any_of: Kinds(0),
        report: Kinds(0),
        protect: false,
    };
    /// Pages that were written since the last such scan.
    pub const TAKE_WRITTEN: Query = Query {
        all_of: Kinds(Kinds::WRITTEN.0),
        none_of: Kinds(0),
        any_of: Kinds(0),
        report: Kinds(0),
        protect: true,
    };
}

/// Adjacent pages with the same properties.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// The first address.
    pub start: u64,
    /// The address after the last.
    pub end: u64,
    /// Those of the requested properties that the pages have.
    pub kinds: Kinds,
}

/// Scans the addresses from `start` to before `end`. `fd` is an open `/proc/PID/pagemap`.
pub fn scan<Fd: AsFd>(fd: Fd, start: u64, end: u64, query: Query) -> Scan<Fd> {
    let found = Vec::new().into_iter();
    let next = match query.all_of.contains(Kinds::GUARD) && !shows_guards() {
        true => end,
        false => start,
    };
    Scan {
        fd,
        next,
        end,
        query,
        found,
    }
}

/// Whether this kernel reports guard pages (Linux 6.15). An older one fails if it is asked for them.
fn shows_guards() -> bool {
    static SUPPORTED: OnceLock<bool> = OnceLock::new();
    *SUPPORTED.get_or_init(|| {
        let here = (&raw const SUPPORTED) as u64 & !(PAGE - 1);
        let own = File::open("/proc/self/pagemap");
        own.is_ok_and(|own| scan_ioctl(&own, here, here + PAGE, Query::GUARDS, Kinds(u64::MAX)).is_ok())
    })
}

/// The ranges that a scan found, in ascending order. The scan ends after an error.
#[derive(Debug)]
pub struct Scan<Fd> {
    fd: Fd,
    next: u64,
    end: u64,
    query: Query,
    found: std::vec::IntoIter<Range>,
}

impl<Fd: AsFd> Iterator for Scan<Fd> {
    type Item = Result<Range, Errno>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let range = self.found.next();
            // A range that ends where the call has ended may go on.
            if self.next >= self.end || range.is_some_and(|it| it.end < self.next || self.found.len() > 0) {
                return range.map(Ok);
            }
            match scan_once(&self.fd, self.next, self.end, self.query) {
                Ok((mut found, walked)) => {
                    match (range, found.first_mut()) {
                        (Some(cut), Some(rest)) if (cut.end, cut.kinds) == (rest.start, rest.kinds) => {
                            rest.start = cut.start;
                        }
                        (Some(whole), _) => found.insert(0, whole),
                        (None, _) => {}
                    }
                    self.found = found.into_iter();
                    self.next = walked;
                }
                Err(errno) => {
                    self.next = self.end;
                    return Some(Err(errno));
                }
            }
        }
    }
}

/// Makes one call. Returns the ranges that were found, and the address up to which the kernel has come.
fn scan_once(fd: &impl AsFd, start: u64, end: u64, query: Query) -> Result<(Vec<Range>, u64), Errno> {
    let known = match shows_guards() {
        true => Kinds(u64::MAX),
        false => Kinds(!Kinds::GUARD.0),
    };
    let scanned = scan_ioctl(fd, start, end, query, known)?;
    // For the scan, an address space that is gone looks like an empty one. A read tells the difference. It comes after
    // the scan, so that what the scan found is true.
    if rustix::io::pread(fd, &mut [0u8; 8], start / PAGE * 8) != Ok(8) {
        return Err(Errno(libc::ESRCH));
    }
    Ok(scanned)
}

/// Makes the ioctl, with only those properties that the kernel knows.
fn scan_ioctl(fd: &impl AsFd, start: u64, end: u64, query: Query, known: Kinds) -> Result<(Vec<Range>, u64), Errno> {
    let mut found = vec![[0u64; 3]; RANGES_PER_CALL];
    // struct pm_scan_arg
    let mut argument: [u64; 12] = [
        12 * 8,
        if query.protect { 3 } else { 0 }, // PM_SCAN_WP_MATCHING | PM_SCAN_CHECK_WPASYNC
        start,
        end,
        0,
        found.as_mut_ptr() as u64,
        found.len() as u64,
        PAGES_PER_CALL,
        query.none_of.0 & known.0,
        (query.all_of.0 | query.none_of.0) & known.0,
        query.any_of.0 & known.0,
        query.report.0 & known.0,
    ];
    const PAGEMAP_SCAN: u64 = 3 << 30 | 96 << 16 | (b'f' as u64) << 8 | 16;
    // SAFETY: the ioctl reads and writes a struct of twelve u64 and writes at most `vec_len` structs of three u64 at
    // `vec`, which is `found`.
    let answer = unsafe { libc::ioctl(fd.as_fd().as_raw_fd(), PAGEMAP_SCAN, argument.as_mut_ptr()) };
    let filled = check(i64::from(answer))? as usize;
    found.truncate(filled);
    let walked = argument[4];
    if walked <= start {
        return Err(Errno(libc::EIO));
    }
    let found = found
        .iter()
        .map(|r| Range {
            start: r[0],
            end: r[1],
            kinds: Kinds(r[2]),
        })
        .collect();
    Ok((found, walked))
}

/// The pagemap entry of one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry(u64);

impl Entry {
    /// Whether the page has content of its own, in memory or in swap. Markers in the page table (guard, poison, write
    /// protection of a missing page) look like swap, with a type that no swap file has. Only a caller with
    /// CAP_SYS_ADMIN can tell them apart, as the kernel hides the type from others.
    pub fn has_content(self) -> bool {
        const PRESENT: u64 = 1 << 63;
        const SWAPPED: u64 = 1 << 62;
        const TYPE_MASK: u64 = 31;
        const MARKER_TYPE: u64 = 31;
        self.0 & PRESENT != 0 || (self.0 & SWAPPED != 0 && self.0 & TYPE_MASK != MARKER_TYPE)
    }
}

/// The entries of `count` pages (at most 64) from address `start` on.
pub fn entries(pagemap: &File, start: u64, count: usize) -> Result<impl Iterator<Item = Entry>, Errno> {
    let mut bytes = [0u8; 8 * 64];
    let wanted = 8 * count.min(64);
    let read = pagemap
        .read_at(&mut bytes[..wanted], start / PAGE * 8)
        .map_err(|e| Errno(e.raw_os_error().unwrap_or(libc::EIO)))?;
    if read < wanted {
        // If the address space is gone, the file is empty. That says nothing about the pages.
        return Err(Errno(libc::ESRCH));
    }
    Ok((0..count.min(64)).map(move |i| {
        Entry(u64::from_ne_bytes(
            bytes[8 * i..8 * i + 8].try_into().expect("eight bytes"),
        ))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_whole_although_it_takes_several_calls() {
        let bytes = (2 * PAGES_PER_CALL + 1) * PAGE;
        let memory = std::hint::black_box(vec![1u8; (bytes + PAGE) as usize]);
        let start = (memory.as_ptr() as u64).next_multiple_of(PAGE);
        let own = File::open("/proc/self/pagemap").unwrap();
        let found = scan(&own, start, start + bytes, Query::ANONYMOUS_CONTENT).map(Result::unwrap);
        assert_eq!(
            Vec::from_iter(found.map(|it| (it.start, it.end))),
            [(start, start + bytes)]
        );
    }
}
