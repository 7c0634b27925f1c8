//! The address space of one process that uses a segment.

use dunlin_cluster::segment::PageRun;
use dunlin_sys::PAGE;
use dunlin_sys::uffd::{Event, Features, MESSAGES_PER_READ, Stop, Uffd, UffdError, Watch};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A mapping of a segment in a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The first address.
    pub start: u64,
    /// The length in bytes.
    pub bytes: u64,
    /// The offset in the segment.
    pub offset: u64,
    /// Whether it was made with MAP_PRIVATE. The windows of one userfaultfd agree in this.
    #[serde(default)]
    pub is_private: bool,
}

impl Window {
    /// The offset in the segment that an address shows. `None` if the address is outside of the window.
    pub fn offset_of(&self, address: u64) -> Option<u64> {
        let within = address.checked_sub(self.start).filter(|within| *within < self.bytes)?;
        Some(self.offset + within)
    }

    /// The part of the window that lies in this range, after the range was moved to another address.
    fn part(&self, from: u64, bytes: u64, to: u64) -> Option<Window> {
        let (start, end) = (
            self.start.max(from),
            (self.start + self.bytes).min(from.saturating_add(bytes)),
        );
        (start < end).then(|| Window {
            start: to + (start - from),
            bytes: end - start,
            offset: self.offset + (start - self.start),
            ..*self
        })
    }
}

/// Which page faults of a segment's processes are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Faults {
    /// Those on holes and on write-protected pages. That is enough for memory that nobody can open.
    Holes,
    /// Also the first touch of each page by each process. Whoever can open a file can fill its holes with zeros, for
    /// instance through a private mapping. The processes must never see such a page.
    All,
}

impl Faults {
    /// Switches on the features that segments need in a new userfaultfd.
    pub fn negotiate(uffd: &Uffd) -> Result<(), UffdError> {
        let events = Features::EVENT_FORK | Features::EVENT_REMAP | Features::EVENT_UNMAP;
        let faults = Features::MISSING_SHMEM | Features::MINOR_SHMEM | Features::WP_HUGETLBFS_SHMEM;
        uffd.negotiate(events | faults).map(drop)
    }

    /// Registers a mapping, so that its process waits for pages that are elsewhere.
    pub fn register(self, uffd: &Uffd, window: &Window) -> Result<(), UffdError> {
        let watch = match self {
            Faults::Holes => Watch::MISSING | Watch::WRITE_PROTECT,
            Faults::All => Watch::MISSING | Watch::WRITE_PROTECT | Watch::MINOR,
        };
        uffd.register(window.start, window.bytes, watch)
    }
}

/// What became of a request to the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    /// The address space is changing. Ask again after its events were read.
    Changing,
    /// The address space has ended.
    Gone,
}

/// The address space of a process.
#[derive(Debug)]
pub(super) struct Space {
    /// Identifies the space on this node.
    pub(super) key: u64,
    pub(super) uffd: Uffd,
    pub(super) windows: Vec<Window>,
    /// The name under which init keeps a copy of the userfaultfd.
    pub(super) label: String,
    /// Whether the pages that this node may only read are write-protected in this space yet.
    pub(super) is_protected: bool,
    /// The pages that threads wait for, each with the address.
    waiting: BTreeSet<(u64, u64)>,
}

impl Space {
    pub(super) fn new(key: u64, uffd: Uffd, windows: Vec<Window>, label: String) -> Space {
        Space {
            key,
            uffd,
            windows,
            label,
            is_protected: false,
            waiting: BTreeSet::new(),
        }
    }

    /// A private mapping only reads the segment: the kernel copies a page before the process writes it.
    pub(super) fn is_private(&self) -> bool {
        self.windows.first().is_some_and(|window| window.is_private)
    }

    /// Reads waiting messages. Changes of the address space come before the faults, which may follow from them.
    pub(super) fn read(&self) -> Result<Vec<Event>, UffdError> {
        let mut events = Vec::new();
        while self.uffd.read(&mut events)? == MESSAGES_PER_READ {}
        events.sort_by_key(|event| matches!(event, Event::Fault { .. }));
        Ok(events)
    }

    /// Notes that a thread waits at this address. Returns the page of the segment, or `None` if the thread was made to try again.
    pub(super) fn faulted(&mut self, address: u64) -> Option<u64> {
        let address = address & !(PAGE - 1);
        let known = self.windows.iter().find_map(|window| window.offset_of(address));
        let page = known.or_else(|| self.grow_to(address))? / PAGE;
        self.waiting.insert((page, address));
        Some(page)
    }

    /// Extends the window before an address, because mremap(2) does not report that a mapping grows. Returns the offset.
    fn grow_to(&mut self, address: u64) -> Option<u64> {
        if self.uffd.write_protect(address, PAGE, !self.is_private()).is_err() {
            // The mapping is gone, or the message about its new place is still to come.
            let _ = self.uffd.wake(address, PAGE);
            return None;
        }
        let before = self.windows.iter_mut().filter(|window| window.start < address);
        let window = before.max_by_key(|window| window.start)?;
        window.bytes = address + PAGE - window.start;
        window.offset_of(address)
    }

    /// The program has unmapped a range of addresses.
    pub(super) fn unmapped(&mut self, start: u64, end: u64) {
        let rest = |window: &Window| [window.part(0, start, 0), window.part(end, u64::MAX, end)];
        self.windows = self.windows.iter().flat_map(rest).flatten().collect();
    }

    /// The program has moved a part of a mapping by mremap(2).
    pub(super) fn moved(&mut self, from: u64, to: u64, bytes: u64) {
        let moved: Vec<Window> = self.windows.iter().filter_map(|w| w.part(from, bytes, to)).collect();
        self.windows.extend(moved);
    }

    /// Makes writes to pages faults.
    pub(super) fn protect(&self, run: PageRun) -> Outcome {
        if self.is_private() {
            return Outcome::Done;
        }
        let mut places: Vec<_> = self.places(run).collect();
        while let Some((address, bytes)) = places.pop() {
            match self.uffd.write_protect(address, bytes, true) {
                Ok(()) => {}
                Err(error) => match error.errno().0 {
                    EAGAIN => return Outcome::Changing,
                    ESRCH => return Outcome::Gone,
                    // The kernel stops at other memory that the program has mapped there. Older ones take one mapping at a time.
                    _ if bytes > PAGE => places.extend((0..bytes / PAGE).map(|page| (address + page * PAGE, PAGE))),
                    _ => {}
                },
            }
        }
        Outcome::Done
    }

    /// Lets the process write pages. If that fails, its first write is a fault.
    pub(super) fn unprotect(&self, run: PageRun) {
        for (address, bytes) in self.places(run) {
            let _ = self.uffd.write_protect(address, bytes, false);
        }
    }

    /// Maps pages that have just come, which spares the process a fault for each. If that fails, it has those faults.
    pub(super) fn map(&self, run: PageRun, may_write: bool) {
        for (address, bytes) in self.places(run) {
            self.map_at(address, bytes, may_write);
        }
    }

    /// Returns whether the first page is newly mapped.
    fn map_at(&self, address: u64, bytes: u64, may_write: bool) -> bool {
        let mapped = match may_write || self.is_private() {
            true => self.uffd.map_existing(address, bytes),
            false => self.uffd.map_protected(address, bytes),
        };
        mapped.is_ok_and(|mapped| mapped.bytes > 0)
    }

    /// Lets the threads go on that wait for pages, which exist now. With `may_write`, the process may write them.
    pub(super) fn answer(&mut self, run: PageRun, may_write: bool) {
        while let Some(address) = self.take_waiting(run) {
            let is_awake = self.map_at(address, PAGE, may_write)
                || may_write && self.uffd.write_protect(address, PAGE, false).is_ok();
            // A thread whose page is still missing or protected faults again.
            if !is_awake && let Err(error) = self.uffd.wake(address, PAGE) {
                tracing::debug!(%error, "a thread that waits for a page of a segment is not woken");
            }
        }
    }

    /// The pages of a run that threads wait for.
    pub(super) fn awaited(&self, run: PageRun) -> impl Iterator<Item = u64> {
        self.waiting.range((run.start, 0)..(run.end, 0)).map(|(page, _)| *page)
    }

    fn take_waiting(&mut self, run: PageRun) -> Option<u64> {
        let &(page, address) = self.waiting.range((run.start, 0)..(run.end, 0)).next()?;
        self.waiting.remove(&(page, address)).then_some(address)
    }

    /// Makes every access to a page a SIGBUS. Returns `false` if the address space is changing; its threads fault again.
    pub(super) fn poison(&mut self, page: u64) -> bool {
        let bytes = PAGE;
        let is_done = self.places(PageRun::one(page)).all(|(address, _)| {
            // The kernel does not replace the mark of write protection, so that is removed first.
            let is_changing = self
                .uffd
                .write_protect(address, bytes, false)
                .is_err_and(|error| error.errno().0 == EAGAIN);
            !is_changing
                && self
                    .uffd
                    .poison(address, bytes)
                    .is_ok_and(|done| done.stopped != Some(Stop::Changing))
        });
        while let Some(address) = self.take_waiting(PageRun::one(page)) {
            let _ = self.uffd.wake(address, bytes);
        }
        is_done
    }

    /// Where the process has pages of a run: each address with its length in bytes.
    fn places(&self, run: PageRun) -> impl Iterator<Item = (u64, u64)> {
        self.windows.iter().filter_map(move |w| {
            let (start, end) = (w.offset.max(run.start * PAGE), (w.offset + w.bytes).min(run.end * PAGE));
            (start < end).then(|| (w.start + (start - w.offset), end - start))
        })
    }
}

const ESRCH: i32 = 3;
const EAGAIN: i32 = 11;
