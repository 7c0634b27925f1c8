//! The file that has the blocks of a mirror.
//!
//! It is used with O_DIRECT. Buffered writes would be throttled by the dirty pages of the very file system that waits for them.

use rustix::fs::{FallocateFlags, FlockOperation, OFlags, SeekFrom};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// All offsets and lengths are multiples of this.
pub const BLOCK: usize = 4096;
/// The length of the longest read or write. The size of an image is a multiple of it.
pub const LARGEST: usize = 1 << 20;
/// The unit in which two copies are compared.
pub(crate) const CHUNK: usize = 64 << 10;

/// The first half of a BLAKE3 hash. It is zero for a chunk of zeros.
pub(crate) type Digest = [u64; 2];

/// Memory that suits O_DIRECT, with a block of room before it.
pub(crate) struct Buffer(Vec<u8>);

impl Buffer {
    /// Its pages are present, so that FUSE can fill them even for a process that is being killed.
    pub fn new() -> Buffer {
        Buffer(vec![1; LARGEST + 3 * BLOCK])
    }

    /// The bytes from so far before the aligned ones.
    pub fn with_header(&mut self, header: usize) -> &mut [u8] {
        let start = self.0.as_ptr().align_offset(BLOCK) + BLOCK;
        &mut self.0[start - header..]
    }

    pub fn blocks(&mut self, length: usize) -> &mut [u8] {
        &mut self.with_header(0)[..length]
    }
}

/// An open image. Nobody else can open it for as long as any process has this description.
#[derive(Debug)]
pub struct Image {
    file: File,
    bytes: AtomicU64,
}

impl Image {
    /// Makes the file if it is missing, and gives it this size, if one is named.
    ///
    /// Fails with `WouldBlock` while it is in use.
    pub fn open(path: &Path, bytes: Option<u64>) -> io::Result<Image> {
        let mut options = File::options();
        options.read(true).write(true).create(bytes.is_some()).mode(0o600);
        let file = options.custom_flags(OFlags::DIRECT.bits() as i32).open(path)?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        let image = Image::of(file.into())?;
        bytes.map(|bytes| image.resize(bytes)).transpose()?;
        Ok(image)
    }

    /// Reserves all its blocks. A sparse image would give EIO on a full disk.
    pub(crate) fn resize(&self, bytes: u64) -> io::Result<()> {
        let before = self.bytes();
        if bytes > before {
            let reserved = rustix::fs::fallocate(&self.file, FallocateFlags::empty(), before, bytes - before);
            // A part may have been reserved.
            reserved.inspect_err(|_| drop(self.file.set_len(before)))?;
        }
        if bytes != before {
            self.file.set_len(bytes)?;
            self.file.sync_all()?;
        }
        self.bytes.store(bytes, Ordering::SeqCst);
        Ok(())
    }

    pub(crate) fn of(file: OwnedFd) -> io::Result<Image> {
        let file = File::from(file);
        let bytes = file.metadata()?.len().into();
        Ok(Image { file, bytes })
    }

    /// Its size.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::SeqCst)
    }

    /// Fails for a range that the image lacks, so that a peer cannot make it grow.
    pub(crate) fn check(&self, offset: u64, length: usize) -> io::Result<()> {
        let is_within = offset.checked_add(length as u64).is_some_and(|end| end <= self.bytes());
        let is_aligned = offset.is_multiple_of(BLOCK as u64) && length.is_multiple_of(BLOCK);
        (is_within && is_aligned).then_some(()).ok_or(Errno::INVAL.into())
    }

    pub(crate) fn read(&self, offset: u64, blocks: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(blocks, offset)
    }

    pub(crate) fn write(&self, offset: u64, blocks: &[u8]) -> io::Result<()> {
        self.file.write_all_at(blocks, offset)
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// The digest of each chunk in a range of whole MiB. What is only reserved is not read.
    pub(crate) fn digests(&self, range: Range<u64>, buffer: &mut Buffer) -> io::Result<Vec<Digest>> {
        let mut all = Vec::new();
        for offset in range.step_by(LARGEST) {
            if !self.has_data(offset..offset + LARGEST as u64)? {
                all.extend([Digest::default(); LARGEST / CHUNK]);
                continue;
            }
            let blocks = buffer.blocks(LARGEST);
            self.read(offset, blocks)?;
            all.extend(blocks.chunks(CHUNK).map(digest));
        }
        Ok(all)
    }

    fn has_data(&self, range: Range<u64>) -> io::Result<bool> {
        match rustix::fs::seek(&self.file, SeekFrom::Data(range.start)) {
            Ok(first) => Ok(first < range.end),
            Err(Errno::NXIO) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

impl AsFd for Image {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

fn digest(chunk: &[u8]) -> Digest {
    static ZEROS: [u8; CHUNK] = [0; CHUNK];
    if chunk == ZEROS {
        return Digest::default();
    }
    let hash = blake3::hash(chunk);
    let (words, _) = hash.as_bytes().as_chunks();
    [words[0], words[1]].map(u64::from_le_bytes)
}
