//! Brings a planned address space up to date without looking at its files again.

use super::{FileTable, Findings, SegmentOf, borders, classify, classify_once, is_carried, portable};
use crate::files::NestFiles;
use crate::memory::shared::Memory;
use crate::space::{MappingKind, Space};
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::maps::{self, VmFlags};
use dunlin_sys::procfs::stat::Layout;
use std::borrow::Cow;

type Entry = (maps::Mapping, VmFlags);

/// The address space of a stopped process that has changed only its private anonymous memory. `planned` was made of
/// `before`, and is returned if it still holds. `None` if the space must be [read](super::read) anew.
///
/// An equal line of `maps` has the same file under the same name. The executable cannot change while it is mapped.
pub fn update<'a>(
    dir: &ProcDir,
    (nest, findings): (&NestFiles<'_>, &Findings),
    segment_of: SegmentOf<'_>,
    (planned, before): (&'a Space, &[Entry]),
    (layout, brk, auxv): (Layout, u64, &[u8]),
    now: &[Entry],
) -> Option<Cow<'a, Space>> {
    let mut files = FileTable::new(nest, findings);
    let mut earlier = before.iter().filter(|it| !is_anonymous(&it.0));
    let mut mappings = Vec::with_capacity(now.len());
    for (mapping, flags) in now {
        if is_anonymous(mapping) {
            let kind = classify(dir, mapping, flags, segment_of, &mut files).ok()?.ok()?;
            mappings.push(portable(mapping, flags, kind));
            continue;
        }
        earlier
            .next()
            .filter(|it| it.0 == *mapping && (it.1 == *flags || telling(&it.1).eq(telling(flags))))?;
        // The plan leaves out our own mappings.
        let Ok(at) = planned.mappings.binary_search_by_key(&mapping.start, |it| it.start) else {
            continue;
        };
        // Others can make memory a segment, hand that over, or change the rights of System V memory.
        let holds = match planned.mappings[at].kind {
            kind if mapping.shared && kind.file().is_none() && kind != MappingKind::AioRing => {
                classify_once(dir, mapping, flags, segment_of, &mut files).ok()? == Ok(kind)
            }
            _ => Memory::of(mapping).and_then(segment_of).is_none(),
        };
        mappings.push(holds.then(|| planned.mappings[at].clone())?);
    }
    if earlier.next().is_some() || auxv != planned.auxv {
        return None;
    }
    let layout = borders(layout, brk);
    Some(match layout == planned.layout && mappings == planned.mappings {
        true => Cow::Borrowed(planned),
        false => Cow::Owned(Space {
            layout,
            mappings,
            ..planned.clone()
        }),
    })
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
