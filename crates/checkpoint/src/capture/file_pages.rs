//! Sends the pages that a program has written in private mappings of files. The pager cannot bring them, because the kernel
//! fills a missing one from the file.
//!
//! So they travel with the plan in every mode. Their writes are tracked from then on, and the freeze reads only those that
//! may have changed.

use super::Source;
use super::guards::{Guards, runs};
use dunlin_process::image::{Essence, Pages, ThreadImage};
use dunlin_process::memory::dirty::DirtyTracker;
use dunlin_process::memory::edits::{self, PageStore};
use dunlin_process::memory::frames;
use dunlin_process::memory::runs::{Run, addresses, both, joined, overlaps, without};
use dunlin_process::space::{Mapping, MappingKind};
use dunlin_sys::pagemap::{self, Kinds, Query, Range};
use dunlin_sys::procfs::maps;
use dunlin_sys::ptrace::Registers;
use dunlin_sys::ptrace::registers::from_words;
use dunlin_sys::uffd::Uffd;
use dunlin_sys::vmcopy::{self, Span};
use dunlin_sys::{PAGE, PAGE_BYTES};
use rustix::mm::ProtFlags;
use std::io;

/// How many pages are compared at once. They stay in the CPU's cache.
const PIECE: usize = 16;
/// The kernel walks so many bytes in the time of one more scan.
const BRIDGED_BYTES: u64 = 512 << 10;

/// The pages that have gone with the plan.
pub(super) struct PlannedPages {
    /// Those of file mappings.
    pub(super) store: PageStore,
    runs: Vec<Run>,
    pub(super) guards: Guards,
    /// For the tracker. That of anonymous memory exists only in some modes.
    uffd: Option<Uffd>,
    /// With the pages that it has protected before they were read.
    tracker: Option<(DirtyTracker, Vec<Run>)>,
    /// Those of the first thread at its first stop.
    registers: Registers,
}

impl PlannedPages {
    pub(super) fn new(uffd: Option<Uffd>, registers: Registers) -> PlannedPages {
        PlannedPages {
            store: PageStore::new(),
            runs: Vec::new(),
            guards: Guards::Unknown,
            uffd,
            tracker: None,
            registers,
        }
    }
}

/// The result of a search in the freeze.
pub(super) struct Found {
    /// The written pages of file mappings that differ from the plan, and the addresses of those that are gone.
    pub(super) changed: Vec<Pages>,
    pub(super) dropped: Vec<u64>,
    /// The guard pages, where an access is a SIGSEGV.
    pub(super) guards: Vec<Run>,
}

impl Source {
    /// Adds the pages to the plans of a move, which has parents first. The destination can take a page from a parent's plan,
    /// and as a difference. `done` are the processes whose plans have their pages already.
    pub fn plan_pages<'a>(mut done: Vec<&'a Source>, all: impl Iterator<Item = &'a mut Source>) {
        for source in all {
            let parent = done.iter().find(|it| it.pid == source.plan.image.lineage.ppid);
            source.read_file_pages(parent.map(|it| &it.pages.store));
            source.pages.guards = source.all_guards();
            source.plan.hot_pages = source.likely_hot_pages(&source.pages.registers);
            done.push(source);
        }
    }

    /// The program runs, so a page may be gone, or protected. The freeze finds all that the plan lacks.
    fn read_file_pages(&mut self, parents: Option<&PageStore>) {
        let content = runs(&self.scan(|m| m.kind.is_copied(), Query::CONTENT).unwrap_or_default());
        self.pages.tracker = self.track(&content);
        let (mut buffer, mut equal) = (vec![0; PIECE * PAGE_BYTES], Vec::new());
        for (start, pages) in content {
            for first in (0..pages).step_by(PIECE) {
                let (from, length) = (start + first * PAGE, PIECE.min((pages - first) as usize) * PAGE_BYTES);
                // process_vm_readv(2) would pin the pages, and so give the process a copy of each that it shares.
                if vmcopy::read(&self.memory, from, &mut buffer[..length]).is_err() {
                    break;
                }
                for (address, page) in (from..).step_by(PAGE_BYTES).zip(buffer[..length].chunks(PAGE_BYTES)) {
                    let known = parents.and_then(|it| it.get(&address)).filter(|it| it[..] == *page);
                    self.pages
                        .store
                        .insert(address, known.cloned().unwrap_or_else(|| page.into()));
                    match self.plan.file_pages.last_mut() {
                        _ if known.is_some() => equal.push(address),
                        Some(run) if address > start && run.address + run.bytes.len() as u64 == address => {
                            run.bytes.extend_from_slice(page);
                        }
                        _ => self.plan.file_pages.push(Pages {
                            address,
                            bytes: page.to_vec(),
                        }),
                    }
                }
            }
        }
        self.plan.parents_pages = joined(equal);
        self.pages.runs = joined(self.pages.store.keys().copied());
    }

    /// Protects the mappings that have these pages. Without that, the freeze compares them all.
    fn track(&mut self, content: &[Run]) -> Option<(DirtyTracker, Vec<Run>)> {
        let uffd = self.pages.uffd.take()?;
        // Memory of another kind may be there by now, and belongs to another userfaultfd.
        let now = maps::parse(&self.dir.bytes("maps").ok()?).ok()?;
        let is_there = |m: &Mapping| {
            let at = now.binary_search_by_key(&m.start, |it| it.start);
            at.is_ok_and(|at| now[at].end == m.end && now[at].has_file() && !now[at].shared)
        };
        let regions = self.mapped(|m| {
            matches!(m.kind, MappingKind::PrivateFile { .. }) && overlaps(content, m.start, m.end) && is_there(m)
        });
        let mut tracker = DirtyTracker::new(uffd, self.pagemap.try_clone().ok()?, self.host).ok()?;
        let found = tracker.collect_running(&regions).ok()?;
        (!tracker.may_miss_writes()).then(|| (tracker, found.iter().map(|it| (it.start, it.pages)).collect()))
    }

    /// Whether the freeze must read pages that the program itself may not read. Only its tracer can.
    pub(super) fn has_protected_pages(&self) -> bool {
        let is_protected = |mapping: &Mapping| {
            let is_read_in_freeze = mapping.kind.is_copied() || mapping.flags.contains(b"wf");
            is_read_in_freeze && mapping.protection & ProtFlags::READ.bits() == 0
        };
        !self
            .scan(is_protected, Query::CONTENT)
            .is_ok_and(|found| found.is_empty())
    }

    /// Searches the stopped process. The caller must be its tracer if it [has protected pages](Source::has_protected_pages).
    pub(super) fn search_pages(&self, threads: &[ThreadImage]) -> io::Result<Found> {
        let (guards, found): (Vec<Range>, _) = self.private_pages()?.into_iter().partition(is_guard);
        let content = runs(&found);
        let suspects = without(&content, &self.unchanged(&found, threads)?);
        Ok(Found {
            changed: self.changed(&Vec::from_iter(addresses(&suspects)))?,
            dropped: addresses(&without(&self.pages.runs, &content)).collect(),
            guards: self.with_other_guards(runs(&guards))?,
        })
    }

    /// The written pages and the guard pages of file mappings.
    fn private_pages(&self) -> io::Result<Vec<Range>> {
        let query = Query {
            none_of: Kinds::FILE | Kinds::ZERO,
            report: Kinds::PRESENT | Kinds::WATCHED | Kinds::WRITTEN | Kinds::GUARD,
            ..Query::CONTENT
        };
        let found = self.scan(|m| m.kind.is_copied(), query)?;
        // A protected page that is dropped leaves a marker, which looks like a page in swap. A read resolves both.
        let is_unclear = |it: &&Range| it.kinds == Kinds::WATCHED;
        let unclear = runs(found.iter().filter(is_unclear));
        if unclear.is_empty() {
            return Ok(found);
        }
        let is_past_end = |address: &u64| vmcopy::read(&self.memory, *address, &mut [0]).is_err();
        let cut_off = joined(addresses(&unclear).filter(is_past_end));
        let mut found = self.scan(|m| m.kind.is_copied(), query)?;
        found.retain(|it| !without(&runs([it]), &cut_off).is_empty());
        Ok(found)
    }

    /// The pages that are as in the plan: they were protected before they were read, and still are. A mapping that was moved
    /// or replaced is not watched.
    fn unchanged(&self, found: &[Range], threads: &[ThreadImage]) -> io::Result<Vec<Run>> {
        let Some((_, protected)) = &self.pages.tracker else {
            return Ok(Vec::new());
        };
        let unwritten = runs(found.iter().filter(|it| it.kinds == Kinds::PRESENT | Kinds::WATCHED));
        let clean = both(&both(&unwritten, protected), &self.pages.runs);
        // A call that is to be repeated, such as epoll_wait(2), has been wound back. rcx still has the address behind it.
        let is_in_call = |it: Registers| it.orig_rax as i64 >= 0 || it.rcx == it.rip.wrapping_add(2);
        if threads
            .iter()
            .all(|it| from_words(&it.registers).is_some_and(is_in_call))
        {
            return Ok(clean);
        }
        // A store to a dropped page takes two faults. The first leaves a protected copy of the file's page, and a thread may
        // have been stopped before the second. No other process has such a copy.
        let (writable, mut own) = (self.mapped(|m| m.protection & ProtFlags::WRITE.bits() != 0), Vec::new());
        for (start, pages) in both(&clean, &writable) {
            let frames = frames::shared(&self.pagemap, start..start + pages * PAGE)?;
            let each = (start..).step_by(PAGE_BYTES).zip(frames);
            own.extend(each.filter_map(|(address, frame)| frame.is_none().then_some(address)));
        }
        Ok(without(&clean, &joined(own)))
    }

    /// Those of the pages at these addresses that differ from the plan.
    fn changed(&self, written: &[u64]) -> io::Result<Vec<Pages>> {
        let (mut changed, mut buffer) = (Vec::new(), vec![0; written.len().min(PIECE) * PAGE_BYTES]);
        for piece in written.chunks(PIECE) {
            let runs = piece.chunk_by(|one, next| one + PAGE == *next);
            let spans: Vec<Span> = runs
                .map(|run| Span {
                    address: run[0],
                    len: run.len() * PAGE_BYTES,
                })
                .collect();
            let gathered = vmcopy::gather(self.host, &spans, &mut buffer).unwrap_or(0) / PAGE_BYTES;
            for (index, (&address, page)) in piece.iter().zip(buffer.chunks_mut(PAGE_BYTES)).enumerate() {
                // Only the file can read a mapping without PROT_READ, and only for the tracer.
                if index >= gathered {
                    vmcopy::read(&self.memory, address, page)?;
                }
                if self
                    .pages
                    .store
                    .get(&address)
                    .is_none_or(|planned| planned[..] != *page)
                {
                    changed.push(Pages {
                        address,
                        bytes: page.to_vec(),
                    });
                }
            }
        }
        Ok(changed)
    }

    /// Replaces the pages of an essence by their differences from the plan.
    pub(super) fn shorten(&self, essence: &mut Essence) {
        let planned = |address| self.pages.store.get(&address).map(|it| &it[..]);
        essence.file_edits = edits::shorten(&mut essence.file_pages, planned);
        essence.hot_edits = edits::shorten(&mut essence.hot_pages, |address| self.plan.hot_page(address));
    }

    fn mapped(&self, is_wanted: impl Fn(&Mapping) -> bool) -> Vec<Run> {
        let wanted = self.plan.image.space.mappings.iter().filter(|m| is_wanted(m));
        wanted.map(|m| (m.start, (m.end - m.start) / PAGE)).collect()
    }

    /// Scans some mappings, with one call for those that are close together. Each range lies in one mapping.
    pub(super) fn scan(&self, is_searched: impl Fn(&Mapping) -> bool, query: Query) -> io::Result<Vec<Range>> {
        let mappings = self.plan.image.space.mappings.iter();
        let searched: Vec<&Mapping> = mappings.filter(|m| is_searched(m)).collect();
        let mut found = Vec::new();
        for near in searched.chunk_by(|one, next| next.start - one.end <= BRIDGED_BYTES) {
            for range in pagemap::scan(&self.pagemap, near[0].start, near[near.len() - 1].end, query) {
                let range = range?;
                let later = near[near.partition_point(|m| m.end <= range.start)..].iter();
                found.extend(later.take_while(|m| m.start < range.end).map(|m| Range {
                    start: range.start.max(m.start),
                    end: range.end.min(m.end),
                    ..range
                }));
            }
        }
        Ok(found)
    }
}

fn is_guard(range: &Range) -> bool {
    range.kinds.contains(Kinds::GUARD)
}
