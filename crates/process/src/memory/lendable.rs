//! Chooses and reads the pages that a stopped process can lend. See docs/design/lending.md.

use dunlin_sys::PAGE;
use dunlin_sys::pagemap::{self, Kinds, Query};
use dunlin_sys::procfs::maps::{self, KEY, Mapping, VmFlags};
use dunlin_sys::procfs::{self, ProcDir};
use dunlin_sys::ptrace::Registers;
use dunlin_sys::vmcopy;
use std::fs::File;
use std::io;

/// No chunk crosses a multiple of this. A huge page is freed only if all of it is dropped.
pub const CHUNK_BYTES: u64 = 2 << 20;
/// The most runs after which another chunk is taken. Each is a call of the process.
const MAX_RUNS: usize = 700;
/// What stays on each side of a thread's stack pointer and of its thread-local storage. The kernel uses these pages when a
/// thread ends, and then waits for none. Nor does a tracer.
const SPARED_BYTES: u64 = 64 << 10;
/// Locked, wiped or missing in a child, a growing stack, hugetlbfs, sealed, droppable.
const UNFIT: [&[u8; 2]; 7] = [b"lo", b"wf", b"dc", b"gd", b"ht", b"sl", b"dp"];

/// Pages with content in one mapping.
#[derive(Debug)]
pub struct Chunk {
    /// The start and the end of the mapping.
    pub mapping: (u64, u64),
    /// The first address.
    pub start: u64,
    /// The address after the last.
    pub end: u64,
    /// Each has its start and its end.
    pub runs: Vec<(u64, u64)>,
}

/// The private anonymous memory of a process whose threads are all stopped.
pub struct Lendable {
    mappings: Vec<(u64, u64)>,
    /// Ascending by their starts.
    spared: Vec<(u64, u64)>,
    pagemap: File,
    memory: File,
    /// Whether a userfaultfd serves some of it.
    pub is_watched: bool,
}

impl Lendable {
    /// The inner error tells why the process can lend nothing.
    pub fn of<'a>(
        host: i32,
        threads: impl Iterator<Item = &'a Registers>,
    ) -> io::Result<Result<Lendable, &'static str>> {
        let dir = ProcDir::process(host);
        let all = maps::parse_with_flags(&dir.bytes("smaps")?)?;
        // Any other call that writes to a pinned page has ended with the stop.
        let is_ring = |it: &Mapping| it.name.starts_with(b"/[aio]") || it.name.starts_with(b"anon_inode:[io_uring]");
        if all.iter().any(|it| is_ring(&it.0)) || procfs::sizes(&dir.text("status")?, "VmPin:").any(|it| it > 0) {
            return Ok(Err(
                "it uses AIO, io_uring or pinned memory, so a device may write to any of its pages",
            ));
        }
        let around = |address: u64| {
            let page = address & !(PAGE - 1);
            (page.saturating_sub(SPARED_BYTES), page.saturating_add(SPARED_BYTES))
        };
        let mut spared = Vec::from_iter(threads.flat_map(|it| [it.rsp, it.fs_base]).map(around));
        spared.sort_unstable();
        Ok(Ok(Lendable {
            is_watched: has_userfaultfd(&all),
            mappings: all
                .iter()
                .filter(|it| is_fit(it))
                .map(|it| (it.0.start, it.0.end))
                .collect(),
            spared,
            pagemap: vmcopy::open_pagemap(host)?,
            memory: vmcopy::open_mem(host)?,
        }))
    }

    /// The next chunks from an address on, with about so many bytes.
    pub fn chunks(&self, from: u64, bytes: u64) -> io::Result<Vec<Chunk>> {
        let query = Query {
            none_of: Kinds::ZERO,
            ..Query::HERE
        };
        let (mut all, mut taken, mut runs) = (Vec::<Chunk>::new(), 0, 0);
        for &mapping in self.mappings.iter().filter(|it| it.1 > from) {
            let windows = widening(from.max(mapping.0), mapping.1);
            for found in windows.flat_map(|(start, end)| pagemap::scan(&self.pagemap, start, end, query)) {
                let found = found?;
                for (mut at, end) in self.unspared(found.start, found.end) {
                    while at < end {
                        if all.last().is_none_or(|it| it.end <= at) {
                            if taken >= bytes || runs >= MAX_RUNS {
                                return Ok(all);
                            }
                            let aligned = at / CHUNK_BYTES * CHUNK_BYTES;
                            all.push(Chunk {
                                mapping,
                                start: aligned.max(mapping.0),
                                end: (aligned + CHUNK_BYTES).min(mapping.1),
                                runs: Vec::new(),
                            });
                        }
                        let chunk = all.last_mut().expect("it was added");
                        let to = end.min(chunk.end);
                        chunk.runs.push((at, to));
                        (taken, runs, at) = (taken + (to - at), runs + 1, to);
                    }
                }
            }
        }
        Ok(all)
    }

    /// Reads pages of a chunk. That makes no copy of a page that relatives share.
    pub fn read(&self, address: u64, into: &mut [u8]) -> io::Result<()> {
        vmcopy::read(&self.memory, address, into)
    }

    fn unspared(&self, mut start: u64, end: u64) -> Vec<(u64, u64)> {
        let mut parts = Vec::new();
        for &(from, to) in self.spared.iter().take_while(|it| it.0 < end) {
            parts.extend((start < from).then_some((start, from)));
            start = start.max(to);
        }
        parts.extend((start < end).then_some((start, end)));
        parts
    }
}

/// Whether a userfaultfd serves private memory of a process, which may be running.
pub fn is_watched(host: i32) -> bool {
    let text = ProcDir::process(host).bytes("smaps").unwrap_or_default();
    maps::parse_with_flags(&text).is_ok_and(|all| has_userfaultfd(&all))
}

fn has_userfaultfd(all: &[(Mapping, VmFlags)]) -> bool {
    all.iter()
        .any(|(it, flags)| !it.shared && !it.has_file() && flags.contains(b"um"))
}

/// Cuts a range into parts that double in length. One scan would walk all pages of a large mapping for each batch.
fn widening(start: u64, end: u64) -> impl Iterator<Item = (u64, u64)> {
    let first = (start, end.min(start + 4 * CHUNK_BYTES));
    std::iter::successors(Some(first), move |&(from, to)| {
        (to < end).then(|| (to, end.min(to + 2 * (to - from))))
    })
}

fn is_fit((mapping, flags): &(Mapping, VmFlags)) -> bool {
    let is_plain = mapping.name.is_empty() || mapping.name == b"[heap]" || mapping.name.starts_with(b"[anon:");
    is_plain
        && !mapping.shared
        && mapping.read
        && mapping.write
        && !mapping.execute
        && !flags.iter().any(|it| UNFIT.contains(&it) || it[0] == KEY)
}
