//! Lets a mapping and a descriptor keep their common open file description when both are replaced. The mapping keeps its locks
//! after a close(2).

use super::natives::User;
use super::switch::{Refusal, Switch, Users};
use dunlin_checkpoint::reseat::{Seat, Seats};
use dunlin_sys::description_locks::served::{self, LOCKED_HANDLES};
use dunlin_sys::holders;
use dunlin_sys::procfs::fdinfo::{LockKind, LockedFile, parse_held};
use dunlin_sys::procfs::maps::Mapping;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// By the index of a user and the first address of its mapping: the index of a user and the number of its descriptor.
pub(super) struct MappedDescriptions(BTreeMap<(usize, u64), (usize, i32)>);

impl Switch<'_> {
    /// Fails for a lock that only a mapping keeps. Linux gives no access to its description.
    pub(super) fn mapped_descriptions(&self, all: &Users) -> Result<MappedDescriptions, Refusal> {
        let users = || all.iter().map(|it| &it.1).enumerate();
        let mapped = BTreeSet::from_iter(users().flat_map(|it| &it.1.mappings).map(|it| it.2.inode));
        let (mut by_tag, mut handles, mut found) = (BTreeMap::new(), BTreeSet::new(), BTreeMap::new());
        for (index, user) in users() {
            let open = user.descriptors.iter().filter(|it| mapped.contains(&it.2.inode));
            let numbers = BTreeSet::from_iter(open.map(|it| it.0.number));
            let table = (!numbers.is_empty()).then(|| holders::table(user.host)).flatten();
            for entry in table.into_iter().flatten().filter(|it| numbers.contains(&it.number)) {
                by_tag.insert(entry.description_tag(), (index, entry.number));
                handles.extend(entry.fuse.map(|it| it.handle));
            }
        }
        let mut asked = BTreeSet::new();
        for (index, user) in users().filter(|it| !it.1.mappings.is_empty()) {
            let Some((tags, locked)) = holders::mapped_descriptions(user.host).zip(holders::locked_mappings(user.host))
            else {
                continue;
            };
            let tags = BTreeMap::from_iter(tags);
            for (mapping, _, file) in &user.mappings {
                if let Some(descriptor) = tags.get(&mapping.start).and_then(|it| by_tag.get(it)) {
                    found.insert((index, mapping.start), *descriptor);
                    continue;
                }
                let mut own = locked.iter().filter(|it| it.start == mapping.start);
                let in_view = asked
                    .insert(file.inode)
                    .then(|| served::numbers(&file.link, LOCKED_HANDLES));
                if own.any(|it| it.is_certain || has_locks(mapping))
                    || in_view
                        .flatten()
                        .is_some_and(|all| all.iter().any(|it| !handles.contains(it)))
                {
                    let why = format!("keeps a lock of {} only by a mapping", file.path.display());
                    return Err(self.unfit(user.pid, why));
                }
            }
        }
        Ok(MappedDescriptions(found))
    }
}

impl MappedDescriptions {
    /// `all` has the seats of each user, unless it gets none.
    pub fn rejoin(&self, mut all: Vec<Option<&mut Seats>>) -> io::Result<()> {
        for (&(mapper, start), &(holder, number)) in &self.0 {
            let seat = all[holder]
                .iter()
                .flat_map(|it| &it.descriptors)
                .find(|it| it.0 == number);
            let Some((.., Seat::Open(description))) = seat else {
                continue;
            };
            let description = description.try_clone()?;
            let mut mappings = all[mapper].iter_mut().flat_map(|it| &mut it.mappings);
            if let Some(mapping) = mappings.find(|it| it.0.start == start) {
                mapping.2 = description;
            }
        }
        Ok(())
    }
}

/// Whether a user has a private mapping of one of these descriptions that is not replaced.
pub(super) fn is_left_mapped(user: &User, descriptions: [&OwnedFd; 2]) -> bool {
    let tags = descriptions.map(|it| holders::description_tag(it.as_fd()));
    let mut all = holders::mapped_descriptions(user.host).into_iter().flatten();
    all.any(|(start, tag)| tags.contains(&Some(tag)) && user.mappings.iter().all(|it| it.0.start != start))
}

/// Whether any description of a mapped file has a lock of its own.
fn has_locks(mapping: &Mapping) -> bool {
    let all = parse_held(&std::fs::read_to_string("/proc/locks").unwrap_or_default());
    let file = LockedFile::mapped(mapping.device, mapping.inode);
    all.iter()
        .any(|it| it.file == file && matches!(it.kind, LockKind::Flock | LockKind::OpenFile))
}
