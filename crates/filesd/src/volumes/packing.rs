//! Compresses the frames of several steps as one block of LZ4.

use super::steps::CopyStep;
use dunlin_files::wire::MAX_FRAME;
use dunlin_proto::frame;
use lz4_flex::block;
use std::io::{self, Read};

/// After so many failures in a row, only every 2^this block is tried.
const MAX_FAILURES: u32 = 5;

#[derive(Default)]
pub(super) struct Packer {
    failures: u32,
    to_skip: u32,
}

#[derive(Default)]
pub(super) struct Unpacker {
    frames: Vec<u8>,
    read: usize,
}

impl Packer {
    /// `None` unless that saves an eighth.
    pub fn pack(&mut self, frames: &[u8]) -> Option<CopyStep> {
        if self.to_skip > 0 || frames.len() > MAX_FRAME {
            self.to_skip = self.to_skip.saturating_sub(1);
            return None;
        }
        let packed = Some(block::compress(frames)).filter(|it| it.len() < frames.len() / 8 * 7);
        self.failures = if packed.is_some() {
            0
        } else {
            MAX_FAILURES.min(self.failures + 1)
        };
        self.to_skip = (1 << self.failures) - 1;
        packed.map(|it| CopyStep::Packed(frames.len() as u32, it))
    }
}

impl Unpacker {
    /// The next step. It is `Packed` only if it has come inside such a one.
    pub fn next(&mut self, from: &mut impl Read) -> io::Result<CopyStep> {
        if self.read == self.frames.len() {
            let (length, packed) = match frame::read_within(from, MAX_FRAME)? {
                CopyStep::Packed(length, packed) => (length as usize, packed),
                plain => return Ok(plain),
            };
            self.frames.resize(length.min(MAX_FRAME), 0);
            self.read = 0;
            if block::decompress_into(&packed, &mut self.frames).ok() != Some(length) {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
        let mut rest = &self.frames[self.read..];
        let step = frame::take(&mut rest, MAX_FRAME)?.ok_or(io::ErrorKind::InvalidData)?;
        self.read = self.frames.len() - rest.len();
        Ok(step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_gives_its_steps_and_must_have_its_length() {
        let steps = [CopyStep::Write(5, vec![7; 9000]), CopyStep::Sync];
        let frames = steps.each_ref().map(|it| frame::encode(it).unwrap()).concat();
        let Some(CopyStep::Packed(length, packed)) = Packer::default().pack(&frames) else {
            panic!("it is not compressed");
        };
        let unpack = |length| {
            let bytes = frame::encode(&CopyStep::Packed(length, packed.clone())).unwrap();
            let (mut unpacker, mut from) = (Unpacker::default(), &bytes[..]);
            Vec::from_iter(std::iter::from_fn(|| unpacker.next(&mut from).ok()))
        };
        assert_eq!(unpack(length), steps);
        for wrong in [0, length - 1, length + 1, u32::MAX] {
            assert_eq!(unpack(wrong), []);
        }
    }
}
