//! Keeps the destination's own files from taking the numbers of a program's open files.
//!
//! After a drain, the shim shows another disk under the old device number. Any file there can have the inode number by which
//! the program knows an open file. Samba's tdb then refuses that *rival* as open already.

use dunlin_process::descriptors::file::{Named, NamedKind};
use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_process::files::FileRef;
use dunlin_sys::stat_shim::table::{Numbers, Rule, shown};
use rustix::fs::OFlags;
use std::collections::{BTreeMap, BTreeSet};

/// Sets the keys of copies apart from the other [`HeldNumbers`](dunlin_process::numbering::HeldNumbers).
const COPY_KEY: u64 = 3 << 62;
/// A rival shows this bit of its inode number inverted. It lies below the tags of a view.
const RIVAL_BIT: u64 = 1 << 47;

/// The files that a process has open for reading and writing, and opens anew on the destination's disks, each with a descriptor.
///
/// There are none if all lie in volumes. A database has hundreds of those, and each would lengthen the freeze.
pub(super) fn copies(files: &Files) -> BTreeMap<u64, (i32, &FileRef)> {
    let numbered = files.descriptions.iter().zip(files.numbers());
    let each = numbered.filter_map(|(description, descriptor)| {
        let DescriptionKind::Named(Named {
            kind: NamedKind::Regular,
            file,
            ..
        }) = &description.kind
        else {
            return None;
        };
        let is_updated = description.flags & OFlags::RDWR.bits() != 0;
        let is_copy = file.served.is_none() && file.handle.is_none() && !file.as_path().starts_with("/dev");
        let key = COPY_KEY | (description.key << 40 ^ file.inode);
        (is_updated && is_copy).then_some((key, (descriptor?, file)))
    });
    let mut all = BTreeMap::from_iter(each);
    if all.values().all(|(_, file)| file.volume.is_some()) {
        all.clear();
    }
    all
}

/// The rules that give the rivals other numbers. Each copy comes with its numbers here, and those that the program knows.
pub(super) fn rules(copies: &[(Numbers, Numbers)], devices: &[Rule]) -> Vec<Rule> {
    let open = BTreeSet::from_iter(copies.iter().map(|(here, _)| *here));
    let rivals = BTreeMap::from_iter(copies.iter().map(|(here, seen)| ((here.0, seen.1), *seen)));
    let is_taken = |(rival, seen): &(Numbers, Numbers)| !open.contains(rival) && shown(devices, *rival) == *seen;
    let displace = |(rival, seen): (Numbers, Numbers)| Rule::of_file(rival, (seen.0, seen.1 ^ RIVAL_BIT));
    rivals.into_iter().filter(is_taken).map(displace).collect()
}
