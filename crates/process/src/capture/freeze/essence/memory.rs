//! The state of the address space, the files and the pages that are sent with the essence.

use super::TIMESPEC_BYTES;
use crate::capture::descriptors::add_mapped;
use crate::capture::freeze::Frozen;
use crate::capture::{PAGE, descriptors, reading};
use crate::descriptors::Files;
use crate::descriptors::glimpse::glimpse;
use crate::descriptors::met::Met;
use crate::descriptors::nameless::NamelessFile;
use crate::error::CaptureError;
use crate::image::space::{MappingKind, Space};
use crate::image::{Pages, ThreadImage};
use crate::memory::space;
use crate::surroundings::Surroundings;
use crate::tracee::sleep;
use dunlin_proto::control::Obstacle;
use dunlin_sys::pagemap::{self, Query};
use dunlin_sys::procfs::maps;
use dunlin_sys::ptrace::registers::from_words;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::FileExt;

impl Frozen {
    pub(super) fn space_now(
        &mut self,
        brk: u64,
        around: &Surroundings<'_>,
        obstacles: &mut Vec<Obstacle>,
    ) -> Result<Option<Space>, CaptureError> {
        let source = &mut self.source;
        let now = maps::parse(&source.dir.bytes("maps")?).map_err(io::Error::from)?;
        // Compare with the mappings of which the plan was made, because the program ran between that and the freeze.
        let same = now.iter().eq(source.listing.iter().map(|(mapping, _)| mapping));
        if same && !source.looked_again && brk == source.plan.image.space.layout[5] {
            return Ok(None);
        }
        // Only smaps shows the flags of a new mapping, and reading it walks all page tables. For a large process, a new
        // mapping gets the flags of the old one at its place.
        let listing = if !same && source.plan.resident_bytes <= MAX_LISTED_BYTES {
            space::listing(&source.dir)?
        } else {
            space::relisting(now, &source.listing)
        };
        let layout = source.dir.stat()?.layout;
        let space = space::read(
            source.pid,
            &source.dir,
            around,
            source.foothold.range(),
            layout,
            brk,
            &listing,
            obstacles,
        )?;
        source.listing = listing;
        Ok(Some(space))
    }

    /// Returns the descriptor table and the files that travel, if they are not as in the plan. `space` is the address space,
    /// if that has changed.
    pub(super) fn files_now(
        &mut self,
        space: Option<&Space>,
        around: &Surroundings<'_>,
        met: &mut Met,
        obstacles: &mut Vec<Obstacle>,
    ) -> Result<Option<Files>, CaptureError> {
        let source = &mut self.source;
        let glimpses = glimpse(&source.dir)?;
        obstacles.extend(reading::look(source.pid, source.host, &glimpses));
        let owner = descriptors::Owner {
            pid: source.pid,
            host: source.host,
            around,
        };
        // The destination has the content of the plan. Without it, files are equal if nothing has changed.
        let outlines = source
            .plan
            .image
            .files
            .nameless
            .iter()
            .map(NamelessFile::outline)
            .collect();
        let nameless = std::mem::replace(&mut source.plan.image.files.nameless, outlines);
        let planned = &source.plan.image.files;
        // Something that was closed while the plan was made is missing in it, even if the same file is open again now.
        let same = glimpses == source.glimpses
            && glimpses.len() == planned.table.len()
            && planned
                .descriptions
                .iter()
                .all(|description| description.owner.is_none())
            && met.share_as(source.host, &glimpses, planned)?;
        let mappings = &space.unwrap_or(&source.plan.image.space).mappings;
        let maps_files = mappings
            .iter()
            .any(|m| matches!(m.kind, MappingKind::CarriedFile { .. }));
        if same && !descriptors::is_volatile(planned) && !maps_files {
            descriptors::shared_since(&owner, &glimpses, planned, obstacles)?;
            return Ok(None);
        }
        let mut files = if same {
            planned.clone()
        } else {
            let before = Some((source.glimpses.as_slice(), planned));
            descriptors::read(&owner, &glimpses, before, met, obstacles)?
        };
        descriptors::refresh(&owner, &glimpses, &nameless, &mut files, met, obstacles)?;
        add_mapped(&owner, mappings, &nameless, &mut files.nameless, met, obstacles)?;
        descriptors::shared_since(&owner, &glimpses, &files, obstacles)?;
        source.glimpses = glimpses;
        if files == source.plan.image.files {
            return Ok(None);
        }
        source.plan.image.files = files.clone();
        Ok(Some(files))
    }

    pub(super) fn file_pages_now(&mut self) -> Result<(Vec<Pages>, Vec<u64>), CaptureError> {
        let now = self.source.read_file_pages()?;
        let mut before = std::mem::take(&mut self.source.file_pages);
        let mut changed = Vec::new();
        let mut kept = BTreeMap::new();
        for run in &now {
            for (i, bytes) in run.bytes.chunks(PAGE as usize).enumerate() {
                let address = run.address + i as u64 * PAGE;
                if before.remove(&address).is_none_or(|old| old != bytes) {
                    changed.push(Pages {
                        address,
                        bytes: bytes.to_vec(),
                    });
                }
                kept.insert(address, bytes.to_vec());
            }
        }
        self.source.file_pages = kept;
        Ok((changed, before.into_keys().collect()))
    }

    /// The guard pages, where an access is a SIGSEGV. To find them, the kernel walks the page table. So in a large
    /// process, only mappings up to [`MAX_GUARDED_BYTES`] are searched, as thread stacks are.
    pub(super) fn guards_now(&self) -> io::Result<Vec<(u64, u64)>> {
        let is_small = self.source.plan.resident_bytes <= MAX_LISTED_BYTES;
        let mappings = self.source.plan.image.space.mappings.iter();
        let looked_at = mappings.filter(|m| m.kind.has_guards() && (is_small || m.end - m.start <= MAX_GUARDED_BYTES));
        let mut parts: Vec<(u64, u64)> = Vec::new();
        for mapping in looked_at {
            match parts.last_mut() {
                Some(last) if last.1 == mapping.start => last.1 = mapping.end,
                _ => parts.push((mapping.start, mapping.end)),
            }
        }
        let mut guards = Vec::new();
        for (start, end) in parts {
            for range in pagemap::scan(&self.source.pagemap, start, end, Query::GUARDS) {
                let range = range.map_err(io::Error::from)?;
                guards.push((range.start, (range.end - range.start) / PAGE));
            }
        }
        Ok(guards)
    }

    /// Reads the pages that will certainly be touched at once: those around the stack pointers, thread-local storage,
    /// rseq areas, robust lists, and the words that the kernel clears when a thread ends.
    pub(super) fn hot_pages(&self, threads: &[ThreadImage]) -> Vec<Pages> {
        let mut wanted = BTreeSet::new();
        for thread in threads {
            let Some(registers) = from_words(&thread.registers) else {
                continue;
            };
            let mut add = |address: u64| {
                wanted.insert(address & !(PAGE - 1));
            };
            let few = threads.len() <= 16;
            // If many threads wait in calls, few of them wake up at once.
            if few || (registers.orig_rax as i64) < 0 {
                add(registers.rsp);
                add(registers.rsp.wrapping_sub(128));
            }
            if few {
                add(registers.rsp + PAGE);
                for word in [
                    registers.rdi,
                    registers.rsi,
                    registers.rdx,
                    registers.rbx,
                    registers.rbp,
                    registers.r12,
                ] {
                    add(word);
                }
            }
            add(registers.fs_base);
            add(thread.clear_tid);
            add(thread.robust_list[0]);
            if let Some([pointer, length, _]) = thread.rseq {
                add(pointer);
                add(pointer + length.saturating_sub(1));
            }
            // The destination repeats the call during the freeze. Whatever the call reads must be there by then.
            if let Some(sleep) = &thread.sleep {
                for address in sleep::reads(sleep) {
                    add(address);
                    add(address.saturating_add(TIMESPEC_BYTES - 1));
                }
            }
        }
        // Arguments and environment are read through /proc, where a missing page is no fault but reads as nothing.
        let [.., arg_start, _, _, env_end] = self.source.plan.image.space.layout;
        let words = (arg_start & !(PAGE - 1)..env_end).step_by(PAGE as usize);
        wanted.extend(words.take(MAX_ARGUMENT_PAGES));
        let anonymous = |address: u64| {
            let mappings = &self.source.plan.image.space.mappings;
            let at = mappings.partition_point(|m| m.end <= address);
            mappings
                .get(at)
                .is_some_and(|m| m.start <= address && m.kind == MappingKind::Anonymous)
        };
        let mut pages = Vec::new();
        for address in wanted.into_iter().filter(|a| anonymous(*a)) {
            let mut bytes = vec![0u8; PAGE as usize];
            // A page without content is left to the pager.
            let present =
                pagemap::scan(&self.source.pagemap, address, address + PAGE, Query::CONTENT).any(|range| range.is_ok());
            if present && self.source.memory.read_exact_at(&mut bytes, address).is_ok() {
                pages.push(Pages { address, bytes });
            }
        }
        pages
    }
}

/// Up to this size of resident memory, changed mappings are listed again with their flags during the freeze. That takes
/// a few milliseconds at most.
const MAX_LISTED_BYTES: u64 = 256 << 20;

/// The largest mapping of a large process that is searched for guard pages, see `guards_now`.
const MAX_GUARDED_BYTES: u64 = 64 << 20;

/// The most pages of arguments and environment that travel in the essence. The pager fetches the others.
const MAX_ARGUMENT_PAGES: usize = 32;
