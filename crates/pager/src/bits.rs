//! Walks through the sets of up to 64 pages that requests and replies name.

use dunlin_proto::pages::PAGE_BYTES;
use std::ops::Range;

/// The runs of set bits, in ascending order.
pub(crate) fn runs(mut bits: u64) -> impl Iterator<Item = Range<u64>> {
    std::iter::from_fn(move || {
        let first = bits.trailing_zeros();
        let end = first + bits.checked_shr(first)?.trailing_ones();
        bits &= u64::MAX.checked_shl(end).unwrap_or(0);
        Some(first.into()..end.into())
    })
}

/// The set bits, in ascending order.
pub(crate) fn each(bits: u64) -> impl Iterator<Item = u64> {
    runs(bits).flatten()
}

/// Where a run of pages is in data that has the pages of `all`, one after another.
pub(crate) fn bytes_of(run: &Range<u64>, all: u64) -> Range<usize> {
    let before = (all & ((1 << run.start) - 1)).count_ones() as usize;
    before * PAGE_BYTES..(before + (run.end - run.start) as usize) * PAGE_BYTES
}
