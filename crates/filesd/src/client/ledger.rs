//! Keeps account of what the kernel may have cached. It makes no system call.

use super::listings::Listings;
use super::prefetches::Prefetches;
use super::spares::{Purpose, Spares};
use dunlin_files::wire::{Changes, EntryName, Grant, NodeAttributes, Stamp};
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// A thread takes the reply to its request within this time.
pub(super) const TAKEN_WITHIN: Duration = Duration::from_secs(1);
/// How long the kernel may keep a grant. It is told to drop it much earlier.
pub(super) const LIMIT: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(crate) struct Ledger {
    /// The last changes that have come. `None` while the view does not follow.
    received: Option<Stamp>,
    /// The last changes that the kernel has dropped. `None` while it has nothing cached.
    dropped: Option<Stamp>,
    /// The count of `dropped` at the last heartbeat.
    settled: u64,
    nodes: HashMap<u64, Granted>,
    /// How many nodes and names were granted to this follower, and how many may be.
    used: usize,
    room: usize,
    /// The version of the pages of each file.
    contents: HashMap<u64, u64>,
    /// The handles of each regular file.
    open: HashMap<u64, HashMap<u64, Reading>>,
    threads: HashMap<u32, Walker>,
    /// How often this node has renamed something. A lookup that a rename has overtaken must not be cached.
    pub(super) renames: u64,
    pub(super) prefetches: Prefetches,
    pub(super) spares: Spares,
    pub(super) listings: Listings,
}

struct Granted {
    has_attributes: bool,
    names: HashSet<Vec<u8>>,
    last: Instant,
}

impl Granted {
    /// The kernel must drop the attributes, and these names.
    fn lose(&mut self, node: u64, names: Vec<Vec<u8>>) -> Stale {
        Stale {
            node,
            attributes: std::mem::take(&mut self.has_attributes),
            names,
            is_recent: self.last.elapsed() < TAKEN_WITHIN,
        }
    }
}

/// How the kernel reads through a handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reading {
    /// It asks for each read.
    Direct,
    /// The same, and it can write.
    Writing,
    /// It uses its pages, and the server keeps writers out.
    Leased,
    /// It uses its pages, but asks for the attributes before each read.
    Recalled,
}

/// What is known of the paths that a thread walks.
#[derive(Clone, Copy)]
enum Walker {
    /// They have begun after this count of changes was dropped.
    After(u64),
    /// The kernel walks its path again, and looks up each name.
    Retries,
    /// That walk has met a missing name. It has ended, unless it is to make the name.
    MayMake,
}

/// What the kernel must drop of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stale {
    pub node: u64,
    pub attributes: bool,
    pub names: Vec<Vec<u8>>,
    /// Whether a reply about it may be on its way. The kernel would take that after the invalidation.
    pub is_recent: bool,
}

impl Ledger {
    /// The version of a file's content, if this grant of it holds.
    pub fn accept_content(&self, node: u64, grant: Option<Grant>) -> Option<u64> {
        self.accept(grant)?
            .content
            .filter(|_| !self.has_handle(node, Reading::Writing))
    }

    /// The grant, if it holds. A change that has overtaken it may be of its node.
    pub fn accept(&self, grant: Option<Grant>) -> Option<Grant> {
        grant.filter(|it| Some(it.stamp) == self.received && !self.is_full())
    }

    pub fn follows(&self) -> bool {
        self.received.is_some()
    }

    pub fn is_full(&self) -> bool {
        self.used > self.room
    }

    /// How many more nodes and names may be granted.
    pub fn room(&self) -> usize {
        self.room.saturating_sub(self.used)
    }

    /// Keeps the files of a directory for the lookups to come. `epoch` is from [`Prefetches::count`].
    pub fn add_prefetch(&mut self, directory: u64, epoch: u64, files: Vec<(Vec<u8>, NodeAttributes)>) {
        let holds = files.iter().all(|(_, found)| self.accept(found.grant).is_some());
        let (open, closed) = files
            .into_iter()
            .partition::<Vec<_>, _>(|(_, found)| self.is_open(found.node));
        self.used += closed.len();
        self.prefetches.add(directory, None, open);
        self.prefetches.add(directory, holds.then_some(epoch), closed);
    }

    /// Notes a new opening, if it may serve the next open(2) too.
    pub fn add_spare(&mut self, node: u64, opening: u64, purpose: Purpose, grant: Option<Grant>) {
        if let Some(grant) = self.accept(grant).filter(|it| it.opening) {
            // It costs the server one descriptor, and its lease another.
            self.used += 2;
            self.spares.add(node, opening, purpose, grant);
        }
    }

    /// Answers an open(2) with a spare.
    pub fn take_spare(&mut self, node: u64, purpose: Purpose, thread: u32) -> Option<(u64, Grant)> {
        let stamp = self.stamp_for(thread)?;
        let (opening, grant) = self.spares.take(node, purpose)?;
        Some((opening, Grant { stamp, ..grant }))
    }

    /// Returns whether the opening of a closed handle stays as a spare.
    pub fn keep_spare(&mut self, node: u64, opening: u64) -> bool {
        self.spares.keep(node, opening)
    }

    /// The stamp for an answer without a call. A thread that has got ESTALE needs the server's answer.
    fn stamp_for(&self, thread: u32) -> Option<Stamp> {
        self.received
            .filter(|_| !matches!(self.threads.get(&thread), Some(Walker::Retries | Walker::MayMake)))
    }

    /// Answers a lookup from a prefetch.
    pub fn prefetched(&mut self, at: &EntryName, thread: u32) -> Option<NodeAttributes> {
        let stamp = self.stamp_for(thread)?;
        let found = self.prefetches.take(at)?;
        let grant = found.grant.map(|grant| Grant { stamp, ..grant });
        Some(NodeAttributes { grant, ..found })
    }

    pub fn add_name(&mut self, directory: u64, name: &[u8]) {
        self.used += usize::from(self.granted(directory).names.insert(name.to_vec()));
    }

    /// The kernel may take the grant of a name along to the new one.
    pub fn note_rename(&mut self, names: &[EntryName]) {
        self.renames += 1;
        if self.follows() {
            names.iter().for_each(|at| self.add_name(at.parent, &at.name));
        }
    }

    /// Returns whether the kernel may keep the attributes.
    pub fn add_attributes(&mut self, node: u64) -> bool {
        let may = self.may_keep_attributes(node);
        if may {
            self.granted(node).has_attributes = true;
        }
        may
    }

    /// Notes a handle. Returns whether the kernel must drop the attributes.
    pub fn open_direct(&mut self, node: u64, handle: u64, writes: bool) -> bool {
        let is_first = !self.is_open(node);
        self.prefetches.distrust(node);
        if writes {
            self.forget(node);
            self.end_leases(node);
        }
        let reading = if writes { Reading::Writing } else { Reading::Direct };
        self.open.entry(node).or_default().insert(handle, reading);
        self.lose_attributes(node) || is_first
    }

    /// Notes a lease for a handle. Returns whether the kernel's pages are of this version.
    pub fn lease(&mut self, node: u64, handle: u64, version: u64) -> bool {
        self.open.entry(node).or_default().insert(handle, Reading::Leased);
        let is_known = self.contents.get(&node) == Some(&version);
        if !is_known {
            self.forget(node);
        }
        is_known
    }

    /// The kernel has dropped the pages of a file, and will read them anew.
    pub fn emptied(&mut self, node: u64, handle: u64, version: u64) {
        if self.reading(node, handle) == Some(Reading::Leased) {
            self.contents.insert(node, version);
        }
    }

    /// Returns whether the kernel must drop the attributes.
    pub fn close(&mut self, node: u64, handle: u64) -> bool {
        self.listings.close(node, handle);
        let Some(handles) = self.open.get_mut(&node) else {
            return false;
        };
        if let Some(Reading::Direct | Reading::Writing) = handles.remove(&handle) {
            self.prefetches.distrust(node);
        }
        if handles.is_empty() {
            self.open.remove(&node);
            return false;
        }
        self.lose_attributes(node)
    }

    /// The version of a file's content, while a lease keeps it.
    pub fn leased_version(&self, node: u64) -> Option<u64> {
        self.contents.get(&node).copied().filter(|_| self.is_leased(node))
    }

    pub fn is_open(&self, node: u64) -> bool {
        self.open.contains_key(&node)
    }

    /// Whether any handle has lost its lease. A mapping may still have its pages.
    pub fn has_recalled(&self, node: u64) -> bool {
        self.has_handle(node, Reading::Recalled)
    }

    /// Whether reads through a handle would use pages that no lease protects.
    pub fn lacks_lease(&self, node: u64, handle: u64) -> bool {
        self.reading(node, handle) == Some(Reading::Recalled) && !self.is_leased(node)
    }

    /// The kernel has no pages of this node any more.
    pub fn forget(&mut self, node: u64) {
        self.contents.remove(&node);
        self.spares.distrust(node);
    }

    pub fn receive(&mut self, changes: &Changes) -> Vec<Stale> {
        (self.received, self.room) = (Some(changes.stamp), changes.room as usize);
        self.dropped.get_or_insert(changes.stamp);
        if changes.nodes.is_empty() && changes.touched.is_empty() {
            self.settled = changes.stamp.changes;
        }
        for node in changes.nodes.iter().chain(&changes.touched) {
            self.forget(*node);
            self.prefetches.distrust(*node);
            self.listings.distrust(*node);
        }
        let mut stale = Vec::from_iter(changes.nodes.iter().filter_map(|node| self.recall(*node)));
        stale.extend(
            changes
                .touched
                .iter()
                .filter_map(|node| Some(self.nodes.get_mut(node)?.lose(*node, Vec::new()))),
        );
        stale
    }

    /// The view follows no more. Pages stay, because their version is compared at the next lease.
    pub fn end(&mut self) -> Vec<Stale> {
        (self.received, self.used) = (None, 0);
        self.prefetches.end();
        self.spares.end();
        self.listings.end();
        let all = Vec::from_iter(self.nodes.keys().chain(self.open.keys()).copied());
        all.into_iter().filter_map(|node| self.recall(node)).collect()
    }

    /// The kernel has dropped all that [`Ledger::receive`] or [`Ledger::end`] has returned.
    pub fn confirm(&mut self) {
        self.dropped = self.received;
        if self.dropped.is_none() {
            self.settled = 0;
            // A second ESTALE would reach the program.
            self.threads.retain(|_, walker| !matches!(walker, Walker::After(_)));
        }
    }

    /// The changes that were dropped before a thread has walked the path of its request. `None` if no cached name was used.
    pub fn known_to(&mut self, thread: u32, makes_name: bool) -> Option<Stamp> {
        let dropped = self.dropped?;
        let changes = match self.threads.insert(thread, Walker::After(dropped.changes)) {
            Some(Walker::Retries) => return None,
            Some(Walker::After(changes)) => changes.max(self.settled),
            Some(Walker::MayMake) if makes_name => return None,
            Some(Walker::MayMake) | None => self.settled,
        };
        Some(Stamp { changes, ..dropped })
    }

    /// The request of a thread has got ESTALE. The kernel tries only once more.
    pub fn retries(&mut self, thread: u32) {
        self.threads.insert(thread, Walker::Retries);
    }

    /// A lookup of a thread has failed.
    pub fn misses(&mut self, thread: u32) {
        if let Some(walker @ Walker::Retries) = self.threads.get_mut(&thread) {
            *walker = Walker::MayMake;
        }
    }

    fn granted(&mut self, node: u64) -> &mut Granted {
        let last = Instant::now();
        let granted = self.nodes.entry(node).or_insert_with(|| {
            self.used += 1;
            Granted {
                has_attributes: false,
                names: HashSet::new(),
                last,
            }
        });
        granted.last = last;
        granted
    }

    fn reading(&self, node: u64, handle: u64) -> Option<Reading> {
        self.open.get(&node)?.get(&handle).copied()
    }

    fn has_handle(&self, node: u64, reading: Reading) -> bool {
        self.open
            .get(&node)
            .is_some_and(|all| all.values().any(|it| *it == reading))
    }

    fn is_leased(&self, node: u64) -> bool {
        self.has_handle(node, Reading::Leased)
    }

    /// The kernel reads and seeks by the size of an open file. It uses its pages without a request while it has that.
    fn may_keep_attributes(&self, node: u64) -> bool {
        !self.is_open(node) || self.is_leased(node)
    }

    /// An invalidation makes the kernel ignore attributes that are on their way. So there is none without need.
    fn lose_attributes(&mut self, node: u64) -> bool {
        let may_keep = self.may_keep_attributes(node);
        let granted = self.nodes.get_mut(&node).filter(|_| !may_keep);
        granted.is_some_and(|it| std::mem::take(&mut it.has_attributes))
    }

    fn end_leases(&mut self, node: u64) {
        for reading in self.open.get_mut(&node).into_iter().flat_map(HashMap::values_mut) {
            if *reading == Reading::Leased {
                *reading = Reading::Recalled;
            }
        }
    }

    fn recall(&mut self, node: u64) -> Option<Stale> {
        self.end_leases(node);
        let mut granted = self.nodes.remove(&node)?;
        let names = granted.names.drain().collect();
        Some(granted.lose(node, names))
    }
}

#[cfg(test)]
mod tests;
