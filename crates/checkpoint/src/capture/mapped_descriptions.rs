//! Finds the mappings that were made through a descriptor which a process of the move still has. See [`MappedDescription`].

use super::Source;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::descriptors::glimpse::Glimpse;
use dunlin_process::image::MappedDescription;
use dunlin_sys::description_locks::served::{self, LOCKED_HANDLES};
use dunlin_sys::holders::{self, TableEntry};
use dunlin_sys::procfs::fdinfo::LockKind;
use std::collections::{BTreeMap, BTreeSet};

/// Returns those of each stopped process. This makes no system call unless a descriptor has the inode number of a mapping.
pub(super) fn find(all: &[&Source]) -> Vec<Vec<MappedDescription>> {
    let inodes = |source: &Source| Vec::from_iter(source.listing.iter().map(|it| it.0.inode).filter(|it| *it != 0));
    let mapped = BTreeSet::from_iter(all.iter().flat_map(|it| inodes(it)));
    let (mut open, mut by_tag) = (BTreeSet::new(), BTreeMap::<u32, Vec<_>>::new());
    for source in all {
        let files = source.glimpses.iter().filter(|it| it.link.is_absolute());
        let mut table = None;
        for (glimpse, inode) in files.filter_map(|it| Some((it, it.inode().filter(|it| mapped.contains(it))?))) {
            let table = table.get_or_insert_with(|| holders::table(source.host).unwrap_or_default());
            if let Ok(at) = table.binary_search_by_key(&glimpse.number, |it| it.number) {
                let holder = (source.pid, glimpse.number);
                let holders = by_tag.entry(table[at].description_tag()).or_default();
                let known = holders.first().map(|(_, is_locked)| *is_locked);
                holders.push((holder, known.unwrap_or_else(|| is_locked(source, glimpse, &table[at]))));
                open.insert(inode);
            }
        }
    }
    let of = |source: &&Source| {
        let may_have = inodes(source).iter().any(|it| open.contains(it));
        let mappings = may_have.then(|| holders::mapped_descriptions(source.host)).flatten();
        let each = mappings.into_iter().flatten().filter_map(|(start, tag)| {
            let &(descriptor, is_locked) = by_tag.get(&tag)?.iter().min_by_key(|it| it.0.0 != source.pid)?;
            Some(MappedDescription {
                start,
                descriptor,
                is_locked,
            })
        });
        each.collect()
    };
    all.iter().map(of).collect()
}

/// Whether a description has a lock of its own. Only the file service knows those of a view.
fn is_locked(source: &Source, glimpse: &Glimpse, entry: &TableEntry) -> bool {
    let (mut locks, link) = (
        glimpse.info.locks.iter(),
        source.dir.path(&format!("fd/{}", glimpse.number)),
    );
    let is_served = || {
        source
            .plan
            .image
            .files
            .at(glimpse.number)
            .is_some_and(|it| matches!(it.kind, DescriptionKind::Served(_)))
    };
    locks.any(|it| matches!(it.kind, LockKind::Flock | LockKind::OpenFile))
        || entry
            .fuse
            .filter(|_| is_served())
            .is_some_and(|fuse| served::numbers(&link, LOCKED_HANDLES).is_some_and(|all| all.contains(&fuse.handle)))
}
