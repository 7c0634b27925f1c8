//! Compresses the pages of one reply as one block of LZ4.

use dunlin_proto::pages::Malformed;
use lz4_flex::block;
use std::time::{Duration, Instant};

/// After so many failures in a row, only every 2^this reply is tried.
const MAX_FAILURES: u32 = 4;

/// Compresses replies, and skips more of them the longer that does not pay.
#[derive(Default)]
pub(crate) struct Compressor {
    out: Vec<u8>,
    failures: u32,
    to_skip: u32,
    /// A running mean, which includes waits for a CPU.
    seconds_per_byte: f64,
}

impl Compressor {
    /// `None` unless that saves an eighth, and is likely to be done `within` this time.
    pub(crate) fn compress(&mut self, pages: &[u8], within: Duration) -> Option<&[u8]> {
        if self.seconds_per_byte * pages.len() as f64 > within.as_secs_f64() {
            // The CPU may be free again.
            self.seconds_per_byte *= 0.98;
            return None;
        }
        if self.to_skip > 0 {
            self.to_skip -= 1;
            return None;
        }
        self.out
            .resize(block::get_maximum_output_size(pages.len()).max(self.out.len()), 0);
        let began = Instant::now();
        let bytes = block::compress_into(pages, &mut self.out).ok();
        self.seconds_per_byte += (began.elapsed().as_secs_f64() / pages.len() as f64 - self.seconds_per_byte) / 16.0;
        let bytes = bytes.filter(|bytes| *bytes < pages.len() / 8 * 7);
        self.failures = if bytes.is_some() {
            0
        } else {
            MAX_FAILURES.min(self.failures + 1)
        };
        self.to_skip = (1 << self.failures) - 1;
        Some(&self.out[..bytes?])
    }
}

/// Fails unless the block fills `pages` exactly.
pub(crate) fn decompress(block: &[u8], pages: &mut [u8]) -> Result<(), Malformed> {
    match block::decompress_into(block, pages) {
        Ok(bytes) if bytes == pages.len() => Ok(()),
        Ok(_) | Err(_) => Err(Malformed("compressed pages are damaged, or have another length")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_must_give_exactly_its_pages() {
        let (pages, mut compressor) = (b"abcdefgh".repeat(1024), Compressor::default());
        let (block, mut out) = (compressor.compress(&pages, Duration::MAX).unwrap(), vec![0; 3 * 4096]);
        assert!(decompress(block, &mut out[..4096]).is_err());
        assert!(decompress(block, &mut out).is_err());
        assert!(decompress(&block[..block.len() - 1], &mut out[..8192]).is_err());
        decompress(block, &mut out[..8192]).unwrap();
        assert_eq!(out[..8192], pages);
    }

    #[test]
    fn text_is_compressed_again_after_random_bytes_if_there_is_time() {
        let random = Vec::from_iter((0..512).flat_map(|_| dunlin_sys::random().to_le_bytes()));
        let mut compressor = Compressor::default();
        assert!((0..100).all(|_| compressor.compress(&random, Duration::MAX).is_none()));
        assert!(
            (0..100)
                .filter(|_| compressor.compress(&[7; 4096], Duration::MAX).is_some())
                .count()
                >= 85
        );
        assert_eq!(compressor.compress(&[7; 4096], Duration::ZERO), None);
    }
}
