//! Reads the [forked memory](dunlin_process::memory::forked) of running processes, whose writes are being tracked.
//!
//! The kernel tells which pages are shared, but not with whom, and that can change at any time. So a process inherits a page
//! only if its own content was compared with what is sent. The page then counts like any that was sent ahead.

use crate::capture::Source;
use dunlin_process::image::{ForkedPart, Pages};
use dunlin_process::memory::forked::{ForkedArea, saved_bytes};
use dunlin_proto::ids::Pid;
use dunlin_sys::pagemap::{self, Query};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::{PAGE, PAGE_BYTES, vmcopy};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::time::Instant;

/// The pages of so many bytes are compared at once. Each has a bit in a `u64`.
const WINDOW: u64 = 64 * PAGE;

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
    groups.retain(|group| saved_bytes(&Vec::from_iter(group.iter().map(|it| ProcDir::process(it.host)))).is_some());
    groups
        .iter()
        .map(|group| group.iter().map(|it| it.pid).collect())
        .collect()
}

/// Sends the pages that processes of a group have in common, and notes which ones each [inherits](Source::inherited).
/// Pages that are not reached by the deadline travel for each process.
pub fn send(
    group: &mut [&mut Source],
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

/// Puts the first shared version of each page of a window into `common`. Returns the pages that several processes inherit.
fn compare(group: &mut [&mut Source], window: Range<u64>, common: &mut [u8], own: &mut [u8]) -> u64 {
    let (mut once, mut twice, mut equal) = (0u64, 0u64, vec![0u64; group.len()]);
    for (source, equal) in group.iter().zip(&mut equal) {
        for part in parts(pagemap::shared_by_fork(&source.pagemap, window.clone()).unwrap_or(0)) {
            // The program may have unmapped the pages, or ended.
            if vmcopy::read(&source.memory, window.start + part.start as u64, &mut own[part.clone()]).is_err() {
                continue;
            }
            for at in part.step_by(PAGE_BYTES) {
                let (bit, common, own) = (
                    1 << (at / PAGE_BYTES),
                    &mut common[at..][..PAGE_BYTES],
                    &own[at..][..PAGE_BYTES],
                );
                if once & bit == 0 {
                    common.copy_from_slice(own);
                }
                *equal |= if common == own { bit } else { 0 };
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

/// The bytes of a window whose pages have their bit set.
fn parts(mut bits: u64) -> impl Iterator<Item = Range<usize>> {
    std::iter::from_fn(move || {
        let first = bits.trailing_zeros();
        let end = first + bits.checked_shr(first)?.trailing_ones();
        bits &= u64::MAX.checked_shl(end).unwrap_or(0);
        Some(first as usize * PAGE_BYTES..end as usize * PAGE_BYTES)
    })
}
