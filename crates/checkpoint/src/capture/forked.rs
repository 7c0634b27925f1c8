//! Reads the [forked memory](dunlin_process::memory::forked) of running processes, whose writes are being tracked.
//!
//! A process inherits a page if it has the frame from which the page was read, or equal content. The page then counts like
//! any that was sent ahead.

use crate::capture::Source;
use dunlin_process::image::{ForkedPart, Pages, Plan};
use dunlin_process::memory::forked::{ForkedArea, saved_bytes};
use dunlin_process::memory::frames;
use dunlin_proto::ids::Pid;
use dunlin_sys::pagemap::{self, Kinds, Query};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::{PAGE, PAGE_BYTES, vmcopy};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::time::Instant;

/// The pages of so many bytes are compared at once. Each has a bit in a `u64`.
const WINDOW: u64 = 64 * PAGE;
/// If so many processes of a group save enough, the page tables of the others are not walked for that question.
const SAMPLE: usize = 12;

/// The groups of processes that were forked from the first one of each, and share much memory. `sources` has parents first.
pub fn groups<'a>(sources: impl Iterator<Item = &'a Source>) -> Vec<Vec<Pid>> {
    let (mut groups, mut group_of) = (Vec::<Vec<&Source>>::new(), BTreeMap::<Pid, usize>::new());
    for source in sources.filter(|source| source.is_sent_ahead()) {
        // Each execve(2) makes a new auxiliary vector, with random addresses.
        let is_fork = |at: &usize| groups[*at][0].plan.image.space.auxv == source.plan.image.space.auxv;
        let at = group_of.get(&source.plan.image.lineage.ppid).copied().filter(is_fork);
        group_of.insert(source.pid, at.unwrap_or(groups.len()));
        match at {
            Some(at) => groups[at].push(source),
            None => groups.push(vec![source]),
        }
    }
    let saves =
        |some: &[&Source]| saved_bytes(&Vec::from_iter(some.iter().map(|it| ProcDir::process(it.host)))).is_some();
    groups.retain(|group| group.len() > SAMPLE && saves(&group[..SAMPLE]) || saves(group));
    groups
        .iter()
        .map(|group| group.iter().map(|it| it.pid).collect())
        .collect()
}

/// The plans that the destination needs to map the files of a group's `first` process, which comes last and has its pages.
/// `all` are the processes of the move. The first of them brings the file root, and the first member of a sandbox brings that.
pub fn early_plans(all: &[Source], first: Pid) -> Vec<Plan> {
    let Some(at) = all.iter().position(|it| it.pid == first) else {
        return Vec::new();
    };
    // The /proc of a sandbox needs the task of its PID 1.
    if all[at + 1..]
        .iter()
        .any(|it| it.plan.image.lineage.inner.is_init(it.pid))
    {
        return Vec::new();
    }
    let sandbox = all[..at].iter().position(|it| it.plan.mounts.is_some());
    if sandbox.is_some() && all[at].plan.mounts.is_none() {
        return Vec::new();
    }
    let before = (0..at).filter(|index| *index == 0 || Some(*index) == sandbox);
    let own = Plan {
        file_pages: all[at].plan.file_pages.clone(),
        ..all[at].plan.outline()
    };
    before.map(|index| all[index].plan.outline()).chain([own]).collect()
}

/// Sends the pages that processes of a group have in common, and notes which ones each [inherits](Source::inherited).
/// Pages that are not reached by the deadline travel for each process.
pub fn send(
    group: &mut [&mut Source],
    early_plans: Vec<Plan>,
    deadline: Instant,
    mut send: impl FnMut(&ForkedPart) -> io::Result<()>,
) -> io::Result<()> {
    let (mut common, mut own) = (vec![0; WINDOW as usize], vec![0; WINDOW as usize]);
    for area in areas(group).into_iter().take_while(|_| Instant::now() < deadline) {
        let mut unannounced = Some(ForkedPart::Area(area));
        for start in windows(group, area)
            .into_iter()
            .take_while(|_| Instant::now() < deadline)
        {
            let shared = compare(group, start..area.end.min(start + WINDOW), &mut common, &mut own);
            for part in parts(shared) {
                unannounced.take().iter().try_for_each(&mut send)?;
                let (address, bytes) = (start + part.start as u64, common[part].to_vec());
                send(&ForkedPart::Pages(Pages { address, bytes }))?;
            }
        }
    }
    for plan in early_plans {
        send(&ForkedPart::Plan(Box::new(plan)))?;
    }
    send(&ForkedPart::End)
}

/// The mappings of all processes, joined where they overlap.
fn areas(group: &[&mut Source]) -> Vec<ForkedArea> {
    let mappings = group.iter().flat_map(|source| &source.plan.image.space.mappings);
    let mut areas: Vec<ForkedArea> = Vec::new();
    for next in mappings.filter_map(ForkedArea::of).collect::<BTreeSet<_>>() {
        match areas.last_mut() {
            Some(last) if next.start < last.end => last.end = last.end.max(next.end),
            _ => areas.push(next),
        }
    }
    areas
}

/// The starts of the windows in which some process has pages.
fn windows(group: &[&mut Source], area: ForkedArea) -> BTreeSet<u64> {
    let found = group
        .iter()
        .flat_map(|source| pagemap::scan(&source.pagemap, area.start, area.end, Query::CONTENT));
    let mut starts = BTreeSet::new();
    for range in found.flatten() {
        starts.extend((range.start - (range.start - area.start) % WINDOW..range.end).step_by(WINDOW as usize));
    }
    starts
}

/// Puts the most frequent version of each page of a window into `common`. Returns the pages that several processes inherit.
fn compare(group: &mut [&mut Source], window: Range<u64>, common: &mut [u8], own: &mut [u8]) -> u64 {
    let pages = ((window.end - window.start) / PAGE) as usize;
    let bits = |is_set: &dyn Fn(usize) -> bool| (0..pages).fold(0, |all, at| all | u64::from(is_set(at)) << at);
    // The program may have unmapped the pages, or ended.
    let frames_of = |it: &Source| frames::shared(&it.pagemap, window.clone()).unwrap_or_else(|_| vec![None; pages]);
    let frames = Vec::from_iter(group.iter().map(|it| frames_of(it)));
    let chosen = Vec::from_iter((0..pages).map(|at| most_frequent(frames.iter().filter_map(|it| it[at]).collect())));
    let (mut once, mut twice, mut equal) = (0u64, 0u64, vec![0u64; group.len()]);
    for ((source, frames), equal) in group.iter().zip(&frames).zip(&mut equal) {
        let held: u64 = bits(&|at| frames[at].is_some() && frames[at] == chosen[at]);
        *equal = held & once & bits(&|at| frames[at] != Some(0));
        if held != *equal {
            let mut read = 0;
            for part in parts(held & !*equal) {
                if vmcopy::read(&source.memory, window.start + part.start as u64, &mut own[part.clone()]).is_ok() {
                    read |= mask(part);
                }
            }
            // A process must not choose the memory of a relative. A page that is still protected has had one content since
            // before any frame was read, and here it has had that frame before and after the others were seen with it.
            let now = frames_of(source);
            read &= bits(&|at| now[at] == frames[at]) & unwritten(source, &window);
            for at in parts(read).flat_map(|part| part.step_by(PAGE_BYTES)) {
                let (bit, page) = (1 << (at / PAGE_BYTES), at..at + PAGE_BYTES);
                if once & bit == 0 {
                    common[page.clone()].copy_from_slice(&own[page]);
                } else if common[page.clone()] != own[page] {
                    continue;
                }
                *equal |= bit;
            }
        }
        twice |= once & *equal;
        once |= *equal;
    }
    for (source, equal) in group.iter_mut().zip(equal) {
        for part in parts(equal & twice) {
            let (address, more) = (window.start + part.start as u64, part.len() as u64 / PAGE);
            match source.inherited.last_mut() {
                Some((start, pages)) if *start + *pages * PAGE == address => *pages += more,
                _ => source.inherited.push((address, more)),
            }
        }
    }
    twice
}

fn most_frequent(mut frames: Vec<u64>) -> Option<u64> {
    frames.sort_unstable();
    Some(frames.chunk_by(|one, next| one == next).max_by_key(|it| it.len())?[0])
}

/// The pages of a window that have content, and were not written since the tracking began.
fn unwritten(source: &Source, window: &Range<u64>) -> u64 {
    let query = Query {
        all_of: Kinds::WATCHED,
        none_of: Query::CONTENT.none_of | Kinds::WRITTEN,
        ..Query::CONTENT
    };
    let found = pagemap::scan(&source.pagemap, window.start, window.end, query).flatten();
    found.fold(0, |all, it| {
        all | mask((it.start - window.start) as usize..(it.end - window.start) as usize)
    })
}

/// The bits of the pages that have these bytes of a window.
fn mask(part: Range<usize>) -> u64 {
    part.step_by(PAGE_BYTES).fold(0, |all, at| all | 1 << (at / PAGE_BYTES))
}

/// The bytes of a window whose pages have their bit set.
fn parts(mut bits: u64) -> impl Iterator<Item = Range<usize>> {
    std::iter::from_fn(move || {
        let first = bits.trailing_zeros();
        let end = first + bits.checked_shr(first)?.trailing_ones();
        bits &= u64::MAX.checked_shl(end).unwrap_or(0);
        Some(first as usize * PAGE_BYTES..end as usize * PAGE_BYTES)
    })
}
