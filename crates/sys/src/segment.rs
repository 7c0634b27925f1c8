//! The memory of a segment on one node: shared memory whose pages come from other nodes and leave for them.
//!
//! The processes that use it have it mapped. [`SegmentMemory`] has a mapping of its own, which is registered with a
//! userfaultfd(2) and never read. Pages are installed through it, so nothing depends on the address space of a program.

mod pinned;

pub use pinned::{first_pinned, sees_pins};

use crate::uffd::{Features, Installed, Stop, Uffd, UffdError, Watch};
use crate::{PAGE, PAGE_BYTES};
use rustix::buffer::spare_capacity;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::{ioctl_fionread, pread};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
use rustix::pipe::{PipeFlags, SpliceFlags, pipe_with, splice};
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::ptr::NonNull;

/// The most pages that can be [gripped](SegmentMemory::grip) at once.
pub const MOST_GRIPPED: u64 = 32;

/// Shared memory whose pages can be taken out and put in while processes use it.
#[derive(Debug)]
pub struct SegmentMemory {
    file: File,
    at: NonNull<u8>,
    /// A second mapping without a userfaultfd, by which the kernel knows the words of the memory. Nothing reads it.
    words: NonNull<u8>,
    length: usize,
    uffd: Uffd,
    reader: OwnedFd,
    writer: OwnedFd,
    /// How many bytes the pipe has.
    gripped: Cell<u64>,
    is_huge: bool,
    is_relaxed: bool,
}

// SAFETY: the mapping belongs to this value alone, and nothing reads or writes it.
unsafe impl Send for SegmentMemory {}

impl SegmentMemory {
    /// Makes a pipe for [`SegmentMemory::over`]. Whoever keeps it loses no page if this process dies while it takes one.
    pub fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
        Ok(pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?)
    }

    /// Uses the first `bytes` of the shared memory `file`, which must be open for reading and writing.
    pub fn over(file: File, bytes: u64, (reader, writer): (OwnedFd, OwnedFd)) -> io::Result<SegmentMemory> {
        let length = usize::try_from(bytes).map_err(|_| io::ErrorKind::InvalidInput)?;
        let length = length.next_multiple_of(PAGE_BYTES);
        crate::pipe_size::resize(&writer, length.min(MOST_GRIPPED as usize * PAGE_BYTES))?;
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::NORESERVE;
        // SAFETY: new mappings at addresses of the kernel's choice.
        let map = |protection| unsafe { mmap(std::ptr::null_mut(), length, protection, flags, &file, 0) };
        let (at, words) = (map(protection)?, map(ProtFlags::READ)?);
        let is_huge = may_be_huge() || file.metadata()?.blksize() > PAGE;
        let memory = SegmentMemory {
            is_relaxed: crate::shared::is_relaxed(&file),
            at: NonNull::new(at.cast()).ok_or(io::ErrorKind::OutOfMemory)?,
            words: NonNull::new(words.cast()).ok_or(io::ErrorKind::OutOfMemory)?,
            file,
            length,
            uffd: Uffd::create().map_err(io::Error::other)?,
            gripped: ioctl_fionread(&reader)?.into(),
            reader,
            writer,
            is_huge,
        };
        // A child would not have the userfaultfd.
        for mapping in [at, words] {
            // SAFETY: this advice changes nothing for this process.
            unsafe { madvise(mapping, length, Advice::LinuxDontFork)? };
        }
        let register = || -> Result<(), UffdError> {
            memory.uffd.negotiate(Features::MISSING_SHMEM)?;
            memory.uffd.register(at as u64, length as u64, Watch::MISSING)
        };
        register().map_err(io::Error::other)?;
        Ok(memory)
    }

    /// The same memory with more bytes, which its file must have.
    pub fn grown(&self, bytes: u64) -> io::Result<SegmentMemory> {
        SegmentMemory::over(
            self.file.try_clone()?,
            bytes,
            (self.reader.try_clone()?, self.writer.try_clone()?),
        )
    }

    /// The number of pages.
    pub fn pages(&self) -> u64 {
        (self.length / PAGE_BYTES) as u64
    }

    /// The shared memory.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Whether the kernel may use huge pages for the memory. If so, no process may be able to write a page that is
    /// [gripped](SegmentMemory::grip).
    pub fn may_be_huge(&self) -> bool {
        self.is_huge
    }

    /// Whether the memory was [relaxed](crate::shared::relax) when this value was made.
    pub fn is_relaxed(&self) -> bool {
        self.is_relaxed
    }

    /// Whether a page exists. A page that does not exist is a hole.
    pub fn has(&self, page: u64) -> bool {
        self.has_any(page..page + 1)
    }

    fn has_any(&self, pages: Range<u64>) -> bool {
        seek(&self.file, SeekFrom::Data(pages.start * PAGE)).is_ok_and(|found| found < pages.end * PAGE)
    }

    /// Reads pages. A hole reads as zeros, and so does what lies behind the end of the file.
    pub fn read(&self, pages: Range<u64>) -> io::Result<Vec<u8>> {
        read_pages(&self.file, pages)
    }

    /// Reads the 32-bit word at an offset.
    pub fn word(&self, offset: u64) -> io::Result<u32> {
        let mut word = [0; 4];
        self.file.read_at(&mut word, offset)?;
        Ok(u32::from_ne_bytes(word))
    }

    /// Wakes all threads that sleep in futex(2) on the word at an offset. The page must exist.
    pub fn wake(&self, offset: u64) -> io::Result<()> {
        assert!(offset + 4 <= self.length as u64, "a word outside of the segment");
        let word = self.words.as_ptr() as u64 + offset;
        // SAFETY: the kernel only takes the address as the name of the word.
        let answer = unsafe { libc::syscall(libc::SYS_futex, word, libc::FUTEX_WAKE, i32::MAX, 0, 0, 0) };
        crate::check(answer)?;
        Ok(())
    }

    /// Whether threads sleep in futex(2) on the word at an offset. The page must exist.
    pub fn has_sleepers(&self, offset: u64) -> bool {
        assert!(offset + 4 <= self.length as u64, "a word outside of the segment");
        let word = self.words.as_ptr() as u64 + offset;
        // SAFETY: the kernel only takes the address as the name of the word. A requeue to the same word moves nobody.
        unsafe { libc::syscall(libc::SYS_futex, word, libc::FUTEX_REQUEUE, 0, 1u64, word, 0) > 0 }
    }

    /// Puts pages in, up to one that exists already. Returns how many; 0 means that the first one exists.
    pub fn install(&self, first: u64, content: &[u8]) -> io::Result<u64> {
        assert!(
            first * PAGE + content.len() as u64 <= self.length as u64,
            "pages outside of the segment"
        );
        installed_pages(self.uffd.copy(self.address(first), content))
    }

    /// Makes a page of zeros, unless the page exists.
    pub fn zero(&self, page: u64) -> io::Result<bool> {
        Ok(installed_pages(self.uffd.zero(self.address(page), PAGE))? > 0)
    }

    /// Makes holes of pages. All processes lose them at once.
    pub fn punch(&self, pages: Range<u64>) -> io::Result<()> {
        punch_pages(&self.file, pages)
    }

    /// Prepares [`SegmentMemory::take`], and returns the `bytes` for it. The memory stays as it is.
    pub fn grip(&self, pages: Range<u64>, kept: &File) -> io::Result<u64> {
        if !self.has_any(pages.clone()) {
            return punch_pages(kept, pages).map(|()| 0);
        }
        let (start, end) = (pages.start * PAGE, pages.end * PAGE);
        if self.is_huge {
            // The kernel clears a part of a huge page before it unmaps that.
            return kept.write_all_at(&self.read(pages)?, start).map(|()| 0);
        }
        // The pipe can still have pages that were gripped and not taken.
        while self.gripped() > 0 {
            let read = rustix::io::read(&self.reader, &mut [0; PAGE_BYTES])?;
            self.gripped.set(self.gripped() - read as u64);
        }
        // The pipe gets references to the pages, not copies. So it has what processes write until they are unmapped.
        let mut at = start;
        while let rest @ 1.. = (end - at) as usize {
            let passed = splice(
                &self.file,
                Some(&mut at),
                &self.writer,
                None,
                rest,
                SpliceFlags::empty(),
            )?;
            self.gripped.set(at - start);
            if passed == 0 || !at.is_multiple_of(PAGE) {
                // The file ends here.
                break;
            }
        }
        Ok(at - start)
    }

    /// How many gripped bytes are not taken yet.
    fn gripped(&self) -> u64 {
        self.gripped.get()
    }

    /// Takes gripped pages out, with the last write of every process, and puts them into `kept` at the same offset. They
    /// leave holes. If this process dies meanwhile, another one can repeat the call.
    pub fn take(&self, pages: Range<u64>, bytes: u64, kept: &File) -> io::Result<()> {
        let end = pages.start * PAGE + bytes;
        let mut at = end - self.gripped().min(bytes);
        self.punch(pages)?;
        while let rest @ 1.. = (end - at) as usize {
            if splice(&self.reader, None, kept, Some(&mut at), rest, SpliceFlags::empty())? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.gripped.set(end - at);
        }
        Ok(())
    }

    /// The ends of the pipe, for whoever keeps them.
    pub fn ends(&self) -> [BorrowedFd<'_>; 2] {
        [self.reader.as_fd(), self.writer.as_fd()]
    }

    fn address(&self, page: u64) -> u64 {
        assert!(page < self.pages(), "a page outside of the segment");
        self.at.as_ptr() as u64 + page * PAGE
    }
}

impl Drop for SegmentMemory {
    fn drop(&mut self) {
        for mapping in [self.at, self.words] {
            // SAFETY: this mapping was made in `over`, and nobody else has its address.
            let _ = unsafe { munmap(mapping.as_ptr().cast(), self.length) };
        }
    }
}

/// Reads pages of a file. What lies behind the end reads as zeros.
pub fn read_pages(file: &File, pages: Range<u64>) -> io::Result<Vec<u8>> {
    let (start, bytes) = (pages.start * PAGE, (pages.end - pages.start) as usize * PAGE_BYTES);
    let mut content = Vec::with_capacity(bytes);
    while content.len() < bytes {
        let at = start + content.len() as u64;
        if pread(file, spare_capacity(&mut content), at)? == 0 {
            break;
        }
    }
    content.resize(bytes, 0);
    Ok(content)
}

/// Makes holes of pages of a file.
pub fn punch_pages(file: &File, pages: Range<u64>) -> io::Result<()> {
    let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(
        file,
        how,
        pages.start * PAGE,
        (pages.end - pages.start) * PAGE,
    )?)
}

fn installed_pages(installed: Result<Installed, UffdError>) -> io::Result<u64> {
    match installed.map_err(io::Error::other)? {
        Installed { bytes, .. } if bytes > 0 => Ok(bytes / PAGE),
        Installed {
            stopped: Some(Stop::Exists),
            ..
        } => Ok(0),
        Installed {
            stopped: Some(Stop::NoMemory),
            ..
        } => Err(io::ErrorKind::OutOfMemory.into()),
        other => Err(io::Error::other(format!(
            "a page of a segment cannot be put in: {other:?}"
        ))),
    }
}

/// Whether the kernel gives huge pages to shared memory. See `shmem_enabled` in
/// `Documentation/admin-guide/mm/transhuge.rst`.
fn may_be_huge() -> bool {
    const SETTINGS: &str = "/sys/kernel/mm/transparent_hugepage";
    let sizes = std::fs::read_dir(SETTINGS).into_iter().flatten().flatten();
    let of_sizes = sizes.map(|entry| entry.path().join("shmem_enabled"));
    let mut all = of_sizes.chain([format!("{SETTINGS}/shmem_enabled").into()]);
    all.any(|path| {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let chosen = text.split(['[', ']']).nth(1);
        chosen.is_some_and(|chosen| !["never", "deny", "inherit"].contains(&chosen))
    })
}

#[cfg(test)]
mod tests;
