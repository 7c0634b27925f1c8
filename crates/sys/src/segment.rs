//! The memory of a segment on one node: shared memory whose pages come from other nodes and leave for them.
//!
//! The processes that use it have it mapped. [`SegmentMemory`] has a mapping of its own, which is registered with a
//! userfaultfd(2) and never read. Pages are installed through it, so nothing depends on the address space of a program.

use crate::uffd::{Features, Installed, Stop, Uffd, UffdError, Watch};
use crate::{PAGE, PAGE_BYTES};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::ioctl_fionread;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
use rustix::pipe::{PipeFlags, SpliceFlags, pipe_with, splice};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::ptr::NonNull;

/// The content of a page.
pub type Page = [u8; PAGE_BYTES];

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

    /// The number of pages.
    pub fn pages(&self) -> u64 {
        (self.length / PAGE_BYTES) as u64
    }

    /// The shared memory.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Whether the kernel may use huge pages for the memory. If so, no process may be able to write a page that is
    /// [taken](SegmentMemory::take).
    pub fn may_be_huge(&self) -> bool {
        self.is_huge
    }

    /// Whether the memory was [relaxed](crate::shared::relax) when this value was made.
    pub fn is_relaxed(&self) -> bool {
        self.is_relaxed
    }

    /// Whether a page exists. A page that does not exist is a hole.
    pub fn has(&self, page: u64) -> bool {
        let at = page * PAGE;
        seek(&self.file, SeekFrom::Data(at)).is_ok_and(|found| found == at)
    }

    /// Reads a page. A hole reads as zeros, and so does what lies behind the end of the file.
    pub fn read(&self, page: u64) -> io::Result<Box<Page>> {
        read_page(&self.file, page * PAGE)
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

    /// Puts a page in. Returns `false` if it exists already, and changes nothing then.
    pub fn install(&self, page: u64, content: &Page) -> io::Result<bool> {
        is_installed(self.uffd.copy(self.address(page), content))
    }

    /// Makes a page of zeros, unless the page exists.
    pub fn zero(&self, page: u64) -> io::Result<bool> {
        is_installed(self.uffd.zero(self.address(page), PAGE))
    }

    /// Makes a hole of a page. All processes lose it at once.
    pub fn punch(&self, page: u64) -> io::Result<()> {
        self.clear(&self.file, page)
    }

    /// Takes a page out, with the last write of every process, and puts it into `kept` at the same offset. It leaves a
    /// hole. If this process dies meanwhile, [`SegmentMemory::finish_taking`] tells where the page is.
    pub fn take(&self, page: u64, kept: &File) -> io::Result<()> {
        if !self.has(page) {
            // A page that fallocate(2) has reserved counts as a hole, and still takes memory.
            self.punch(page)?;
            return self.clear(kept, page);
        }
        if self.is_huge {
            // The kernel clears a part of a huge page before it unmaps that.
            kept.write_all_at(&*self.read(page)?, page * PAGE)?;
            return self.punch(page);
        }
        // The pipe gets a reference to the page, not a copy. So it has what processes write until the page is unmapped.
        let mut at = page * PAGE;
        let passed = splice(
            &self.file,
            Some(&mut at),
            &self.writer,
            None,
            PAGE_BYTES,
            SpliceFlags::empty(),
        )?;
        // The last page of a file may be shorter.
        if passed == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.punch(page)?;
        self.empty_pipe(page, kept)
    }

    /// Ends what a dead process has begun by [`SegmentMemory::take`]. Returns whether the page is in `kept`. If not, it is
    /// still in the memory.
    pub fn finish_taking(&self, page: u64, kept: &File) -> io::Result<bool> {
        if ioctl_fionread(&self.reader)? > 0 {
            self.punch(page)?;
            self.empty_pipe(page, kept)?;
        }
        Ok(!self.has(page))
    }

    fn empty_pipe(&self, page: u64, kept: &File) -> io::Result<()> {
        let mut at = page * PAGE;
        let passed = splice(
            &self.reader,
            None,
            kept,
            Some(&mut at),
            PAGE_BYTES,
            SpliceFlags::empty(),
        )?;
        match passed {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Makes a hole in `file` at the place of a page.
    pub fn clear(&self, file: &File, page: u64) -> io::Result<()> {
        let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(fallocate(file, how, page * PAGE, PAGE)?)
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

/// Reads a page at an offset of a file. What lies behind the end reads as zeros.
///
/// The page is on the heap, because each move of a value with a page in it would copy 4 KiB.
pub fn read_page(file: &File, offset: u64) -> io::Result<Box<Page>> {
    let mut content = Box::new([0; PAGE_BYTES]);
    file.read_at(&mut *content, offset)?;
    Ok(content)
}

fn is_installed(installed: Result<Installed, UffdError>) -> io::Result<bool> {
    match installed.map_err(io::Error::other)? {
        Installed { bytes, .. } if bytes > 0 => Ok(true),
        Installed {
            stopped: Some(Stop::Exists),
            ..
        } => Ok(false),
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
