//! Reads a file. Nothing of a block is used before its tag is checked.

use crate::key::{Key, nonce_at};
use crate::{Block, HEADER_BYTES, MAGIC, MAX_BLOCK_BYTES, ReadError, SALT_BYTES, VERSION};
use aws_lc_rs::aead::{Aad, LessSafeKey};
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::num::NonZero;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// LZ4 lengthens what it cannot compress.
const MAX_SEALED_BYTES: usize = 2 * MAX_BLOCK_BYTES;

/// Any number of threads may read blocks at once.
pub struct Reader {
    file: File,
    cipher: LessSafeKey,
}

impl Reader {
    /// Returns it with the content of the root.
    pub fn open(file: File, key: &Key) -> Result<(Reader, Vec<u8>), ReadError> {
        let magic: [u8; MAGIC.len()] = read_array(&file, 0, ReadError::Foreign)?;
        if magic != MAGIC {
            return Err(ReadError::Foreign);
        }
        let version = u32::from_le_bytes(read_array(&file, MAGIC.len() as u64, ReadError::Unsealed)?);
        match version {
            0 => return Err(ReadError::Foreign),
            VERSION => {}
            _ => return Err(ReadError::Newer(version)),
        }
        let salt = read_array(&file, (HEADER_BYTES - SALT_BYTES) as u64, ReadError::Unsealed)?;
        let end = file.metadata()?.len().saturating_sub(size_of::<u32>() as u64);
        let length = u32::from_le_bytes(read_array(&file, end, ReadError::Unsealed)?);
        let offset = end.checked_sub(length.into()).ok_or(ReadError::Unsealed)?;
        let cipher = key.of_file(&salt);
        let reader = Reader { file, cipher };
        match reader.read(Block(offset, length)) {
            Ok(root) => Ok((reader, root)),
            Err(ReadError::Damaged(_)) => Err(ReadError::Unsealed),
            Err(other) => Err(other),
        }
    }

    /// The content of a block.
    pub fn read(&self, block: Block) -> Result<Vec<u8>, ReadError> {
        let packed = self.unseal(block)?;
        lz4_flex::block::decompress_size_prepended(&packed).map_err(|_| ReadError::Damaged(block.0))
    }

    /// Fails where [`Reader::read`] would, in less time.
    pub fn check(&self, block: Block) -> Result<(), ReadError> {
        self.unseal(block).map(drop)
    }

    fn unseal(&self, Block(offset, length): Block) -> Result<Vec<u8>, ReadError> {
        if length as usize > MAX_SEALED_BYTES {
            return Err(ReadError::Damaged(offset));
        }
        let mut bytes = vec![0; length as usize];
        read_exactly(&self.file, &mut bytes, offset, ReadError::Damaged(offset))?;
        let opened = self.cipher.open_in_place(nonce_at(offset), Aad::empty(), &mut bytes);
        let length = opened.map_err(|_| ReadError::Damaged(offset))?.len();
        bytes.truncate(length);
        Ok(bytes)
    }
}

impl AsFd for Reader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

fn read_array<const N: usize>(file: &File, offset: u64, if_short: ReadError) -> Result<[u8; N], ReadError> {
    let mut bytes = [0; N];
    read_exactly(file, &mut bytes, offset, if_short).map(|()| bytes)
}

fn read_exactly(file: &File, into: &mut [u8], offset: u64, if_short: ReadError) -> Result<(), ReadError> {
    file.read_exact_at(into, offset).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => if_short,
        _ => error.into(),
    })
}

/// Reads what a [`StreamWriter`](crate::StreamWriter) has written.
pub struct StreamReader {
    reader: Arc<Reader>,
    blocks: std::vec::IntoIter<Block>,
    current: Cursor<Vec<u8>>,
}

impl StreamReader {
    /// Begins at the first of these blocks.
    pub fn new(reader: &Arc<Reader>, blocks: &[Block]) -> StreamReader {
        // So the disk reads the later blocks while the first are decoded. Without the advice, it only takes longer.
        for &Block(offset, length) in blocks {
            let _ = fadvise(&reader.file, offset, NonZero::new(length.into()), Advice::WillNeed);
        }
        StreamReader {
            reader: reader.clone(),
            blocks: Vec::from(blocks).into_iter(),
            current: Cursor::default(),
        }
    }
}

impl Read for StreamReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.current.position() == self.current.get_ref().len() as u64
            && let Some(block) = self.blocks.next()
        {
            self.current = Cursor::new(self.reader.read(block)?);
        }
        self.current.read(into)
    }
}
