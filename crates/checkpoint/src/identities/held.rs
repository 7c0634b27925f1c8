//! Finds the open files whose numbers the rules for whole devices do not keep. Each gets a rule of its own.
//!
//! The numbers of a file are read before the freeze, where that is possible.

use super::rivals::copies;
use dunlin_process::descriptors::nameless::{Nameless, Origin};
use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_process::files::{FileId, FileRef, identify};
use dunlin_process::image::ProcessImage;
use dunlin_process::numbering::HeldNumbers;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::stat_shim::table::{Numbers, Rule, shown};
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use std::cell::LazyCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// The open files of the file root by their numbers there, each with a descriptor.
fn of_root(files: &Files) -> BTreeMap<u64, (i32, &FileRef)> {
    let each = files
        .descriptions
        .iter()
        .zip(files.numbers())
        .filter_map(|(it, descriptor)| {
            let file = match &it.kind {
                DescriptionKind::Served(served) if served.shared_at.is_none() => &served.file,
                DescriptionKind::Named(named) => &named.file,
                _ => return None,
            };
            Some((file.served.filter(|_| file.volume.is_none())?, (descriptor?, file)))
        });
    each.collect()
}

/// The open files that are deleted, each with a descriptor. They are made anew, and no renumbering has them. Their keys are apart
/// from the numbers of a file root.
fn deleted(files: &Files) -> BTreeMap<u64, (i32, FileId)> {
    let nameless = files.nameless.iter();
    let deleted = nameless.filter(|file| matches!(file.origin, Origin::Deleted(_)));
    let deleted = BTreeSet::from_iter(deleted.map(|file| file.id));
    let each = files
        .descriptions
        .iter()
        .zip(files.numbers())
        .filter_map(|(description, descriptor)| match description.kind {
            DescriptionKind::Nameless(Nameless(id)) if deleted.contains(&id) => {
                Some((1 << 63 | id.0 << 40 ^ id.1, (descriptor?, id)))
            }
            _ => None,
        });
    each.collect()
}

/// At the source: what a process that uses volumes sees of its deleted files and its [`copies`], unless that is `known`.
pub(crate) fn read_remade(host: i32, image: &ProcessImage, known: &HeldNumbers) -> io::Result<HeldNumbers> {
    let mut new = deleted(&image.files);
    let is_new = |key: &u64| known.binary_search_by_key(key, |(known, _)| *known).is_err();
    new.retain(|key, _| is_new(key));
    for (key, (descriptor, file)) in copies(&image.files).into_iter().filter(|(key, _)| is_new(key)) {
        let numbers = numbers_of(host, descriptor).filter(|(_, inode)| *inode == file.inode);
        new.extend(numbers.map(|(device, inode)| (key, (descriptor, FileId(device, inode)))));
    }
    let rules = LazyCell::new(|| super::rules_of(host, image));
    let mut renumberings = BTreeMap::new();
    let each = new.into_iter().map(|(key, (descriptor, FileId(device, inode)))| {
        let mount = mount_of(host, descriptor);
        let fits =
            |rule: &&Rule| rule.device == device && inode & rule.mask == rule.inode && [0, mount].contains(&rule.mount);
        let Some(rule) = rules.iter().find(fits).filter(|rule| rule.renumbering != 0) else {
            return Ok((key, shown(&rules, (device, inode))));
        };
        let renumbering = match renumberings.entry(rule.renumbering) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => place.insert(super::renumbering_at(host, rule.renumbering)?),
        };
        Ok((key, (rule.shown, renumbering.of(inode).shown)))
    });
    each.collect()
}

fn mount_of(host: i32, descriptor: i32) -> u64 {
    let link = ProcDir::process(host).path(&format!("fd/{descriptor}"));
    statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID).map_or(0, |found| found.stx_mnt_id)
}

fn numbers_of(host: i32, descriptor: i32) -> Option<Numbers> {
    identify(ProcDir::process(host).path(&format!("fd/{descriptor}")))
}

/// At the source: the numbers that are not `known` yet. A running process may have replaced a descriptor.
pub(crate) fn read(host: i32, files: &Files, known: &HeldNumbers) -> HeldNumbers {
    let all = of_root(files).into_iter();
    let new = all.filter(|(number, _)| known.binary_search_by_key(number, |it| it.0).is_err());
    let each = new.filter_map(|(number, (descriptor, file))| {
        Some((number, numbers_of(host, descriptor).filter(|it| it.1 == file.inode)?))
    });
    each.collect()
}

/// At the destination: the numbers of the files on both nodes, by their numbers in the file root.
#[derive(Default)]
pub(super) struct Held {
    there: BTreeMap<u64, Numbers>,
    here: BTreeMap<u64, Numbers>,
}

impl Held {
    /// Before the freeze, a blank has its files only in a view.
    pub fn prepare(host: i32, files: &Files, there: &HeldNumbers, is_view: impl Fn(u64) -> bool) -> Held {
        let each = of_root(files).into_iter().filter_map(|(number, (descriptor, _))| {
            Some((number, numbers_of(host, descriptor).filter(|it| is_view(it.0))?))
        });
        Held {
            there: there.iter().copied().collect(),
            here: each.collect(),
        }
    }

    /// Returns the numbers here of each file that `rules` show otherwise than the `earlier` ones did, with those that it had.
    ///
    /// A directory whose device would change is an obstacle, because the files below it would not keep theirs. So is a file
    /// that has had other numbers under each of two mounts.
    pub fn changed(
        &mut self,
        (pid, host): (Pid, i32),
        (files, later): (&Files, &HeldNumbers),
        [earlier, rules]: [&[Rule]; 2],
    ) -> (Vec<(Numbers, Numbers)>, Option<Obstacle>) {
        self.there.extend(later.iter().copied());
        let (mut changed, mut refusal, mut all) = (Vec::new(), None, BTreeMap::new());
        for (number, (descriptor, file)) in of_root(files) {
            let here = || self.here.get(&number).copied().or_else(|| numbers_of(host, descriptor));
            let Some((seen, here)) = self
                .there
                .get(&number)
                .and_then(|it| Some((shown(earlier, *it), here()?)))
            else {
                continue;
            };
            let now = shown(rules, here);
            let hint = "try again when the program has closed it";
            let refuse = |why: &str| Some(obstacle(pid, "file", file.as_path().display(), why, hint));
            if now.0 != seen.0 && FileType::from_raw_mode(file.mode).is_dir() {
                refusal = refuse("the directory is open, and the files below it would get another device number");
            } else if *all.entry(here).or_insert(seen) != seen {
                refusal =
                    refuse("it is open under two mounts with different inode numbers, and one of them would change");
            }
            changed.extend((now != seen).then_some((here, seen)));
        }
        let each = deleted(files).into_iter();
        changed.extend(
            each.filter_map(|(key, (descriptor, _))| Some((numbers_of(host, descriptor)?, *self.there.get(&key)?))),
        );
        (changed, refusal)
    }

    /// After [`Held::changed`]: the numbers here of each of the [`copies`], with those that it had, and the file.
    pub fn of_copies<'f>(&self, host: i32, files: &'f Files) -> Vec<(Numbers, Numbers, &'f FileRef)> {
        let each = copies(files).into_iter().filter_map(|(key, (descriptor, file))| {
            let seen = *self.there.get(&key)?;
            Some((numbers_of(host, descriptor)?, seen, file))
        });
        each.collect()
    }
}
