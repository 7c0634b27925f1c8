//! The shared memory that a family of processes left on this node.
//!
//! It is read through a file, because the page table of one process does not tell which pages the memory has.

use dunlin_sys::PAGE;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Shared memory that an image serves at shared addresses. See [`SHARED`](dunlin_cluster::page_map::SHARED).
pub struct SharedMemory {
    /// The shared address of its first page.
    pub at: u64,
    /// Its length in pages.
    pub pages: u64,
    /// The memory itself, open for reading.
    pub file: File,
}

impl SharedMemory {
    /// Whether it has the whole range.
    pub(crate) fn covers(&self, start: u64, end: u64) -> bool {
        self.at <= start && end <= self.at + self.pages * PAGE
    }

    /// Which pages of `want` have content. Bit i stands for the page i pages after `start`.
    pub(crate) fn present(&self, start: u64, want: u64) -> io::Result<u64> {
        let (first, mut left, mut present) = (start - self.at, want, 0);
        // SEEK_HOLE would walk to the end of the content, however far that is from these pages.
        while left != 0 {
            let from = first + u64::from(left.trailing_zeros()) * PAGE;
            let page = match seek(&self.file, SeekFrom::Data(from)) {
                Ok(found) if found - first < 64 * PAGE => (found - first) / PAGE,
                Ok(_) | Err(Errno::NXIO) => break,
                Err(error) => return Err(error.into()),
            };
            present |= want & (1 << page);
            left &= u64::MAX << page << 1;
        }
        Ok(present)
    }

    /// The ranges of `start..end` that have content.
    pub(crate) fn content(&self, start: u64, end: u64) -> impl Iterator<Item = io::Result<(u64, u64)>> + '_ {
        let (mut at, end) = (start - self.at, end - self.at);
        std::iter::from_fn(move || {
            if at >= end {
                return None;
            }
            let next = || -> io::Result<Option<(u64, u64)>> {
                let from = match seek(&self.file, SeekFrom::Data(at)) {
                    Ok(from) => from,
                    // There is no more content.
                    Err(Errno::NXIO) => return Ok(None),
                    Err(error) => return Err(error.into()),
                };
                // The last page may be longer than the file.
                let to = seek(&self.file, SeekFrom::Hole(from))?.next_multiple_of(PAGE);
                Ok((from < end).then_some((from / PAGE * PAGE, to.min(end))))
            };
            let found = next().transpose()?;
            at = found.as_ref().map_or(end, |(_, to)| *to);
            Some(found.map(|(from, to)| (self.at + from, self.at + to)))
        })
    }

    /// Reads whole pages from `start` on. What is beyond the end of the file is zeros.
    pub(super) fn read(&self, start: u64, into: &mut [u8]) -> io::Result<()> {
        let mut done = 0;
        while done < into.len() {
            match self.file.read_at(&mut into[done..], start - self.at + done as u64) {
                Ok(0) => {
                    into[done..].fill(0);
                    return Ok(());
                }
                Ok(more) => done += more,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_written_pages_have_content() {
        let file = dunlin_sys::shared::make(100 * PAGE + 10).unwrap();
        let at = 1 << 50;
        for page in [3, 4, 70, 100] {
            file.write_all_at(&[7], page * PAGE).unwrap();
        }
        let memory = SharedMemory { at, pages: 101, file };
        let content: io::Result<Vec<_>> = memory.content(at, at + 101 * PAGE).collect();
        let pages = |from: u64, to: u64| (at + from * PAGE, at + to * PAGE);
        assert_eq!(content.unwrap(), [pages(3, 5), pages(70, 71), pages(100, 101)]);
        assert_eq!(memory.present(at + 4 * PAGE, u64::MAX).unwrap(), 1);
        assert_eq!(memory.present(at + 64 * PAGE, (1 << 37) - 1).unwrap(), 1 << 6 | 1 << 36);
        let mut last = vec![1; 4096];
        memory.read(at + 100 * PAGE, &mut last).unwrap();
        assert!(last[0] == 7 && last[1..].iter().all(|byte| *byte == 0));
        assert!(memory.covers(at, at + 101 * PAGE) && !memory.covers(at, at + 102 * PAGE));
    }
}
