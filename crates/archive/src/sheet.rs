//! The pages of a memory or a file, of which each checkpoint writes only those that have changed.
//!
//! Each checkpoint adds one file, its *pack*. Its sheets name the pack and the block of every page, so no chain is walked. They
//! also have a digest of each page, by which the next checkpoint finds the changes.

#[cfg(test)]
mod tests;

use crate::{Block, ReadError, Reader, StreamReader, Writer};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

const PAGE_BYTES: usize = 4096;
const PAGE: u64 = PAGE_BYTES as u64;

/// Tells the packs of one checkpoint apart. Its own has the highest.
pub type PackNumber = u32;
/// Equal only for equal pages.
pub type Digest = [u8; 16];

/// Some of 16 consecutive pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// The address or offset of the first, which is a multiple of [`Span::BYTES`].
    pub start: u64,
    /// Bit i stands for the page i pages after that.
    pub pages: u16,
}

impl Span {
    /// The size of all 16.
    pub const BYTES: u64 = u16::BITS as u64 * PAGE;

    /// The spans of all pages that these ranges touch, in ascending order. Each range is a start and an end.
    pub fn cover(ranges: impl IntoIterator<Item = (u64, u64)>) -> Vec<Span> {
        let mut ranges = Vec::from_iter(ranges);
        ranges.sort_unstable();
        let mut all = Vec::<Span>::new();
        for (mut from, end) in ranges {
            while from < end {
                let start = from - from % Span::BYTES;
                let until = end.min(start.saturating_add(Span::BYTES));
                let (first, after) = ((from - start) / PAGE, (until - start).div_ceil(PAGE));
                let pages = ((1u32 << after) - (1u32 << first)) as u16;
                match all.iter_mut().rev().take_while(|span| span.start >= start).last() {
                    Some(known) if known.start == start => known.pages |= pages,
                    _ => all.push(Span { start, pages }),
                }
                from = until;
            }
        }
        all
    }

    /// Its runs of pages, as start and length in bytes.
    pub fn runs(self) -> impl Iterator<Item = (u64, usize)> {
        let mut left = u32::from(self.pages);
        std::iter::from_fn(move || {
            let first = (left != 0).then(|| left.trailing_zeros())?;
            let count = (left >> first).trailing_ones();
            left &= !0 << (first + count);
            Some((self.start + u64::from(first) * PAGE, count as usize * PAGE_BYTES))
        })
    }

    /// The size of its pages.
    pub fn bytes(self) -> usize {
        self.pages.count_ones() as usize * PAGE_BYTES
    }
}

/// The single bits of a mask, the lowest first.
fn bits(mask: u16) -> impl Iterator<Item = u16> {
    (0..u16::BITS).map(|at| 1 << at).filter(move |bit| mask & bit != 0)
}

/// How many bits of a mask are below one of them.
fn rank(mask: u16, bit: u16) -> usize {
    (mask & (bit - 1)).count_ones() as usize
}

/// A block of a pack, with the pages that it has, and those of them that still count.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Part(PackNumber, Block, u16, u16);

/// The stored pages of one span: its start, its parts, and the digests of its pages unless no checkpoint will follow.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Extent(u64, Vec<Part>, #[serde(with = "serde_bytes")] Vec<u8>);

impl Extent {
    /// Which pages it has.
    pub fn span(&self) -> Span {
        let Extent(start, parts, _) = self;
        let pages = parts.iter().fold(0, |all, Part(.., live)| all | live);
        Span { start: *start, pages }
    }

    fn digest(&self, page: u16) -> Option<Digest> {
        let Extent(.., digests) = self;
        digests.as_chunks().0.get(rank(self.span().pages, page)).copied()
    }

    /// Its pages, one after the other.
    pub fn load(&self, packs: &Packs) -> Result<Vec<u8>, ReadError> {
        let (Extent(_, parts, _), span) = (self, self.span());
        let read = |&Part(pack, block, stored, _): &Part| {
            let content = packs.get(pack)?.read(block)?;
            let is_whole = content.len() == stored.count_ones() as usize * PAGE_BYTES;
            is_whole.then_some(content).ok_or(ReadError::Damaged(block.0))
        };
        if let [only @ Part(_, _, stored, live)] = &parts[..]
            && stored == live
        {
            return read(only);
        }
        let mut all = vec![0; span.bytes()];
        for part @ &Part(_, _, stored, live) in parts {
            let content = read(part)?;
            for page in bits(live & stored) {
                let target = &mut all.as_chunks_mut::<PAGE_BYTES>().0[rank(span.pages, page)];
                *target = content.as_chunks().0[rank(stored, page)];
            }
        }
        Ok(all)
    }

    /// Fails if one of its blocks is damaged.
    pub fn check(&self, packs: &Packs) -> Result<(), ReadError> {
        let Extent(_, parts, _) = self;
        parts
            .iter()
            .try_for_each(|Part(pack, block, ..)| packs.get(*pack)?.check(*block))
    }
}

/// The extents of one memory or file, in ascending order.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Sheet(pub Vec<Extent>);

impl Sheet {
    /// The extent that begins there.
    pub fn at(&self, start: u64) -> Option<&Extent> {
        let found = self.0.binary_search_by_key(&start, |Extent(start, ..)| *start);
        found.ok().map(|at| &self.0[at])
    }

    /// Each pack that it needs, once for each block, with about as many bytes as it needs of that block.
    pub fn shares(&self) -> impl Iterator<Item = (PackNumber, u64)> {
        let parts = self.0.iter().flat_map(|Extent(_, parts, _)| parts);
        parts.map(|&Part(pack, Block(_, length), stored, live)| {
            let bytes = u64::from(length) * u64::from(live.count_ones());
            (pack, bytes / u64::from(stored.count_ones().max(1)))
        })
    }
}

/// The open packs of one checkpoint.
#[derive(Clone, Default)]
pub struct Packs(pub BTreeMap<PackNumber, Arc<Reader>>);

impl Packs {
    fn get(&self, number: PackNumber) -> Result<&Arc<Reader>, ReadError> {
        self.0.get(&number).ok_or(ReadError::Unsealed)
    }

    /// Reads a stream of its own pack.
    pub fn stream(&self, blocks: &[Block]) -> Result<StreamReader, ReadError> {
        let own = self.0.values().next_back().ok_or(ReadError::Unsealed)?;
        Ok(StreamReader::new(own, blocks))
    }
}

type Digester = Box<dyn Fn(&[u8]) -> Digest + Send + Sync>;

/// Writes pages to a new pack.
pub struct Scribe {
    /// The file of that pack.
    pub writer: Writer,
    /// Its number.
    pub pack: PackNumber,
    /// `None` if no checkpoint will follow.
    pub digester: Option<Digester>,
    /// The earlier packs that are to go. What they have is written again.
    pub retired: BTreeSet<PackNumber>,
}

impl Scribe {
    /// The pages of a span that [`Scribe::store`] reads.
    pub fn wanted(&self, span: Span, (earlier, clean): (Option<&Extent>, u16)) -> Span {
        let known = self.lasting(earlier).fold(0, |all, Part(.., live)| all | live);
        Span {
            pages: span.pages & !(known & clean),
            ..span
        }
    }

    /// The parts of an extent that the new checkpoint can build on.
    fn lasting<'a>(&'a self, extent: Option<&'a Extent>) -> impl Iterator<Item = &'a Part> {
        let parts = extent.into_iter().flat_map(|Extent(_, parts, _)| parts);
        parts.filter(|Part(pack, ..)| !self.retired.contains(pack))
    }

    /// Stores the pages of a span that differ from an `earlier` extent. `read` fills a buffer with some of them. It is not asked for
    /// the `clean` ones, which are known to be unchanged.
    pub fn store(
        &self,
        span: Span,
        (earlier, clean): (Option<&Extent>, u16),
        read: impl FnOnce(Span, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<Extent> {
        let mut parts = Vec::from_iter(self.lasting(earlier).copied());
        let known = parts.iter().fold(0, |all, Part(.., live)| all | live);
        let wanted = self.wanted(span, (earlier, clean));
        let mut content = vec![0; wanted.bytes()];
        if wanted.pages != 0 {
            read(wanted, &mut content)?;
        }

        let (mut digests, mut changed) = (Vec::new(), 0);
        for page in bits(span.pages) {
            let before = earlier.filter(|_| known & page != 0).and_then(|it| it.digest(page));
            if wanted.pages & page == 0 {
                digests.extend(before.unwrap_or_default());
                continue;
            }
            let at = rank(wanted.pages, page) * PAGE_BYTES;
            let now = self
                .digester
                .as_ref()
                .map(|digest| digest(&content[at..at + PAGE_BYTES]));
            digests.extend(now.iter().flatten());
            if now.is_none() || now != before {
                content.copy_within(at..at + PAGE_BYTES, rank(changed, page) * PAGE_BYTES);
                changed |= page;
            }
        }

        parts
            .iter_mut()
            .for_each(|Part(.., live)| *live &= span.pages & !changed);
        parts.retain(|Part(.., live)| *live != 0);
        if changed != 0 {
            let block = self
                .writer
                .add(&content[..changed.count_ones() as usize * PAGE_BYTES])?;
            parts.push(Part(self.pack, block, changed, changed));
        }
        Ok(Extent(span.start, parts, digests))
    }
}
