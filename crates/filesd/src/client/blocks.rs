//! Keeps the blocks that were read of the files which only this node writes. It makes no system call.
//!
//! The kernel cannot keep them: it decides at open(2) whether a handle uses its pages, and a second writer may come later.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::time::{Duration, Instant};

const BLOCK: u64 = 4096;
/// A longer read or write is taken for a part of a stream.
pub(super) const MAX_LENGTH: usize = 64 << 10;
/// How many blocks a view keeps.
const MOST: usize = 16 << 10;
/// After so many reads, a file is worth a delegation.
const AFTER_READS: u32 = 32;
/// The pause before the next call for a delegation doubles within these limits while it is refused.
const SHORTEST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(32);

#[derive(Default)]
pub(super) struct Blocks {
    /// By node.
    delegated: HashMap<u64, Content>,
    wishes: HashMap<u64, Wish>,
    /// How many changes of each node are under way.
    changing: HashMap<u64, u32>,
    last_version: u64,
}

#[derive(Default)]
struct Content {
    /// The delegation ends with this handle.
    handle: u64,
    /// It is new after each change.
    version: u64,
    /// By offset. The last block of the file is filled up with zeros, and is kept only with the size.
    blocks: BTreeMap<u64, Vec<u8>>,
    size: Option<u64>,
}

struct Wish {
    reads: u32,
    /// `None` while a call is under way.
    due: Option<Instant>,
    pause: Duration,
}

/// A read of whole blocks, whose answer is for [`Blocks::fill`].
pub(super) struct Fetch {
    pub range: Range<u64>,
    version: u64,
}

/// The offset of a write, or `None` for an append; and its bytes.
pub(super) type Written<'a> = (Option<u64>, &'a [u8]);

impl Blocks {
    pub fn is_delegated(&self, node: u64) -> bool {
        self.delegated.contains_key(&node)
    }

    /// Counts a read. Returns whether to ask for a delegation now. [`Blocks::answered`] must follow then.
    pub fn wants(&mut self, node: u64, now: Instant) -> bool {
        let wish = self.wishes.entry(node).or_insert(Wish {
            reads: 0,
            due: Some(now),
            pause: SHORTEST_PAUSE,
        });
        wish.reads = wish.reads.saturating_add(1);
        !self.delegated.contains_key(&node)
            && wish.reads >= AFTER_READS
            && wish.due.take_if(|due| *due <= now).is_some()
    }

    pub fn answered(&mut self, node: u64, is_refused: bool, now: Instant) {
        if let Some(wish) = self.wishes.get_mut(&node) {
            let pause = if is_refused {
                LONGEST_PAUSE.min(wish.pause * 2)
            } else {
                SHORTEST_PAUSE
            };
            *wish = Wish {
                reads: 0,
                due: Some(now + pause),
                pause,
            };
        }
    }

    pub fn delegate(&mut self, node: u64, handle: u64) {
        self.last_version += 1;
        self.delegated.insert(
            node,
            Content {
                handle,
                version: self.last_version,
                ..Content::default()
            },
        );
    }

    /// The bytes of a range, or what to fetch for them. `None` if the read must go to the server as it is.
    pub fn read(&self, node: u64, range: Range<u64>) -> Option<Result<Vec<u8>, Fetch>> {
        let content = self
            .delegated
            .get(&node)
            .filter(|_| !self.changing.contains_key(&node))?;
        let end = range
            .end
            .checked_next_multiple_of(BLOCK)
            .filter(|it| i64::try_from(*it).is_ok())?;
        let fetch = Fetch {
            range: range.start / BLOCK * BLOCK..end,
            version: content.version,
        };
        Some(content.read(range).ok_or(fetch))
    }

    pub fn fill(&mut self, node: u64, fetch: &Fetch, bytes: &[u8]) {
        let is_changing = self.changing.contains_key(&node);
        let Some(content) = self
            .delegated
            .get_mut(&node)
            .filter(|it| it.version == fetch.version && !is_changing)
        else {
            return;
        };
        for (start, part) in fetch
            .range
            .clone()
            .step_by(BLOCK as usize)
            .zip(bytes.chunks(BLOCK as usize))
        {
            // A read that ends with a whole block may have met an error of the disk.
            if part.len() < BLOCK as usize {
                content.size = Some(start + part.len() as u64);
            }
            content.blocks.entry(start).or_insert_with(|| vec![0; BLOCK as usize])[..part.len()].copy_from_slice(part);
        }
        let mut count: usize = self.delegated.values().map(|it| it.blocks.len()).sum();
        while count > MOST
            && let Some(largest) = self.delegated.values_mut().max_by_key(|it| it.blocks.len())
        {
            // The next one in the file is as good as a random one.
            let next = largest
                .blocks
                .range(fetch.range.end..)
                .next()
                .or(largest.blocks.first_key_value())
                .map(|it| *it.0);
            next.map(|start| largest.blocks.remove(&start));
            count -= 1;
        }
    }

    /// This node is about to change the content of a file.
    pub fn begin_change(&mut self, node: u64) {
        *self.changing.entry(node).or_default() += 1;
    }

    /// The server has answered. Without `written`, anything may have changed.
    pub fn end_change(&mut self, node: u64, written: Option<Written<'_>>) {
        let others = self.changing.remove(&node).map(|count| count - 1).filter(|it| *it > 0);
        self.changing.extend(Some(node).zip(others));
        let Some(content) = self.delegated.get_mut(&node) else {
            return;
        };
        self.last_version += 1;
        content.version = self.last_version;
        // The server may have carried out two changes in any order.
        match written.filter(|_| others.is_none()) {
            Some((offset, bytes)) => offset
                .or(content.size)
                .into_iter()
                .for_each(|offset| content.write(offset, bytes)),
            None => (content.blocks, content.size) = (BTreeMap::new(), None),
        }
    }

    pub fn close(&mut self, node: u64, handle: u64, is_last: bool) {
        if self.delegated.get(&node).is_some_and(|it| it.handle == handle) {
            self.distrust(node);
        }
        if is_last {
            self.wishes.remove(&node);
        }
    }

    /// Ends a delegation.
    pub fn distrust(&mut self, node: u64) {
        self.delegated.remove(&node);
    }
}

impl Content {
    fn read(&self, Range { mut start, end }: Range<u64>) -> Option<Vec<u8>> {
        let (end, mut bytes) = (end.min(self.size.unwrap_or(end)), Vec::new());
        while start < end {
            let (within, length) = (start % BLOCK, (BLOCK - start % BLOCK).min(end - start));
            bytes.extend_from_slice(&self.blocks.get(&(start - within))?[within as usize..][..length as usize]);
            start += length;
        }
        Some(bytes)
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) {
        let end = offset + bytes.len() as u64;
        for (&start, block) in self.blocks.range_mut(offset / BLOCK * BLOCK..end) {
            let (from, to) = (start.max(offset), end.min(start + BLOCK));
            block[(from - start) as usize..(to - start) as usize]
                .copy_from_slice(&bytes[(from - offset) as usize..(to - offset) as usize]);
        }
        self.size = self
            .size
            .map(|size| if bytes.is_empty() { size } else { size.max(end) });
    }
}

#[cfg(test)]
mod tests;
