//! The entries and the inode numbers that the table of a volume has from its last owner.

use super::change_times::ChangeTimes;
use super::{Entry, Inner, InodeEntry, Key, OpenFile, Records, RecordsOf, Table};
use dunlin_files::local::Inode;
use dunlin_files::wire::ROOT;
use dunlin_sys::mutex::lock;
use dunlin_sys::stat_shim::renumbering::Renumbering;
use rustix::io::{Errno, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The user who has caused an entry, and how often each holder holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holds(u32, BTreeMap<u64, u64>);

impl Holds {
    pub fn holders(&self) -> impl Iterator<Item = u64> {
        self.1.keys().copied()
    }
}

/// The inode numbers that programs see.
#[derive(Default)]
pub(super) struct Numbering {
    inherited: Arc<HashMap<Inode, u64>>,
    /// The inherited files, sorted before any program is stopped.
    prepared: Option<Renumbering>,
    /// It keeps the numbers of new files apart from the inherited ones.
    epoch: u64,
}

impl Numbering {
    pub fn of(&self, file: Inode) -> u64 {
        self.inherited
            .get(&file)
            .copied()
            .unwrap_or(file.1.wrapping_add(self.offset()))
    }

    fn offset(&self) -> u64 {
        self.epoch << 40
    }

    /// The directory in which the copy has arrived was the top then. `top` is it now.
    fn sorted(&self, top: Inode, times: &ChangeTimes) -> Renumbering {
        let others = self.inherited.iter().filter(|it| *it.1 != ROOT);
        let each = [(&top, &ROOT)].into_iter().chain(others);
        Renumbering::new(each.map(|it| times.row(*it.0, *it.1)).collect(), self.offset())
    }
}

fn listed<T>(entries: &HashMap<u64, Entry<T>>) -> Vec<(u64, Arc<T>, Holds)> {
    let each = entries
        .iter()
        .map(|(number, it)| (*number, it.value.clone(), Holds(it.user, it.holds.clone())));
    each.collect()
}

impl Table {
    /// The inode number that programs see of a file on the root's mount.
    pub fn number_of(&self, file: Inode) -> u64 {
        let (key, inner) = (
            Key {
                file,
                top: None,
                ..self.root.key
            },
            lock(&self.inner),
        );
        match inner.numbers.get(&key) {
            _ if file == self.root.key.file => ROOT,
            Some(number) => *number,
            None => inner.numbering.of(file),
        }
    }

    pub fn all_nodes(&self) -> Vec<(u64, Arc<InodeEntry>, Holds)> {
        listed(&lock(&self.inner).nodes)
    }

    pub fn all_openings(&self) -> Vec<(u64, Arc<OpenFile>, Holds)> {
        listed(&lock(&self.inner).openings)
    }

    /// The same two without their holders.
    pub fn all_files(&self) -> (Vec<Arc<InodeEntry>>, Vec<Arc<OpenFile>>) {
        let inner = lock(&self.inner);
        let nodes = inner.nodes.values().map(|it| it.value.clone()).collect();
        (nodes, inner.openings.values().map(|it| it.value.clone()).collect())
    }

    pub fn has_openings(&self) -> bool {
        self.has_openings_beside(None)
    }

    /// The openings that may have locks.
    pub fn lockers(&self) -> Vec<(u64, Arc<OpenFile>)> {
        let inner = lock(&self.inner);
        let found = inner
            .openings
            .iter()
            .filter(|(_, it)| it.value.may_have_locks.load(Ordering::Relaxed));
        found.map(|(number, it)| (*number, it.value.clone())).collect()
    }

    pub fn all_records(&self) -> HashMap<RecordsOf, Records> {
        lock(&self.inner).records.clone()
    }

    pub fn inherit_numbers(&self, inherited: HashMap<Inode, u64>, epoch: u64) {
        lock(&self.inner).numbering = Numbering {
            inherited: inherited.into(),
            prepared: None,
            epoch,
        };
    }

    /// Whether programs see other numbers or ctimes than the disk has.
    pub fn has_inherited(&self) -> bool {
        !lock(&self.inner).numbering.inherited.is_empty()
    }

    /// At most so many files have other numbers or ctimes than on the disk.
    pub fn count_renumbered(&self) -> usize {
        let inner = lock(&self.inner);
        1 + inner.numbering.inherited.len().max(inner.numbers.len())
    }

    /// Does the slow part of [`Table::renumber`], while calls go on.
    pub fn prepare_renumbering(&self) {
        let inner = lock(&self.inner);
        let Numbering {
            inherited,
            prepared: None,
            epoch,
        } = &inner.numbering
        else {
            return;
        };
        let (inherited, epoch, times) = (inherited.clone(), *epoch, inner.change_times.clone());
        drop(inner);
        let mut next = Numbering {
            inherited,
            prepared: None,
            epoch,
        };
        next.prepared = Some(next.sorted(self.root.key.file, &times));
        let numbering = &mut lock(&self.inner).numbering;
        if Arc::ptr_eq(&numbering.inherited, &next.inherited) {
            *numbering = next;
        }
    }

    /// Shows the numbers and ctimes of the disk from now on, and returns the former ones. The present nodes *retire*: they serve
    /// their holders, but no lookup finds them.
    pub fn renumber(&self) -> Renumbering {
        let mut inner = lock(&self.inner);
        let (mut numbering, times) = (
            std::mem::take(&mut inner.numbering),
            std::mem::take(&mut inner.change_times),
        );
        let held = Vec::from_iter(inner.numbers.extract_if(|key, number| key.file.1 != *number));
        drop(inner);
        let (top, prepared) = (self.root.key.file, numbering.prepared.take());
        let held = held.into_iter().map(|(key, number)| (key.file, number));
        // The ctime of the top changes with `.dunlin-volume`.
        let newer = held.filter(|it| it.0 != top && it.1 != ROOT).chain([(top, ROOT)]);
        let all = prepared.unwrap_or_else(|| numbering.sorted(top, &times));
        all.with(newer.map(|(file, shown)| times.row(file, shown)).collect())
    }

    pub fn is_retired(&self, number: u64, key: Key) -> bool {
        lock(&self.inner).numbers.get(&key) != Some(&number)
    }

    /// Whether an opening has another holder than this one.
    pub fn has_openings_beside(&self, holder: Option<u64>) -> bool {
        let inner = lock(&self.inner);
        inner
            .openings
            .values()
            .flat_map(|it| it.holds.keys())
            .any(|it| Some(*it) != holder)
    }

    pub fn inherit_holder(&self, holder: u64) {
        lock(&self.inner).holders.insert(holder);
    }

    pub fn inherit_node(&self, number: u64, node: InodeEntry, holds: Holds, is_retired: bool) -> Result<()> {
        let mut inner = lock(&self.inner);
        let entry = inner.inherit(node, holds)?;
        if !is_retired {
            inner.numbers.insert(entry.value.key, number);
        }
        inner.nodes.insert(number, entry);
        Ok(())
    }

    pub fn inherit_opening(&self, number: u64, node: u64, file: OwnedFd, holds: Holds) -> Result<()> {
        let mut inner = lock(&self.inner);
        let entry = inner.inherit(OpenFile::new(file, node), holds)?;
        inner.openings.insert(number, entry);
        Ok(())
    }
}

impl Inner {
    /// EBUSY if only the daemon of the last owner holds it, for a move that is under way.
    fn inherit<T>(&mut self, value: T, Holds(user, mut holds): Holds) -> Result<Entry<T>> {
        holds.retain(|holder, _| self.holders.contains(holder));
        self.charge(*holds.keys().next().ok_or(Errno::BUSY)?, user, u64::MAX)?;
        Ok(Entry {
            holds,
            ..Entry::new(value, user)
        })
    }
}
