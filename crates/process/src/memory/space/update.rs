//! Brings a planned address space up to date without looking at its files again.

use super::{FileTable, Findings, SegmentOf, borders, classify, classify_once, is_carried, portable};
use crate::files::NestFiles;
use crate::memory::shared::Memory;
use crate::space::{Mapping, MappingKind, Space};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{self, VmFlags};
use dunlin_sys::procfs::stat::Layout;
use std::borrow::Cow;
use std::collections::BTreeSet;

type Entry = (maps::Mapping, VmFlags);

/// A list of mappings in which only private anonymous memory differs from the plan. The two are compared before the freeze,
/// unless the list changes again.
#[derive(Default)]
pub struct Update {
    anonymous: Vec<Entry>,
    /// The places of all other mappings in the plan.
    kept: Vec<usize>,
    /// Those of shared memory, with their planned kinds.
    shared: Vec<(Entry, MappingKind)>,
    /// The mapped files that could become segments.
    files: BTreeSet<Memory>,
}

impl Update {
    /// `planned` was made of `before`. `None` if the space must be [read](super::read) anew.
    ///
    /// An equal line of `maps` has the same file under the same name. The executable cannot change while it is mapped.
    pub fn compare(planned: &Space, before: &[Entry], now: &[Entry]) -> Option<Update> {
        let (mut earlier, mut update) = (before.iter().filter(|it| !is_anonymous(&it.0)), Update::default());
        for entry @ (mapping, flags) in now {
            if is_anonymous(mapping) {
                update.anonymous.push(entry.clone());
                continue;
            }
            earlier
                .next()
                .filter(|it| it.0 == *mapping && (it.1 == *flags || telling(&it.1).eq(telling(flags))))?;
            // The plan leaves out our own mappings.
            let Ok(at) = planned.mappings.binary_search_by_key(&mapping.start, |it| it.start) else {
                continue;
            };
            update.kept.push(at);
            match planned.mappings[at].kind {
                kind if mapping.shared && kind.file().is_none() && kind != MappingKind::AioRing => {
                    update.shared.push((entry.clone(), kind));
                }
                _ => update.files.extend(Memory::of(mapping)),
            }
        }
        earlier.next().is_none().then_some(update)
    }

    /// The address space of the stopped process. It is `planned` if that still holds, and `None` if it must be read anew.
    pub fn apply<'a>(
        &self,
        dir: &ProcDir,
        (nest, findings): (&NestFiles<'_>, &Findings),
        segment_of: SegmentOf<'_>,
        planned: &'a Space,
        (layout, brk, auxv): (Layout, u64, &[u8]),
    ) -> Option<Cow<'a, Space>> {
        let mut files = FileTable::new(nest, findings);
        // Others can make memory a segment, hand that over, or change the rights of System V memory.
        for ((mapping, flags), kind) in &self.shared {
            (classify_once(dir, mapping, flags, segment_of, &mut files).ok()? == Ok(*kind)).then_some(())?;
        }
        if auxv != planned.auxv || self.files.iter().any(|it| segment_of(*it).is_some()) {
            return None;
        }
        let mut mappings = Vec::with_capacity(self.anonymous.len());
        for (mapping, flags) in &self.anonymous {
            let kind = classify(dir, mapping, flags, segment_of, &mut files).ok()?.ok()?;
            mappings.push(portable(mapping, flags, kind));
        }
        let (layout, old) = (borders(layout, brk), &planned.mappings);
        let is_planned = |new: &Mapping| {
            old.binary_search_by_key(&new.start, |it| it.start)
                .is_ok_and(|at| old[at] == *new)
        };
        if layout == planned.layout && mappings.len() + self.kept.len() == old.len() && mappings.iter().all(is_planned)
        {
            return Some(Cow::Borrowed(planned));
        }
        mappings.extend(self.kept.iter().map(|at| old[*at].clone()));
        mappings.sort_by_key(|it| it.start);
        Some(Cow::Owned(Space {
            layout,
            mappings,
            auxv: auxv.to_vec(),
            exe: planned.exe.clone(),
            files: planned.files.clone(),
            ..*planned
        }))
    }
}

fn is_anonymous(mapping: &maps::Mapping) -> bool {
    let name = &mapping.name[..];
    !mapping.has_file()
        && !mapping.shared
        && (matches!(name, b"" | b"[heap]" | b"[stack]") || name.starts_with(b"[anon:"))
}

/// The flags that decide how a file's mapping is restored. The tracking of writes changes others.
fn telling(flags: &VmFlags) -> impl Iterator<Item = &[u8; 2]> {
    flags
        .iter()
        .filter(|it| is_carried(it) || it[0] == maps::KEY || [b"mw", b"lf"].contains(it))
}
