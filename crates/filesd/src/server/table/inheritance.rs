//! The entries that the table of a volume has from its last owner.

use super::{Entry, Inner, InodeEntry, Key, OpenFile, Records, RecordsOf, Table};
use dunlin_files::local::Inode;
use dunlin_files::wire::ROOT;
use dunlin_sys::mutex::lock;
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
        !lock(&self.inner).openings.is_empty()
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

    pub fn inherit_holder(&self, holder: u64) {
        lock(&self.inner).holders.insert(holder);
    }

    pub fn inherit_node(&self, number: u64, node: InodeEntry, holds: Holds) -> Result<()> {
        let mut inner = lock(&self.inner);
        let entry = inner.inherit(node, holds)?;
        inner.numbers.insert(entry.value.key, number);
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
