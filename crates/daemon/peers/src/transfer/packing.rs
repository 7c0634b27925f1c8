//! Packs a frame as a block of LZ4, with the previous packed frame as its dictionary. The processes of a tree differ little.
//!
//! A packed frame has the block's length with [`PACKED`], the length of the content, and the block.

use lz4_flex::block;
use std::io::{self, Read};

const PACKED: u32 = 1 << 31;
const HEADER_BYTES: usize = 8;
/// A shorter frame is not worth it.
const MIN_BYTES: usize = 1024;
/// A longer frame is mostly the content of files or memory.
const MAX_BYTES: usize = 16 << 20;
/// LZ4 looks back no further.
const WINDOW: usize = 64 << 10;

fn window(content: &[u8]) -> &[u8] {
    &content[content.len().saturating_sub(WINDOW)..]
}

#[derive(Default)]
pub(super) struct Packer {
    previous: Vec<u8>,
    frame: Vec<u8>,
}

impl Packer {
    /// The whole frame, which must be sent. `None` if the content is to travel as it is.
    pub fn pack(&mut self, content: &[u8]) -> Option<&[u8]> {
        if !(MIN_BYTES..=MAX_BYTES).contains(&content.len()) {
            return None;
        }
        let room = HEADER_BYTES + block::get_maximum_output_size(content.len());
        if self.frame.len() < room {
            self.frame = vec![0; room];
        }
        let length = block::compress_into_with_dict(content, &mut self.frame[HEADER_BYTES..], &self.previous).ok()?;
        let header = [length as u32 | PACKED, content.len() as u32].map(u32::to_le_bytes);
        self.frame[..HEADER_BYTES].copy_from_slice(header.as_flattened());
        window(content).clone_into(&mut self.previous);
        Some(&self.frame[..HEADER_BYTES + length])
    }
}

#[derive(Default)]
pub(super) struct Unpacker {
    previous: Vec<u8>,
    block: Vec<u8>,
    content: Vec<u8>,
}

impl Unpacker {
    /// Reads the content of the frame that has begun with `word`. `None` if that is not packed.
    pub fn unpack(&mut self, mut word: [u8; 4], from: &mut impl Read) -> io::Result<Option<&[u8]>> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "a packed frame is damaged");
        let Some(packed) = u32::from_le_bytes(word).checked_sub(PACKED) else {
            return Ok(None);
        };
        from.read_exact(&mut word)?;
        let length = u32::from_le_bytes(word) as usize;
        if length > MAX_BYTES || packed as usize > block::get_maximum_output_size(length) {
            return Err(damaged());
        }
        self.block.resize(packed as usize, 0);
        from.read_exact(&mut self.block)?;
        if self.content.len() < length {
            self.content = vec![0; length];
        }
        let content = &mut self.content[..length];
        if block::decompress_into_with_dict(&self.block, content, &self.previous).ok() != Some(length) {
            return Err(damaged());
        }
        window(content).clone_into(&mut self.previous);
        Ok(Some(content))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_return_and_wrong_lengths_are_refused() {
        let (mut packer, mut unpacker) = (Packer::default(), Unpacker::default());
        for count in [200, 30_000, 300] {
            let content = b"a process".repeat(count);
            let frame = packer.pack(&content).unwrap();
            let mut unpack = |length: u32| {
                let rest = [&length.to_le_bytes(), &frame[HEADER_BYTES..]].concat();
                unpacker
                    .unpack(*frame.first_chunk().unwrap(), &mut &rest[..])
                    .ok()
                    .map(|it| it.unwrap().to_vec())
            };
            let length = content.len() as u32;
            assert_eq!([length - 1, length + 1, u32::MAX].map(&mut unpack), [None, None, None]);
            assert_eq!(unpack(length), Some(content));
        }
    }
}
