//! The file of a checkpoint: compressed and encrypted *blocks*, which can be written and read in any order.
//!
//! ```text
//! magic (8) | version (4) | salt (32) | block … | root block | length of the root block (4)
//! ```
//!
//! Numbers are little-endian. The *root* is the last block, and its writer lists the others in it. A block is LZ4 with its
//! length in front, sealed by AES-256-GCM, whose tag is its checksum. The salt gives each file its own key, and the offset of a
//! block is its nonce. So a block counts only at its own place in its own file.
//!
//! A [`Sheet`] tells which blocks have the pages of a memory or a file. They may be in earlier files, the *packs*.

pub mod envelope;
mod key;
mod reader;
mod sheet;
#[cfg(test)]
mod tests;
mod writer;

pub use key::Key;
pub use reader::{Reader, StreamReader};
pub use sheet::{Digest, Extent, PackNumber, Packs, Scribe, Sheet, Span};
pub use writer::{StreamWriter, Writer};

use serde::{Deserialize, Serialize};
use std::io;

const MAGIC: [u8; 8] = *b"dunlinCP";
const VERSION: u32 = 1;
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = MAGIC.len() + size_of::<u32>() + SALT_BYTES;
/// The most that one block holds. A longer content is a [stream](StreamWriter).
pub const MAX_BLOCK_BYTES: usize = 16 << 20;

/// The place of a block in its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block(u64, u32);

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// It does not begin like one.
    #[error("it is no checkpoint")]
    Foreign,
    /// It has this version.
    #[error("it has format {0}, which only a later dunlin reads")]
    Newer(u32),
    /// Its root cannot be opened.
    #[error("it is cut off or changed, or was written with another key")]
    Unsealed,
    /// The block at this offset cannot be opened.
    #[error("it is damaged at byte {0}")]
    Damaged(u64),
    /// The disk has failed.
    #[error(transparent)]
    Disk(#[from] io::Error),
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> io::Error {
        match error {
            ReadError::Disk(error) => error,
            other => io::Error::new(io::ErrorKind::InvalidData, other),
        }
    }
}
