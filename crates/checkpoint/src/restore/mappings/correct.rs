//! Updates the address space of a blank to the state in the freeze.
//!
//! Mappings that are the same in the plan and in the freeze are not touched, because they may already hold pages.

use crate::restore::Blank;
use crate::restore::mappings::origin::aside;
use crate::restore::mappings::{MADV_DONTNEED, demanded, describe, map, registered};
use dunlin_process::descriptors::Kit;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::memory::forked::Inherited;
use dunlin_process::space::{Mapping, MappingKind, Space};
use dunlin_sys::script::Script;
use dunlin_sys::uffd::Watch;
use dunlin_sys::{PAGE, nr};
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;

/// The changes to a blank's anonymous memory, as ranges of first and last address (exclusive).
#[derive(Debug, Default)]
pub struct Remade {
    /// Unmapped ranges. Their pages are lost.
    pub gone: Vec<(u64, u64)>,
    /// New and empty ranges.
    pub come: Vec<(u64, u64)>,
}

/// Updates the address space to the state in the freeze.
pub fn correct(blank: &mut Blank, space: &Space, kit: &mut Kit<'_>) -> Result<Remade, RestoreError> {
    let pid = blank.tracee.pid;
    if let Some(why) = space.unsound() {
        return Err(RestoreError::Unsound { pid, why });
    }
    let old_space = blank.image.space.clone();
    let (gone, come) = differences(&old_space, space, &blank.inherited);
    let ranges = |all: &mut dyn Iterator<Item = &Mapping>| {
        let anonymous = all.filter(|m| m.kind == MappingKind::Anonymous);
        anonymous.map(|m| (m.start, m.end)).collect()
    };
    let remade = Remade {
        gone: ranges(&mut gone.iter()),
        come: ranges(&mut come.iter()),
    };
    let ours = (blank.tracee.foothold.range().0, aside(&blank.tracee.foothold).1);
    let is_of_program = |m: &&Mapping| !matches!(m.kind, MappingKind::Kernel(_));
    if space
        .mappings
        .iter()
        .filter(is_of_program)
        .any(|m| m.start < ours.1 && ours.0 < m.end)
    {
        return Err(RestoreError::Unsound {
            pid,
            why: "a mapping came where the loop is; try again",
        });
    }
    // An unmapping of registered memory would wait until somebody reads its event from the userfaultfd. So unregister
    // the memory first.
    for range in registered(&old_space.mappings) {
        blank
            .uffd
            .unregister(range.0, range.1 - range.0)
            .during(pid, "unregistering")?;
    }
    let mut script = Script::new(&blank.tracee.foothold.arena);
    for m in &gone {
        script.call("munmap", nr::MUNMAP, &[m.start, m.end - m.start]);
    }
    blank.tracee.run(blank.tracee.host, script, "unmapping")?;
    let rights = blank.image.traits.rights();
    map(
        pid,
        blank.tracee.host,
        &blank.tracee.leader,
        &blank.tracee.foothold,
        space,
        &come,
        &rights,
        kit,
    )?;
    blank.image.space = space.clone();
    for (start, end) in registered(&space.mappings) {
        blank
            .uffd
            .register(start, end - start, Watch::MISSING)
            .during(pid, "registering its memory")?;
    }
    // Write the pages of private file mappings again, where the mapping had to be made anew.
    let inside = |address: u64| come.iter().any(|m| address >= m.start && address < m.end);
    let pages: Vec<(u64, Vec<u8>)> = blank
        .file_pages
        .iter()
        .filter(|(a, _)| inside(**a))
        .map(|(a, b)| (*a, b.clone()))
        .collect();
    let mapped: Vec<(u64, u64)> = space
        .mappings
        .iter()
        .filter(|m| m.kind.is_copied())
        .map(|m| (m.start, m.end))
        .collect();
    for (address, bytes) in pages {
        if mapped.iter().any(|(start, end)| address >= *start && address < *end) {
            blank
                .memory
                .write_all_at(&bytes, address)
                .during(pid, "writing pages of file mappings")?;
        }
    }
    describe(blank, space, None)?;
    Ok(remade)
}

/// The mappings that are only in `old`, and those that are only in `new`, without the kernel's. Where anonymous memory
/// has only grown or shrunk, the common part is in neither list.
fn differences(old: &Space, new: &Space, inherited: &Inherited) -> (Vec<Mapping>, Vec<Mapping>) {
    let old_parts = cut_at(&old.mappings, &new.mappings, |_| false);
    // The kernel joins no new part to a mapping that a fork has made, and mremap(2) fails on two. So a grown one is made anew.
    let new_parts = cut_at(&new.mappings, &old.mappings, |m| inherited.overlaps(m.start, m.end));
    let missing = |parts: &[Mapping], space: &Space, others: &[Mapping], other: &Space| -> Vec<Mapping> {
        // The mappings are in the order of their addresses and do not overlap.
        let has_twin = |m: &Mapping| {
            let twin = others.binary_search_by_key(&m.start, |o| o.start);
            twin.is_ok_and(|at| is_same((m, space), (&others[at], other)))
        };
        let plain = parts.iter().filter(|m| !matches!(m.kind, MappingKind::Kernel(_)));
        plain.filter(|m| !has_twin(m)).cloned().collect()
    };
    let gone = missing(&old_parts, old, &new_parts, new);
    let come = missing(&new_parts, new, &old_parts, old);
    (gone, come)
}

fn is_same((a, a_space): (&Mapping, &Space), (b, b_space): (&Mapping, &Space)) -> bool {
    (a.start, a.end, a.protection, &a.flags, &a.name) == (b.start, b.end, b.protection, &b.flags, &b.name)
        && std::mem::discriminant(&a.kind) == std::mem::discriminant(&b.kind)
        && behind(a, a_space) == behind(b, b_space)
}

/// What a mapping shows. Files are compared by what they are, not by their index.
fn behind<'a>(m: &Mapping, space: &'a Space) -> Option<(&'a [u8], u64, u64)> {
    match m.kind {
        MappingKind::PrivateFile { file, offset } | MappingKind::SharedFile { file, offset, .. } => {
            let file = space.files.get(file as usize)?;
            Some((&file.path, file.inode, offset))
        }
        MappingKind::SharedMemory { memory, offset, .. } | MappingKind::LargeSharedMemory { memory, offset, .. } => {
            Some((&[], memory, offset))
        }
        MappingKind::Segment { segment, offset, .. } => Some((&[], segment.nonce, offset)),
        MappingKind::CarriedFile { file, offset, .. } => Some((&[], file.1, offset)),
        MappingKind::SystemV(segment) => Some((&[], segment.id as u64, 0)),
        MappingKind::HugePages { log2 } => Some((&[], u64::from(log2), 0)),
        MappingKind::Anonymous | MappingKind::Droppable | MappingKind::AioRing | MappingKind::Kernel(_) => None,
    }
}

/// Splits anonymous mappings at the borders of the mappings in `other`.
fn cut_at(mappings: &[Mapping], other: &[Mapping], stays_whole: impl Fn(&Mapping) -> bool) -> Vec<Mapping> {
    let borders: BTreeSet<u64> = other.iter().flat_map(|m| [m.start, m.end]).collect();
    let mut cut = Vec::with_capacity(mappings.len());
    for m in mappings {
        let mut rest = m.clone();
        if m.kind == MappingKind::Anonymous && !stays_whole(m) {
            for border in borders.range(m.start + 1..m.end) {
                cut.push(Mapping {
                    end: *border,
                    ..rest.clone()
                });
                rest.start = *border;
            }
        }
        cut.push(rest);
    }
    cut
}

/// Drops pages of anonymous memory (first address, number of pages) that were sent before the program wrote to them
/// again. The pager must not serve the memory meanwhile.
pub fn drop_stale(blank: &Blank, stale: &[(u64, u64)]) -> Result<(), RestoreError> {
    let regions = demanded(&blank.image.space.mappings);
    // Dropping registered pages would wait until somebody reads the event from the userfaultfd. So unregister the
    // memory first.
    for (start, end) in &regions {
        blank
            .uffd
            .unregister(*start, end - start)
            .during(blank.tracee.pid, "unregistering")?;
    }
    let mut script = Script::new(&blank.tracee.foothold.arena);
    for (start, pages) in stale {
        if !script.has_room() {
            blank.tracee.run(blank.tracee.host, script, "dropping stale pages")?;
            script = Script::new(&blank.tracee.foothold.arena);
        }
        let inside = regions.iter().any(|(s, e)| s <= start && start + pages * PAGE <= *e);
        if inside {
            script.call("madvise", nr::MADVISE, &[*start, pages * PAGE, MADV_DONTNEED]);
        }
    }
    blank.tracee.run(blank.tracee.host, script, "dropping stale pages")?;
    for (start, end) in &regions {
        blank
            .uffd
            .register(*start, end - start, Watch::MISSING)
            .during(blank.tracee.pid, "registering its memory")?;
    }
    Ok(())
}

/// Drops written pages of private file mappings, so that the file's content shows again. A huge page is dropped when
/// its first 4 KiB are.
pub fn drop_pages(blank: &mut Blank, pages: &[u64]) -> Result<(), RestoreError> {
    let size_at = |address: u64| {
        let mut all = blank.image.space.mappings.iter();
        match all.find(|m| m.start <= address && address < m.end)?.kind {
            MappingKind::PrivateFile { .. } => Some(PAGE),
            MappingKind::HugePages { log2 } => Some(1u64.checked_shl(log2)?),
            _ => None,
        }
    };
    let mut script = Script::new(&blank.tracee.foothold.arena);
    for page in pages {
        if let Some(size) = size_at(*page).filter(|size| page.is_multiple_of(*size)) {
            script.call("madvise", nr::MADVISE, &[*page, size, MADV_DONTNEED]);
        }
    }
    blank
        .tracee
        .run(blank.tracee.host, script, "dropping pages of file mappings")
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_process::files::FileRef;

    fn space(mappings: &[(u64, u64, MappingKind)]) -> Space {
        let file = |path: &str, inode| FileRef {
            path: path.into(),
            size: 1,
            modified_ns: 0,
            mode: 0o100_644,
            inode,
            device: 0,
            handle: None,
            served: None,
            carried: None,
            volume: None,
            is_outside: false,
        };
        let mapping = |(start, end, kind): &(u64, u64, MappingKind)| Mapping {
            start: *start,
            end: *end,
            protection: 3,
            kind: *kind,
            flags: Vec::new(),
            name: None,
        };
        Space {
            layout: [0; 11],
            auxv: Vec::new(),
            exe: file("/a", 1),
            files: vec![file("/a", 1), file("/b", 2)],
            mappings: mappings.iter().map(mapping).collect(),
            future_locks: 0,
            vdso_hash: [0; 32],
        }
    }

    fn ranges(mappings: &[Mapping]) -> Vec<(u64, u64)> {
        mappings.iter().map(|m| (m.start, m.end)).collect()
    }

    #[test]
    fn the_common_part_of_anonymous_memory_is_not_remapped() {
        let anonymous = MappingKind::Anonymous;
        let (gone, come) = differences(
            &space(&[(0x1000, 0x4000, anonymous), (0x8000, 0xa000, anonymous)]),
            &space(&[(0x2000, 0x5000, anonymous), (0x8000, 0xa000, anonymous)]),
            &Inherited::default(),
        );
        assert_eq!(ranges(&gone), [(0x1000, 0x2000)]);
        assert_eq!(ranges(&come), [(0x4000, 0x5000)]);
    }

    #[test]
    fn mapped_files_are_compared_by_identity() {
        let file = |file| MappingKind::PrivateFile { file, offset: 0 };
        let old = space(&[(0x1000, 0x2000, file(0)), (0x4000, 0x5000, file(1))]);
        let mut new = old.clone();
        new.files.swap(0, 1);
        let (gone, come) = differences(&old, &new, &Inherited::default());
        assert_eq!(
            (ranges(&gone), ranges(&come)),
            (vec![(0x1000, 0x2000), (0x4000, 0x5000)], ranges(&new.mappings))
        );
        new.mappings[0].kind = file(1);
        new.mappings[1].kind = file(0);
        let (gone, come) = differences(&old, &new, &Inherited::default());
        assert!(gone.is_empty() && come.is_empty(), "{gone:?} {come:?}");
    }
}
