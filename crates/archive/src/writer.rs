//! Writes a new file.

use crate::key::{Key, nonce_at, random};
use crate::{Block, HEADER_BYTES, MAGIC, MAX_BLOCK_BYTES, VERSION};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey};
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io::{self, Write};
use std::num::NonZero;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

/// The size of the blocks of a stream.
const STREAM_BLOCK_BYTES: usize = 1 << 20;
/// So much is given to the disk at a time.
const STRETCH_BYTES: u64 = 8 << 20;

/// Any number of threads may add blocks at once.
pub struct Writer {
    file: File,
    cipher: LessSafeKey,
    end: AtomicU64,
    most_bytes: u64,
}

impl Writer {
    /// Begins in an empty file.
    pub fn new(file: File, key: &Key) -> io::Result<Writer> {
        let salt = random()?;
        file.write_all_at(&[&MAGIC[..], &VERSION.to_le_bytes(), &salt].concat(), 0)?;
        Ok(Writer {
            file,
            cipher: key.of_file(&salt),
            end: AtomicU64::new(HEADER_BYTES as u64),
            most_bytes: u64::MAX,
        })
    }

    /// Lets each block fail by `QuotaExceeded` that would end beyond this size.
    pub fn with_quota(self, most_bytes: u64) -> Writer {
        Writer { most_bytes, ..self }
    }

    /// Adds a block of at most [`MAX_BLOCK_BYTES`].
    pub fn add(&self, content: &[u8]) -> io::Result<Block> {
        if content.len() > MAX_BLOCK_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "a block is too large"));
        }
        let mut bytes = lz4_flex::block::compress_prepend_size(content);
        let length = bytes.len() + AES_256_GCM.tag_len();
        let offset = self.end.fetch_add(length as u64, Ordering::Relaxed);
        if offset + length as u64 > self.most_bytes {
            let message = format!("its quota has room for {} MiB", self.most_bytes >> 20);
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, message));
        }
        let sealed = self
            .cipher
            .seal_in_place_append_tag(nonce_at(offset), Aad::empty(), &mut bytes);
        sealed.map_err(|_| io::Error::other("a block cannot be encrypted"))?;
        self.file.write_all_at(&bytes, offset)?;
        let stretch = offset / STRETCH_BYTES;
        if (offset + length as u64) / STRETCH_BYTES > stretch {
            // Linux begins to write such pages back. So the disk works beside the CPUs, and the last sync is short.
            fadvise(
                &self.file,
                stretch * STRETCH_BYTES,
                NonZero::new(STRETCH_BYTES),
                Advice::DontNeed,
            )?;
        }
        Ok(Block(offset, length as u32))
    }

    /// Adds the root, and returns the size of the file when it is on the disk. No block may follow.
    pub fn finish(&self, root: &[u8]) -> io::Result<u64> {
        let Block(offset, length) = self.add(root)?;
        let (end, trailer) = (offset + u64::from(length), length.to_le_bytes());
        self.file.write_all_at(&trailer, end)?;
        self.file.sync_all()?;
        Ok(end + trailer.len() as u64)
    }
}

/// Writes a content of any length as a list of blocks.
pub struct StreamWriter<'a> {
    writer: &'a Writer,
    buffer: Vec<u8>,
    blocks: Vec<Block>,
}

impl<'a> StreamWriter<'a> {
    /// Begins a stream.
    pub fn new(writer: &'a Writer) -> StreamWriter<'a> {
        StreamWriter {
            writer,
            buffer: Vec::new(),
            blocks: Vec::new(),
        }
    }

    /// Ends it.
    pub fn finish(mut self) -> io::Result<Vec<Block>> {
        self.flush()?;
        Ok(self.blocks)
    }
}

impl Write for StreamWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == STREAM_BLOCK_BYTES {
            self.flush()?;
        }
        let length = bytes.len().min(STREAM_BLOCK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.buffer.is_empty() {
            self.blocks.push(self.writer.add(&self.buffer)?);
            self.buffer.clear();
        }
        Ok(())
    }
}
