//! Updates the address space of a blank to the state in the freeze.
//!
//! Mappings that are the same in the plan and in the freeze are not touched, because they may already hold pages.

use crate::restore::mappings::origin::aside;
use crate::restore::mappings::properties::add_description;
use crate::restore::mappings::{MADV_DONTNEED, add_mapping, demanded, map, registered};
use crate::restore::{Blank, scripts};
use dunlin_process::descriptors::Kit;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::memory::forked::Inherited;
use dunlin_process::memory::runs::Run;
use dunlin_process::parallel;
use dunlin_process::space::{Mapping, MappingKind, Space};
use dunlin_sys::script::{Call, Script};
use dunlin_sys::uffd::Watch;
use dunlin_sys::{PAGE, nr};
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;

/// The most ranges of one call (UIO_MAXIOV).
const MAX_RANGES: usize = 1024;
/// Names the caller in place of a pidfd, since Linux 6.15.
const PIDFD_SELF: i64 = -10_000;

/// The changes to a blank's anonymous memory, as ranges of first and last address (exclusive).
#[derive(Debug, Default)]
pub struct Remade {
    /// Unmapped ranges. Their pages are lost.
    pub gone: Vec<(u64, u64)>,
    /// New and empty ranges.
    pub come: Vec<(u64, u64)>,
}

/// Updates the address spaces to the state in the freeze, by one script for each blank. `changes` has its new space,
/// unless that is the plan's, and the pages of anonymous memory that were sent before the program wrote to them again.
pub fn correct_all(
    blanks: &mut [Blank],
    changes: &[(Option<&Space>, &[Run])],
    kit: &mut Kit<'_>,
) -> Result<Vec<Remade>, RestoreError> {
    let all = blanks
        .iter()
        .zip(changes)
        .map(|(blank, (space, stale))| Correction::begin(blank, *space, stale));
    let all = all.collect::<Result<Vec<_>, _>>()?;
    run_scripts(blanks, &all)?;
    let ended = blanks.iter_mut().zip(all).map(|(blank, it)| it.end(blank, kit));
    let (remade, changed): (Vec<Remade>, Vec<Ranges>) = ended.collect::<Result<_, _>>()?;
    let spaces = blanks.iter().map(|it| (it.tracee.pid, &it.uffd, &it.image.space));
    let spaces = spaces.zip(changed).filter(|(_, changed)| !changed.is_empty());
    let done = parallel::map(spaces, |((pid, uffd, space), changed)| {
        let mut ranges = touched(&registered(&space.mappings), changed).into_iter();
        (
            pid,
            ranges.try_for_each(|(start, end)| uffd.register(start, end - start, Watch::MISSING)),
        )
    });
    for (pid, done) in done {
        done.during(pid, "registering its memory")?;
    }
    Ok(remade)
}

fn run_scripts(blanks: &[Blank], all: &[Correction<'_>]) -> Result<(), RestoreError> {
    const STEP: &str = "correcting mappings";
    let (mut unregistered, mut left) = (Ok(()), Vec::new());
    // This is done for the next blank while the scripts of the earlier ones run.
    let ready = blanks.iter().zip(all).take_while(|(blank, it)| {
        unregistered = it.unregister(blank);
        unregistered.is_ok()
    });
    scripts::run_all(
        ready.flat_map(|(blank, it)| it.steps().map(move |step| (blank, blank.tracee.host, step))),
        STEP,
        |script, _, step| step.add(script),
        |answers, blank, dropped| {
            // An older kernel refuses the call, and any stops after 2 GiB.
            if let Some((call, runs)) = dropped
                && answers.of(call) as u64 != runs.iter().map(|run| run.1 * PAGE).sum::<u64>()
            {
                left.extend(runs.iter().map(|run| (blank, blank.tracee.host, *run)));
            }
            Ok(())
        },
    )?;
    unregistered?;
    scripts::run_all(
        left,
        STEP,
        |script, _, (start, pages)| script.call("madvise", nr::MADVISE, &[start, pages * PAGE, MADV_DONTNEED]),
        |_, _, _| Ok(()),
    )
}

/// First and last addresses (exclusive).
type Ranges = Vec<(u64, u64)>;

/// What differs in one blank.
struct Correction<'a> {
    space: Option<&'a Space>,
    gone: Vec<Mapping>,
    come: Vec<Mapping>,
    stale: Vec<Run>,
    /// The ranges that are not registered with the userfaultfd meanwhile.
    unregistered: Ranges,
}

/// A part of its script.
enum Step<'a> {
    Unmap(&'a Mapping),
    MapAnonymous(&'a Mapping),
    Drop(&'a [Run]),
    Describe(&'a Space),
}

impl<'a> Step<'a> {
    /// Returns a call that may drop only a part of its runs, with those.
    fn add(self, script: &mut Script<'_>) -> Option<(Call, &'a [Run])> {
        match self {
            Step::Unmap(m) => drop(script.call("munmap", nr::MUNMAP, &[m.start, m.end - m.start])),
            Step::MapAnonymous(m) => add_mapping(script, m, |_| -1),
            // One call flushes the TLB once.
            Step::Drop(runs) => {
                let words = runs.iter().flat_map(|&(start, pages)| [start, pages * PAGE]);
                let vector = script.bytes(&Vec::from_iter(words.flat_map(u64::to_le_bytes)));
                let arguments = [PIDFD_SELF as u64, vector.address, runs.len() as u64, MADV_DONTNEED, 0];
                return Some((script.attempt("process_madvise", nr::PROCESS_MADVISE, &arguments), runs));
            }
            Step::Describe(space) => add_description(script, space, None),
        }
        None
    }
}

impl<'a> Correction<'a> {
    fn begin(blank: &Blank, space: Option<&'a Space>, stale: &[Run]) -> Result<Correction<'a>, RestoreError> {
        let old = &blank.image.space;
        let space = space.filter(|new| *new != old);
        space.map_or(Ok(()), |new| check(blank, new))?;
        let (gone, come) = space
            .map(|new| differences(old, new, &blank.inherited))
            .unwrap_or_default();
        let regions = demanded(&space.unwrap_or(old).mappings);
        let is_inside = |&(start, pages): &Run| {
            let region = regions.get(regions.partition_point(|region| region.1 <= start));
            region.is_some_and(|region| region.0 <= start && pages <= (region.1 - start) / PAGE)
        };
        let stale = Vec::from_iter(stale.iter().copied().filter(is_inside));
        // A change of registered memory would wait until somebody reads its event from the userfaultfd. And the kernel
        // joins a new mapping only with an unregistered neighbour.
        let changed = gone.iter().chain(&come).map(|m| (m.start, m.end));
        let changed = changed.chain(stale.iter().map(|&(start, pages)| (start, start + pages * PAGE)));
        let unregistered = touched(&registered(&old.mappings), changed);
        Ok(Correction {
            space,
            gone,
            come,
            stale,
            unregistered,
        })
    }

    fn unregister(&self, blank: &Blank) -> Result<(), RestoreError> {
        for &(start, end) in &self.unregistered {
            blank
                .uffd
                .unregister(start, end - start)
                .during(blank.tracee.pid, "unregistering")?;
        }
        Ok(())
    }

    fn steps(&self) -> impl Iterator<Item = Step<'_>> {
        (self.gone.iter().map(Step::Unmap))
            .chain(anonymous(&self.come).map(Step::MapAnonymous))
            .chain(self.stale.chunks(MAX_RANGES).map(Step::Drop))
            .chain(self.space.map(Step::Describe))
    }

    /// Does the rest, after the script. Also returns the ranges that are not registered.
    fn end(mut self, blank: &mut Blank, kit: &mut Kit<'_>) -> Result<(Remade, Ranges), RestoreError> {
        self.unregistered.extend(self.come.iter().map(|m| (m.start, m.end)));
        let [gone, come] = [&self.gone, &self.come].map(|all| Vec::from_iter(anonymous(all).map(|m| (m.start, m.end))));
        if let Some(space) = self.space {
            blank.image.space = space.clone();
        }
        self.come.retain(|m| m.kind != MappingKind::Anonymous);
        if !self.come.is_empty() {
            map_anew(blank, &self.come, kit)?;
        }
        Ok((Remade { gone, come }, self.unregistered))
    }
}

fn anonymous(all: &[Mapping]) -> impl Iterator<Item = &Mapping> {
    all.iter().filter(|m| m.kind == MappingKind::Anonymous)
}

/// Those of the ascending `ranges` that overlap or border one of `others`.
fn touched(ranges: &[(u64, u64)], others: impl IntoIterator<Item = (u64, u64)>) -> Vec<(u64, u64)> {
    let mut is_touched = vec![false; ranges.len()];
    for (start, end) in others {
        is_touched[ranges.partition_point(|it| it.1 < start)..ranges.partition_point(|it| it.0 <= end)].fill(true);
    }
    ranges
        .iter()
        .zip(is_touched)
        .filter(|it| it.1)
        .map(|it| *it.0)
        .collect()
}

fn check(blank: &Blank, space: &Space) -> Result<(), RestoreError> {
    let ours = (blank.tracee.foothold.range().0, aside(&blank.tracee.foothold).1);
    let collides = |m: &Mapping| !matches!(m.kind, MappingKind::Kernel(_)) && m.start < ours.1 && ours.0 < m.end;
    let collision = space
        .mappings
        .iter()
        .any(collides)
        .then_some("a mapping came where the loop is; try again");
    let pid = blank.tracee.pid;
    space
        .unsound()
        .or(collision)
        .map_or(Ok(()), |why| Err(RestoreError::Unsound { pid, why }))
}

/// Makes mappings that need descriptors, and writes their pages of the plan again.
fn map_anew(blank: &Blank, come: &[Mapping], kit: &mut Kit<'_>) -> Result<(), RestoreError> {
    let (tracee, rights) = (&blank.tracee, blank.image.traits.rights());
    kit.options = tracee.options;
    map(
        tracee.pid,
        tracee.host,
        &tracee.leader,
        &tracee.foothold,
        &blank.image.space,
        come,
        &rights,
        kit,
    )?;
    let copied = come.iter().filter(|m| m.kind.is_copied());
    for (address, bytes) in copied.flat_map(|m| blank.file_pages.range(m.start..m.end)) {
        blank
            .memory
            .write_all_at(bytes, *address)
            .during(tracee.pid, "writing pages of file mappings")?;
    }
    Ok(())
}

/// The mappings that are only in `old`, and those that are only in `new`, without the kernel's. Where anonymous memory
/// has only grown or shrunk, the common part is in neither list.
fn differences(old: &Space, new: &Space, inherited: &Inherited) -> (Vec<Mapping>, Vec<Mapping>) {
    let old_parts = cut_at(&old.mappings, &new.mappings, |_| false);
    // The kernel joins no new part to a mapping that a fork has made, and mremap(2) fails on two. So a grown one is made anew.
    let new_parts = cut_at(&new.mappings, &old.mappings, |m| {
        inherited.is_copy && inherited.overlaps(m.start, m.end)
    });
    let missing = |parts: &[Mapping], space: &Space, others: &[Mapping], other: &Space| -> Vec<Mapping> {
        // The mappings are in the order of their addresses and do not overlap.
        let has_twin = |m: &Mapping| {
            let twin = others.binary_search_by_key(&m.start, |o| o.start);
            twin.is_ok_and(|at| is_same((m, space), (&others[at], other)))
        };
        let plain = parts.iter().filter(|m| !matches!(m.kind, MappingKind::Kernel(_)));
        plain.filter(|m| !has_twin(m)).cloned().collect()
    };
    let mut gone = missing(&old_parts, old, &new_parts, new);
    let mut come = missing(&new_parts, new, &old_parts, old);
    come.retain(|whole| {
        let [from, to] = [whole.start, whole.end].map(|address| gone.partition_point(|m| m.start < address));
        let is_kept = is_joined((whole, new), (&gone[from..to], old));
        if is_kept {
            gone.drain(from..to);
        }
        !is_kept
    });
    (gone, come)
}

/// Whether a private mapping of a file consists of these parts. The kernel joins such parts when their writes are tracked.
fn is_joined((whole, new): (&Mapping, &Space), (parts, old): (&[Mapping], &Space)) -> bool {
    let MappingKind::PrivateFile { file, offset } = whole.kind else {
        return false;
    };
    let end = parts.iter().try_fold(whole.start, |start, part| {
        let offset = offset.checked_add(start - whole.start)?;
        let expected = Mapping {
            start,
            end: part.end,
            kind: MappingKind::PrivateFile { file, offset },
            ..whole.clone()
        };
        is_same((&expected, new), (part, old)).then_some(part.end)
    });
    end == Some(whole.end)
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
    fn only_the_ranges_at_a_change_are_unregistered() {
        let all = [(10, 20), (30, 40), (50, 60), (70, 80)];
        assert_eq!(touched(&all, [(72, 73), (20, 30), (75, 90)]), [all[0], all[1], all[3]]);
        assert_eq!(touched(&all, [(0, 9), (41, 49), (81, 90)]), []);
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
    fn joined_parts_of_a_file_are_not_remapped() {
        let at = |file, offset| MappingKind::PrivateFile { file, offset };
        let new = space(&[(0x1000, 0x4000, at(0, 0))]);
        for (second, changed) in [
            ((0x2000, 0x4000, at(0, 0x1000)), (0, 0)),
            ((0x2000, 0x4000, at(0, 0x2000)), (2, 1)),
            ((0x2000, 0x4000, at(1, 0x1000)), (2, 1)),
            ((0x2000, 0x3000, at(0, 0x1000)), (2, 1)),
            ((0x3000, 0x4000, at(0, 0x2000)), (2, 1)),
        ] {
            let old = space(&[(0x1000, 0x2000, at(0, 0)), second]);
            let (gone, come) = differences(&old, &new, &Inherited::default());
            assert_eq!((gone.len(), come.len()), changed, "{second:?}");
        }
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
