//! Pages of shared memory that have come ahead of their programs.
//!
//! Nobody tracks the writes to that memory, so any page of a *stock* may be out of date. It is used only after the holder of
//! the image has found the same digest in its own page. So a stock saves traffic, and nothing else depends on it.

mod rounds;

use crate::bits;
use crate::digests::Digester;
use dunlin_proto::pages::{DigestKey, PAGE_BYTES, PageDigest};
use dunlin_sys::segment::punch_pages;
use dunlin_sys::{PAGE, random};
pub use rounds::{Offered, StockRound, Stocks};
use rustix::fs::{MemfdFlags, memfd_create};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Earlier versions of the pages of one shared memory. Pages are numbered from its start.
pub struct Stock {
    file: File,
    key: DigestKey,
    /// The file has exactly this content for each of these pages.
    digests: BTreeMap<u64, PageDigest>,
    /// See [`Stocks::hot`].
    hot: Vec<(u64, u64)>,
}

impl Stock {
    fn new() -> io::Result<Stock> {
        Ok(Stock {
            file: memfd_create("dunlin-stock", MemfdFlags::CLOEXEC)?.into(),
            key: (u128::from(random()) << 64 | u128::from(random())).to_le_bytes(),
            digests: BTreeMap::new(),
            hot: Vec::new(),
        })
    }

    /// Keeps the pages of a reply, in place of earlier ones.
    fn put(&mut self, first: u64, present: u64, data: &[u8]) -> io::Result<()> {
        // A write may fail in its middle.
        self.forget(first, present);
        for run in bits::runs(present) {
            let content = &data[bits::bytes_of(&run, present)];
            self.file.write_all_at(content, (first + run.start) * PAGE)?;
        }
        let digester = Digester::new(&self.key);
        for (bit, page) in bits::each(present).zip(data.chunks(PAGE_BYTES)) {
            self.digests.insert(first + bit, digester.of(page));
        }
        Ok(())
    }

    fn forget(&mut self, first: u64, pages: u64) {
        for bit in bits::each(pages) {
            self.digests.remove(&(first + bit));
        }
    }

    /// Which of these pages it has, and the data of a [comparison](dunlin_proto::pages::Request::Compare) of those.
    fn describe(&self, first: u64, pages: u64) -> (u64, Vec<u8>) {
        let (mut have, mut data) = (0, self.key.to_vec());
        for (page, digest) in self.digests.range(first..first + 64) {
            if pages >> (page - first) & 1 == 1 {
                have |= 1 << (page - first);
                data.extend(digest);
            }
        }
        (have, data)
    }

    /// Like [`Stock::describe`], but once for each page: it is freed after its reply, and a second request may be under way.
    pub(super) fn reserve(&mut self, first: u64, pages: u64) -> (u64, Vec<u8>) {
        let (have, data) = self.describe(first, pages);
        self.forget(first, have);
        (have, data)
    }

    /// Adds the reserved pages of `same` to `data`, which has those of `sent`.
    pub(super) fn complete(&self, first: u64, same: u64, sent: u64, data: &mut [u8]) -> io::Result<()> {
        for run in Vec::from_iter(bits::runs(sent)).iter().rev() {
            data.copy_within(bits::bytes_of(run, sent), bits::bytes_of(run, sent | same).start);
        }
        bits::runs(same).try_for_each(|run| {
            let place = &mut data[bits::bytes_of(&run, sent | same)];
            self.file.read_exact_at(place, (first + run.start) * PAGE)
        })
    }

    /// Frees reserved pages, so that the memory is not here twice.
    pub(super) fn free(&self, first: u64, pages: u64) {
        for run in bits::runs(pages) {
            // Otherwise they are freed with the stock.
            let _ = punch_pages(&self.file, first + run.start..first + run.end);
        }
    }
}
