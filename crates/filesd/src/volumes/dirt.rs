//! How a file may differ from its copy.

use dunlin_sys::write_watch::ranges::END;
use std::collections::BTreeSet;
use std::ops::Range;

/// The unit in which content is tracked and compared.
pub(super) const BLOCK: u64 = 16 << 10;
/// A file with more changed blocks than this is compared instead.
const MOST_BLOCKS: u64 = 1 << 18;

/// The parts of the content. The attributes always may differ.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Dirt {
    /// All from this offset on.
    pub tail: Option<u64>,
    pub blocks: BTreeSet<u64>,
    /// Anywhere, so the file is compared.
    pub is_unknown: bool,
}

impl Dirt {
    pub fn cut(&mut self, at: u64) {
        self.tail = Some(self.tail.map_or(at, |tail| tail.min(at)));
    }

    pub fn add(&mut self, range: Range<u64>) {
        if range.end == END {
            return self.cut(range.start);
        }
        let blocks = range.start / BLOCK..range.end.div_ceil(BLOCK);
        self.is_unknown |= self.blocks.len() as u64 + blocks.end.saturating_sub(blocks.start) > MOST_BLOCKS;
        match self.is_unknown {
            true => self.blocks.clear(),
            false => self.blocks.extend(blocks),
        }
    }

    pub fn merge(&mut self, other: Dirt) {
        other.tail.into_iter().for_each(|at| self.cut(at));
        self.blocks.extend(other.blocks);
        self.is_unknown |= other.is_unknown;
    }

    /// About how many bytes must be read of a file of this size.
    pub fn bytes(&self, size: u64) -> u64 {
        let tail = match self.is_unknown {
            true => 0,
            false => self.tail.unwrap_or(size),
        };
        size.saturating_sub(tail) + self.blocks.len() as u64 * BLOCK
    }
}
