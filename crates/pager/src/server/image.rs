//! Reads one image: which pages have content, and the content.

use super::keeper::{Keeper, NewKeeper};
use super::protected::{ToTracer, Withheld, read_by_tracer};
use super::shared::SharedMemory;
use super::{Owner, ServeError};
use dunlin_cluster::page_map::SHARED;
use dunlin_proto::ids::ImageId;
use dunlin_proto::pages::PAGE_BYTES;
use dunlin_sys::PAGE;
use dunlin_sys::lending::{Lender, Loan};
use dunlin_sys::mutex::{IgnorePoison, lock};
use dunlin_sys::{pagemap, vmcopy};
use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex, OnceLock, RwLock, TryLockError};

/// The memory that a process left on this node.
pub(super) struct Image {
    id: ImageId,
    mem: Arc<File>,
    pagemap: File,
    /// `None` unless the process still runs.
    withheld: Mutex<Option<Withheld>>,
    tracer: Option<ToTracer>,
    keeper: OnceLock<Keeper>,
    /// The keeper as a lender of pages. `None` if it does not lend, or while a loan is open.
    lender: Mutex<Option<Lender>>,
    /// The readable ranges as start and end, ascending and disjoint.
    regions: RwLock<Vec<(u64, u64)>>,
    /// The readable ranges at shared addresses.
    shared: RwLock<Vec<Arc<SharedMemory>>>,
}

impl Image {
    pub(super) fn new(id: ImageId, mem: File, pagemap: File, owner: Owner, regions: Vec<(u64, u64)>) -> Image {
        let image = |withheld, tracer| Image {
            id,
            mem: Arc::new(mem),
            pagemap,
            withheld: Mutex::new(withheld),
            tracer,
            keeper: OnceLock::new(),
            lender: Mutex::new(None),
            regions: RwLock::new(joined(regions)),
            shared: RwLock::default(),
        };
        match owner {
            Owner::Nobody => image(None, None),
            Owner::Running(tracer) => image(Some(Withheld::default()), Some(tracer)),
            Owner::Keeper(keeper, tracer) => {
                let image = image(None, tracer);
                image.set_keeper(keeper);
                image
            }
        }
    }

    /// See [`ImageStore::freeze`](super::ImageStore::freeze).
    pub(super) fn freeze(&self, regions: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
        // The list is replaced as a whole, so it is intact even if a thread panicked.
        *self.regions.write().ignore_poison() = joined(regions);
        let withheld = lock(&self.withheld).take();
        withheld.unwrap_or_default().into_runs()
    }

    /// Also serves this shared memory.
    pub(super) fn set_shared(&self, shared: Vec<SharedMemory>) {
        let shared = shared.into_iter().map(Arc::new).collect();
        *self.shared.write().ignore_poison() = shared;
    }

    /// All ranges that may be read, as start and end.
    pub(super) fn ranges(&self) -> Vec<(u64, u64)> {
        let mut all = self.regions.read().ignore_poison().clone();
        let shared = self.shared.read().ignore_poison();
        all.extend(shared.iter().map(|memory| (memory.at, memory.at + memory.pages * PAGE)));
        all
    }

    /// The shared memory that has this range.
    fn shared(&self, start: u64, end: u64) -> Result<Arc<SharedMemory>, ServeError> {
        let shared = self.shared.read().ignore_poison();
        let found = shared.iter().find(|memory| memory.covers(start, end)).cloned();
        found.ok_or(ServeError::Outside {
            image: self.id,
            address: start,
        })
    }

    /// Sets the keeper, once. If the process has ended, all reads go through the file.
    pub(super) fn set_keeper(&self, new: NewKeeper) {
        let NewKeeper { pid, may_pin } = new;
        if let Ok(keeper) = Keeper::new(new)
            && self.keeper.set(keeper).is_ok()
            && may_pin
        {
            match Lender::of(pid) {
                Ok(lender) => self.put_back(lender),
                Err(error) => tracing::debug!(%error, pid, "a keeper's memory is copied, not lent"),
            }
        }
    }

    /// Borrows the pages of a request from the keeper. `None` if it does not lend or another loan is open. Borrowed
    /// pages must never be written, which holds for a keeper's memory only.
    pub(super) fn borrow(&self, start: u64, pages: u64) -> Option<Loan> {
        if start >= SHARED {
            return None;
        }
        let lender = match self.lender.try_lock() {
            Ok(mut lender) => lender.take(),
            Err(TryLockError::Poisoned(lender)) => lender.into_inner().take(),
            Err(TryLockError::WouldBlock) => None,
        };
        let (spans, count) = spans(start, pages);
        match lender?.borrow(&spans[..count]) {
            Ok(loan) => Some(loan),
            Err(error) => {
                tracing::debug!(%error, "a keeper does not lend: its memory is copied from now on");
                None
            }
        }
    }

    /// Returns the lender after a loan.
    pub(super) fn put_back(&self, lender: Option<Lender>) {
        *lock(&self.lender) = lender;
    }

    /// Which pages of `want` have content. Bit i stands for the page i pages after `start`.
    pub(super) fn present(&self, start: u64, want: u64) -> Result<u64, ServeError> {
        let count = 64 - want.leading_zeros() as usize;
        if start >= SHARED {
            let memory = self.shared(start, start + count as u64 * PAGE)?;
            let present = memory.present(start, want);
            return present.map_err(|error| self.unreadable(start, error));
        }
        self.check(start, start + count as u64 * PAGE)?;
        let entries = pagemap::entries(&self.pagemap, start, count).map_err(|e| self.unreadable(start, e.into()))?;
        let mut present = 0;
        for (i, entry) in entries.enumerate() {
            present |= u64::from(entry.has_content()) << i;
        }
        present &= want;
        // Large protected areas would otherwise travel as zeros, only to be dropped in the freeze.
        let first = start + u64::from(present.trailing_zeros()) * PAGE;
        if present != 0 && self.is_running() && vmcopy::read(&self.mem, first, &mut [0]).is_err() {
            let (spans, count) = spans(start, present);
            if self.withhold(&spans[..count]) {
                return Ok(0);
            }
        }
        Ok(present)
    }

    fn is_running(&self) -> bool {
        lock(&self.withheld).is_some()
    }

    /// Returns `false` if the process is frozen already, so that the client needs the true content.
    fn withhold(&self, spans: &[vmcopy::Span]) -> bool {
        let mut withheld = lock(&self.withheld);
        let Some(withheld) = withheld.as_mut() else {
            return false;
        };
        spans.iter().for_each(|span| withheld.add(*span));
        true
    }

    /// Fills `into` with the content of `pages`, whose bits are those of [`Image::present`].
    pub(super) fn read(&self, start: u64, pages: u64, into: &mut [u8]) -> Result<(), ServeError> {
        let (spans, count) = spans(start, pages);
        let spans = &spans[..count];
        if start >= SHARED {
            let memory = self.shared(start, start + (64 - u64::from(pages.leading_zeros())) * PAGE)?;
            let mut rest = into;
            for span in spans {
                let (part, after) = rest.split_at_mut(span.len);
                let read = memory.read(span.address, part);
                read.map_err(|error| self.unreadable(span.address, error))?;
                rest = after;
            }
            return Ok(());
        }
        let mut done = match self.keeper.get() {
            Some(keeper) if count > 0 => keeper.gather(spans, into),
            _ => 0,
        };
        // Read the rest through the file. It needs no living task.
        let mut at = 0;
        for span in spans {
            if at + span.len > done {
                let skip = done.max(at) - at;
                let address = span.address + skip as u64;
                self.read_file(address, &mut into[at + skip..at + span.len])
                    .map_err(|e| self.unreadable(address, e))?;
                done = at + span.len;
            }
            at += span.len;
        }
        Ok(())
    }

    fn read_file(&self, address: u64, into: &mut [u8]) -> io::Result<()> {
        let mem = self.keeper.get().map_or(&*self.mem, |keeper| &keeper.mem);
        let Err(refusal) = vmcopy::read(mem, address, into) else {
            return Ok(());
        };
        let len = into.len();
        if self.withhold(&[vmcopy::Span { address, len }]) {
            into.fill(0);
            return Ok(());
        }
        // A parked process that stands in for a keeper can still have its tracer. And a keeper can come during the errand.
        let by_keeper = |into: &mut [u8]| self.keeper.get().map(|keeper| keeper.read_protected(address, into));
        let by_tracer = |tracer, into: &mut [u8]| read_by_tracer(tracer, &self.mem, address, into);
        if let Some(Ok(())) = by_keeper(into) {
            return Ok(());
        }
        if let Some(Ok(())) = self.tracer.as_ref().map(|tracer| by_tracer(tracer, into)) {
            return Ok(());
        }
        by_keeper(into).unwrap_or(Err(refusal))
    }

    /// Calls `part` with the ranges that have content, at most `part_ranges` at a time. It also gets the address up to
    /// which the scan has come, and whether this was the last part.
    pub(super) fn scan(
        &self,
        start: u64,
        pages: u64,
        mut part: impl FnMut(&[(u64, u64)], u64, bool) -> Result<(), ServeError>,
        part_ranges: usize,
    ) -> Result<(), ServeError> {
        let end = start + pages * PAGE;
        let mut ranges = Vec::new();
        let mut add = |found: io::Result<(u64, u64)>| {
            let found = found.map_err(|e| self.unreadable(start, e))?;
            if ranges.len() == part_ranges {
                part(&ranges, found.0, false)?;
                ranges.clear();
            }
            ranges.push(found);
            Ok::<_, ServeError>(())
        };
        if start >= SHARED {
            self.shared(start, end)?.content(start, end).try_for_each(&mut add)?;
        } else {
            self.check(start, end)?;
            let mut found = pagemap::scan(&self.pagemap, start, end, pagemap::Query::ANONYMOUS_CONTENT);
            found.try_for_each(|range| add(range.map(|range| (range.start, range.end)).map_err(io::Error::from)))?;
        }
        part(&ranges, end, true)
    }

    fn check(&self, start: u64, end: u64) -> Result<(), ServeError> {
        let regions = self.regions.read().ignore_poison();
        let at = regions.partition_point(|(_, e)| *e <= start);
        match regions.get(at) {
            Some((s, e)) if *s <= start && end <= *e => Ok(()),
            _ => Err(ServeError::Outside {
                image: self.id,
                address: start,
            }),
        }
    }

    fn unreadable(&self, address: u64, source: io::Error) -> ServeError {
        ServeError::Unreadable {
            image: self.id,
            address,
            source,
        }
    }
}

/// The runs of set bits as address ranges, and their number.
fn spans(start: u64, pages: u64) -> ([vmcopy::Span; 32], usize) {
    let mut spans = [vmcopy::Span { address: 0, len: 0 }; 32];
    let mut count = 0;
    for run in crate::bits::runs(pages) {
        spans[count] = vmcopy::Span {
            address: start + run.start * PAGE,
            len: (run.end - run.start) as usize * PAGE_BYTES,
        };
        count += 1;
    }
    (spans, count)
}

/// Converts regions from start and number of pages to start and end, in ascending order. Adjacent regions are merged,
/// so that a request may cross from one to the next.
fn joined(regions: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    let mut regions: Vec<(u64, u64)> = regions
        .into_iter()
        .map(|(start, n)| (start, start + n * PAGE))
        .collect();
    regions.sort_unstable();
    regions.dedup_by(|next, before| {
        let joined = next.0 <= before.1;
        if joined {
            before.1 = before.1.max(next.1);
        }
        joined
    });
    regions
}
