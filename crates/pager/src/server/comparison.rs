//! Compares the pages that a client has from earlier with those of an image.

use super::ServeError;
use super::source::Source;
use crate::bits;
use crate::digests::Digester;
use dunlin_proto::pages::{DigestKey, PAGE_BYTES, PageDigest};

/// How many pages are read at once. They are still in the cache when their digests are made.
const PIECE: usize = 16;

/// The pages of `have` that have content with these digests. Only shared memory is compared: reading it touches no hole.
pub(super) fn same(
    image: &Source,
    start: u64,
    have: u64,
    key: &DigestKey,
    digests: &[PageDigest],
) -> Result<u64, ServeError> {
    if start < dunlin_cluster::page_map::SHARED {
        return Ok(0);
    }
    let (digester, mut digests) = (Digester::new(key), digests.iter());
    let (mut data, mut same, mut zeros) = (vec![0; PIECE.min(digests.len()) * PAGE_BYTES], 0, 0);
    let pieces = (0..64).step_by(PIECE).map(|first| have & (((1 << PIECE) - 1) << first));
    for piece in pieces.filter(|piece| *piece != 0) {
        image.read(start, piece, &mut data)?;
        for (bit, page) in bits::each(piece).zip(data.chunks(PAGE_BYTES)) {
            if digests.next() == Some(&digester.of(page)) {
                same |= 1 << bit;
                zeros |= u64::from(page == [0; PAGE_BYTES]) << bit;
            }
        }
    }
    // A page of zeros may have become a hole.
    Ok(same & !zeros | image.present(start, zeros)?)
}
