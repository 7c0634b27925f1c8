//! Plans the mappings and the patches that lead the stat calls of a blank to its shim, makes them, and takes them back.

use super::calls::{Code, Program, Search, code};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::space::Space;
use dunlin_process::tracee::Tracee;
use dunlin_process::tracee::code::{free_places, mmap_arguments};
use dunlin_sys::foothold::Foothold;
use dunlin_sys::pagemap::{self, Query};
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::script::Script;
use dunlin_sys::stat_shim::sites::CallSites;
use dunlin_sys::stat_shim::stubs::{self, Detour, Stubs};
use dunlin_sys::stat_shim::{self, table};
use dunlin_sys::{PAGE, PAGE_BYTES, nr, vmcopy};
use rustix::mm::ProtFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;

pub(super) const DOING: &str = "keeping the numbers of its files";
/// How far apart the calls of one area may be. The area may be twice as far from the first, and no nearer to the heap's end.
const SPAN: u64 = 512 << 20;
const MAX_AREAS: usize = 32;

/// The calls in the code of one process, or why they are unknown.
#[derive(Default)]
pub(super) struct Calls(BTreeMap<[u64; 4], Result<CallSites, String>>);

fn key(code: &Code<'_>) -> [u64; 4] {
    [code.start, code.end, code.offset, code.inode]
}

impl Calls {
    /// Those that the source has found.
    pub fn sent(space: &Space, sent: &[(u64, CallSites)]) -> Calls {
        let each = |(code, _): (Code<'_>, _)| {
            let (_, sites) = sent.iter().find(|it| it.0 == code.start)?;
            let is_sound = sites.detours.iter().all(|it| it.is_within(code.end - code.start));
            is_sound.then(|| (key(&code), Ok(sites.clone())))
        };
        Calls(code(space).filter_map(each).collect())
    }

    pub fn complete(&mut self, dir: &ProcDir, program: &Program<'_>) {
        let mut search = Search::new(dir, program.rights.clone());
        for code in &program.code {
            self.0
                .entry(key(code))
                .or_insert_with(|| search.find(code).map_err(|error| error.to_string()));
        }
    }
}

/// A new mapping. The first one of a process has the shim and its table before the stubs.
struct Area {
    start: u64,
    stubs_at: u64,
    end: u64,
    stubs: Stubs,
}

/// What a blank lacks.
#[derive(Default)]
pub(super) struct Installation {
    areas: Vec<Area>,
    /// If it was made ahead of the freeze: the patched pages, with their content unless that was the file's.
    replaced: Option<BTreeMap<u64, Option<Vec<u8>>>>,
    /// The address of the table afterwards.
    pub table: Option<u64>,
    /// Why some call will show the kernel's numbers.
    pub flaw: Option<String>,
}

impl Installation {
    /// `table` is that of the shim which the process has.
    pub fn plan(
        (host, memory): (i32, &File),
        program: &Program<'_>,
        calls: &mut Calls,
        table: Option<u64>,
    ) -> io::Result<Installation> {
        let (dir, mut wanted) = (ProcDir::process(host), Vec::new());
        let mut planned = Installation {
            table,
            ..Installation::default()
        };
        calls.complete(&dir, program);
        for code in &program.code {
            let path = code.path.display();
            let sites = match &calls.0[&key(code)] {
                Ok(sites) => sites,
                Err(error) => {
                    planned.flaw = Some(format!("{path} cannot be searched for stat(2) calls: {error}"));
                    continue;
                }
            };
            let mut is_whole = sites.missed.is_empty();
            for detour in &sites.detours {
                let (offset, original) = detour.replaced();
                let (address, mut present) = (code.start + offset, vec![0; original.len()]);
                let is_read = vmcopy::read(memory, address, &mut present).is_ok();
                match is_read && present == original {
                    true => wanted.push((code.start, detour)),
                    false => is_whole &= table.is_some() && stubs::is_patch(&present),
                }
            }
            if !is_whole {
                planned.flaw = Some(format!("a stat(2) call in {path} cannot be patched"));
            }
        }
        if !wanted.is_empty() {
            planned.place(&wanted, maps::parse(&dir.bytes("maps")?)?, program.heap_end);
        }
        Ok(planned)
    }

    fn place(&mut self, mut wanted: &[(u64, &Detour)], mut mappings: Vec<maps::Mapping>, brk: u64) {
        let address = |(base, detour): &(u64, &Detour)| base + detour.replaced().0;
        while let Some(near) = wanted.first().map(address) {
            let (some, rest) =
                wanted.split_at(wanted.iter().take_while(|it| address(it).abs_diff(near) < SPAN).count());
            wanted = rest;
            let head = if self.table.is_some() { 0 } else { PAGE + table::BYTES };
            let bytes = head + (Stubs::new(some, near, 0).code.len() as u64).next_multiple_of(PAGE);
            let is_good = |it: &u64| it.abs_diff(near) < 2 * SPAN && it.wrapping_sub(brk) >= SPAN;
            let free = free_places(&mappings, near, bytes).into_iter().find(is_good);
            let Some(start) = free.filter(|_| self.areas.len() < MAX_AREAS) else {
                self.flaw = Some("no code can be mapped near one of its stat(2) calls".into());
                continue;
            };
            let (shim, stubs_at, end) = (
                *self.table.get_or_insert(start + PAGE) - PAGE,
                start + head,
                start + bytes,
            );
            let stubs = Stubs::new(some, stubs_at, shim);
            self.areas.push(Area {
                start,
                stubs_at,
                end,
                stubs,
            });
            let taken = maps::Mapping {
                start,
                end,
                name: Vec::new(),
                ..mappings[0].clone()
            };
            mappings.insert(mappings.partition_point(|it| it.start < start), taken);
        }
    }

    /// Makes all but the table's content. No call is patched if the process may not map that much.
    pub fn make(&mut self, tracee: &Tracee, memory: &File) -> Result<(), RestoreError> {
        if self.replaced.is_some() {
            return Ok(());
        }
        let new_shim = self.new_shim();
        if let Err(error) = self.map(tracee) {
            self.flaw = Some(format!("its shim cannot be mapped: {error}"));
            self.table.take_if(|_| new_shim.is_some());
            self.areas.clear();
            return Ok(());
        }
        self.write(memory).during(tracee.pid, DOING)
    }

    /// Like [`Installation::make`], but it can be [taken back](Installation::take_back). If the process may not map that
    /// much, the freeze tries again.
    pub fn make_ahead(&mut self, tracee: &Tracee, memory: &File) -> Result<(), RestoreError> {
        if self.map(tracee).is_err() {
            return self.unmap(tracee);
        }
        let pagemap = vmcopy::open_pagemap(tracee.host).during(tracee.pid, DOING)?;
        let content = |page: u64| -> io::Result<(u64, Option<Vec<u8>>)> {
            let mut bytes = vec![0; PAGE_BYTES];
            vmcopy::read(memory, page, &mut bytes)?;
            let private = pagemap::scan(&pagemap, page, page + PAGE, Query::CONTENT)
                .next()
                .transpose()?;
            Ok((page, private.map(|_| bytes)))
        };
        let replaced: io::Result<_> = self.patched_pages().into_iter().map(content).collect();
        self.replaced = Some(replaced.during(tracee.pid, DOING)?);
        // The freeze then finds the first page of the table.
        if let Some(shim) = self.new_shim() {
            vmcopy::write(memory, shim + PAGE, &[0]).during(tracee.pid, DOING)?;
        }
        self.write(memory).during(tracee.pid, DOING)
    }

    /// Leaves the blank as it was before [`Installation::make_ahead`].
    pub fn take_back(self, tracee: &Tracee, memory: &File) -> Result<(), RestoreError> {
        const MADV_DONTNEED_LOCKED: u64 = 24;
        let Some(replaced) = &self.replaced else { return Ok(()) };
        let mut script = Script::new(&tracee.foothold.arena);
        for (&page, content) in replaced {
            match content {
                Some(bytes) => vmcopy::write(memory, page, bytes).during(tracee.pid, DOING)?,
                None => drop(script.call("madvise", nr::MADVISE, &[page, PAGE, MADV_DONTNEED_LOCKED])),
            }
        }
        tracee.run(tracee.host, script, DOING)?;
        self.unmap(tracee)
    }

    /// Whether its areas are still free in this space, and out of the heap's way.
    pub fn has_room_in(&self, space: &Space) -> bool {
        let [.., brk, _, _, _, _, _] = space.layout;
        let is_free = |area: &Area| {
            space
                .mappings
                .iter()
                .all(|it| it.end <= area.start || area.end <= it.start)
        };
        self.areas
            .iter()
            .all(|area| is_free(area) && area.start.wrapping_sub(brk) >= SPAN)
    }

    /// The pages of the program that its patches lie in.
    pub fn patched_pages(&self) -> BTreeSet<u64> {
        let patches = self.areas.iter().flat_map(|area| &area.stubs.patches);
        let ends = patches.flat_map(|(address, bytes)| [*address, address + bytes.len() as u64 - 1]);
        ends.map(|address| address - address % PAGE).collect()
    }

    fn new_shim(&self) -> Option<u64> {
        self.areas
            .first()
            .filter(|it| it.start != it.stubs_at)
            .map(|it| it.start)
    }

    fn unmap(&self, tracee: &Tracee) -> Result<(), RestoreError> {
        let mut script = Script::new(&tracee.foothold.arena);
        for area in &self.areas {
            script.call("munmap", nr::MUNMAP, &[area.start, area.end - area.start]);
        }
        tracee.run(tracee.host, script, DOING)
    }

    /// The [mappings](Installation::mappings) must exist.
    pub fn write(&self, memory: &File) -> io::Result<()> {
        let write = |address, bytes: &[u8]| vmcopy::write(memory, address, bytes);
        if let Some(shim) = self.new_shim() {
            write(shim, stat_shim::code())?;
        }
        for Area { stubs_at, stubs, .. } in &self.areas {
            write(*stubs_at, &stubs.code)?;
            stubs
                .patches
                .iter()
                .try_for_each(|(address, bytes)| write(*address, bytes))?;
        }
        Ok(())
    }

    fn map(&self, tracee: &Tracee) -> Result<(), RestoreError> {
        tracee.run(tracee.host, self.mappings(&tracee.foothold), DOING)
    }

    /// The calls that map its areas.
    pub fn mappings<'a>(&self, foothold: &'a Foothold) -> Script<'a> {
        let mut script = Script::new(&foothold.arena);
        for area in &self.areas {
            script.call("mmap", nr::MMAP, &mmap_arguments(area.start, area.end - area.start));
        }
        if let Some(shim) = self.new_shim() {
            script.call(
                "mprotect",
                nr::MPROTECT,
                &[shim + PAGE, table::BYTES, ProtFlags::READ.bits().into()],
            );
        }
        script
    }

    /// See [`Stubs::twin`].
    pub fn twin(&self, address: u64, call: i64) -> Option<u64> {
        self.areas.iter().find_map(|it| it.stubs.twin(address, call))
    }
}
