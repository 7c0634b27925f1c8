//! The nodes and openings that the server keeps, and who holds them.
//!
//! A *holder* is a client, or a connection of the daemon that has lent files for a move. An entry is closed when nobody
//! holds it. Closing may block, so it never happens under the lock.

mod inheritance;
mod numbering;
mod subvolumes;
mod tops;

pub use inheritance::Holds;
pub use numbering::Numbering;

use super::blocker::OpenBlocker;
use super::rhythm::Rhythm;
use dunlin_files::local::Inode;
use dunlin_files::wire::{FIRST_SCAFFOLD, ROOT};
use dunlin_sys::description_locks::marks::Mark;
use dunlin_sys::holders::{Descriptor, FileId};
use dunlin_sys::inspect::same_description;
use dunlin_sys::mutex::lock;
use dunlin_sys::stat_shim::tags;
use rustix::fs::{AtFlags, FileType, Statx, StatxFlags, statx};
use rustix::io::{Errno, Result};
use rustix::process::{Resource, getrlimit};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};

/// A user other than root may cause one in so many of the descriptors that the service can have.
const SHARES: u64 = 3;

/// A file of any type.
pub(crate) struct InodeEntry {
    /// Opened with O_PATH. It keeps the inode number from being used again.
    pub file: OwnedFd,
    pub kind: FileType,
    pub key: Key,
}

/// Identifies a file. Another mount of it has other flags, so it is another node.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    pub mount: u64,
    file: Inode,
    /// For the top directory of a mount: the tag of its name. Linux gives the other numbers to the next mount.
    top: Option<u64>,
}

impl Key {
    pub fn inode(self) -> Inode {
        self.file
    }
}

/// An open file description.
pub(crate) struct OpenFile {
    pub file: OwnedFd,
    pub node: u64,
    /// Held by whoever uses the offset of the description.
    pub offset: Mutex<()>,
    /// Keeps writers out while a client reads from its cache. It comes with the version of the content.
    pub lease: Mutex<Option<(Arc<Lease>, u64)>>,
    pub rhythm: Mutex<Rhythm>,
    /// Whether each write must reach its file server at once, because its program opens the file through another client.
    pub writes_through: AtomicBool,
    /// Whether a program has brought it, or a lock of it was ever asked for.
    pub may_have_locks: AtomicBool,
    /// Whether it is known to have had a lock of its own.
    pub was_locked: AtomicBool,
    /// Whether the daemon has taken it for a program of this node.
    pub was_reclaimed: AtomicBool,
    pub unlisted: Mutex<Option<super::positions::Unlisted>>,
    inode: OnceLock<Inode>,
}

impl OpenFile {
    fn new(file: OwnedFd, node: u64) -> OpenFile {
        OpenFile {
            file,
            node,
            offset: Mutex::default(),
            lease: Mutex::default(),
            rhythm: Mutex::default(),
            writes_through: AtomicBool::new(false),
            may_have_locks: AtomicBool::new(false),
            was_locked: AtomicBool::new(false),
            was_reclaimed: AtomicBool::new(false),
            unlisted: Mutex::default(),
            inode: OnceLock::new(),
        }
    }

    pub fn inode(&self) -> Result<Inode> {
        match self.inode.get() {
            Some(known) => Ok(*known),
            None => stat_of(&self.file).map(|stat| *self.inode.get_or_init(|| Inode::of(&stat))),
        }
    }
}

/// A read lease of this node's kernel. It has a description of its own, because that of an opening may go to a program.
pub(crate) struct Lease {
    pub file: OwnedFd,
    pub node: u64,
    /// It holds up the writers of the file before they meet the lease.
    pub blocker: Mutex<Option<Arc<OpenBlocker>>>,
}

/// The holder, the node and the process of record locks.
pub(super) type RecordsOf = (u64, u64, u64);

#[derive(Clone)]
pub(crate) struct Records {
    pub file: Arc<OwnedFd>,
    /// The PID of their process in the nest.
    pub pid: Option<i32>,
    /// The [mark](crate::pids::mark) of their file, if that process is on another node.
    mark: Option<Arc<OwnedFd>>,
}

pub(crate) struct Table {
    root: Arc<InodeEntry>,
    share: u64,
    inner: Mutex<Inner>,
    subvolumes: Option<subvolumes::Subvolumes>,
}

#[derive(Default)]
struct Inner {
    holders: HashSet<u64>,
    nodes: HashMap<u64, Entry<InodeEntry>>,
    numbers: HashMap<Key, u64>,
    numbering: Arc<Numbering>,
    tops: tops::Tops,
    openings: HashMap<u64, Entry<OpenFile>>,
    /// A description of ours for each process with record locks. It has them as locks of its own (F_OFD_SETLK).
    records: HashMap<RecordsOf, Records>,
    /// How many entries each user has caused.
    used: HashMap<u32, u64>,
}

struct Entry<T> {
    value: Arc<T>,
    user: u32,
    /// How often each holder holds it.
    holds: BTreeMap<u64, u64>,
    /// Of an opening: the holder that has brought its description, unless another has lent that too.
    only_lender: Option<u64>,
}

impl<T> Entry<T> {
    fn new(value: T, user: u32) -> Entry<T> {
        let (value, holds) = (Arc::new(value), BTreeMap::new());
        Entry {
            value,
            user,
            holds,
            only_lender: None,
        }
    }

    fn hold(&mut self, holder: u64) {
        *self.holds.entry(holder).or_default() += 1;
    }

    /// Returns whether nobody holds it any more.
    fn release(&mut self, holder: u64, times: u64) -> bool {
        match self.holds.get_mut(&holder) {
            Some(count) if *count > times => *count -= times,
            _ => drop(self.holds.remove(&holder)),
        }
        self.holds.is_empty()
    }
}

impl InodeEntry {
    /// Returns the node with the present attributes of its file.
    pub fn of(file: OwnedFd) -> Result<(InodeEntry, Statx)> {
        let stat = stat_of(&file)?;
        let key = Key {
            mount: stat.stx_mnt_id,
            file: Inode::of(&stat),
            top: tops::mark_of(&file, &stat),
        };
        let kind = FileType::from_raw_mode(stat.stx_mode.into());
        Ok((InodeEntry { file, kind, key }, stat))
    }
}

pub(super) fn stat_of(file: &OwnedFd) -> Result<Statx> {
    let how = AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW;
    statx(file, "", how, StatxFlags::BASIC_STATS | StatxFlags::MNT_ID)
}

impl Table {
    pub(super) fn new(root: OwnedFd) -> Result<Table> {
        Ok(Table {
            root: Arc::new(InodeEntry::of(root)?.0),
            share: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / SHARES,
            inner: Mutex::default(),
            subvolumes: None,
        })
    }

    /// How many descriptors one user may cause.
    pub(super) fn share(&self) -> u64 {
        self.share
    }

    /// A new holder. Its number is random.
    pub fn add_holder(&self) -> u64 {
        let holder = dunlin_sys::random();
        lock(&self.inner).holders.insert(holder);
        holder
    }

    pub(super) fn has_holder(&self, holder: u64) -> bool {
        lock(&self.inner).holders.contains(&holder)
    }

    /// Lets go of everything that a holder holds.
    pub fn remove_holder(&self, holder: u64) {
        let mut inner = lock(&self.inner);
        inner.holders.remove(&holder);
        let records: Vec<_> = inner.records.extract_if(|of, _| of.0 == holder).collect();
        let openings = Vec::from_iter(inner.openings.keys().copied());
        let openings = Vec::from_iter(
            openings
                .into_iter()
                .filter_map(|it| inner.release_opening(holder, it, u64::MAX)),
        );
        let nodes = Vec::from_iter(inner.nodes.keys().copied());
        let nodes = Vec::from_iter(
            nodes
                .into_iter()
                .filter_map(|it| inner.release_node(holder, it, u64::MAX)),
        );
        drop(inner);
        drop((records, openings, nodes));
    }

    /// Holds the node of a file once more, and returns its number.
    pub fn add_node(&self, holder: u64, user: u32, node: InodeEntry) -> Result<u64> {
        if node.key == self.root.key {
            return Ok(ROOT);
        }
        let key = node.key;
        self.hold_file(holder, user, node)
            .inspect(|number| self.close_top(*number, key))
    }

    fn hold_file(&self, holder: u64, user: u32, node: InodeEntry) -> Result<u64> {
        let tagged = tops::number_of(node.key).or_else(|| self.number_in_subvolume(node.key));
        let mut inner = lock(&self.inner);
        if let Some(number) = inner.numbers.get(&node.key).copied() {
            return inner.hold_node(holder, number).map(|()| number);
        }
        inner.charge(holder, user, self.share)?;
        // Programs compare inode numbers, and SQLite stops writing if that of its file has changed.
        let mut number = tagged.unwrap_or(inner.numbering.of(node.key.file));
        while number <= ROOT || number >= FIRST_SCAFFOLD || inner.nodes.contains_key(&number) {
            number = number.wrapping_add(tags::of_device(node.key.file.0));
        }
        inner.numbers.insert(node.key, number);
        inner.nodes.entry(number).or_insert(Entry::new(node, user)).hold(holder);
        Ok(number)
    }

    /// Holds the node of a file of the nest that a moving process uses.
    pub fn lend_node(&self, holder: u64, file: OwnedFd) -> Result<u64> {
        let (node, mount) = (InodeEntry::of(file)?.0, self.root.key.mount);
        // A volume is one mount. A file of its plain directory comes on another if no path leads to it.
        let twin = lock(&self.inner).numbers.get(&Key { mount, ..node.key }).copied();
        match twin.filter(|it| !self.is_of_file_root() && self.hold_node(holder, *it).is_ok()) {
            Some(number) => Ok(number),
            None => self.add_node(holder, 0, node),
        }
    }

    pub(super) fn hold_node(&self, holder: u64, number: u64) -> Result<()> {
        match number {
            ROOT => Ok(()),
            _ => lock(&self.inner).hold_node(holder, number),
        }
    }

    pub(super) fn forget(&self, holder: u64, nodes: &[(u64, u64)]) {
        let mut inner = lock(&self.inner);
        let closed = Vec::from_iter(
            nodes
                .iter()
                .filter_map(|(node, times)| inner.release_node(holder, *node, *times)),
        );
        drop(inner);
        drop(closed);
    }

    /// A node that this holder holds.
    pub(super) fn node(&self, holder: u64, number: u64) -> Result<Arc<InodeEntry>> {
        self.find_node(number, |entry| entry.holds.contains_key(&holder))
    }

    /// A node that anybody holds.
    pub fn any_node(&self, number: u64) -> Result<Arc<InodeEntry>> {
        self.find_node(number, |_| true)
    }

    fn find_node(&self, number: u64, is_meant: impl Fn(&Entry<InodeEntry>) -> bool) -> Result<Arc<InodeEntry>> {
        if number == ROOT {
            return Ok(self.root.clone());
        }
        let inner = lock(&self.inner);
        let entry = inner.nodes.get(&number).filter(|entry| is_meant(entry));
        let node = entry.ok_or(Errno::STALE)?.value.clone();
        let Some(path) = inner.tops.closed.get(&number).cloned() else {
            return Ok(node);
        };
        drop(inner);
        self.open_top(node.key, &path).map(Arc::new).ok_or(Errno::STALE)
    }

    /// Holds a new opening of a node, and returns its number.
    pub(super) fn add_opening(&self, holder: u64, user: u32, node: u64, file: OwnedFd) -> Result<u64> {
        let number = dunlin_sys::random() | 1;
        let mut inner = lock(&self.inner);
        inner.charge(holder, user, self.share)?;
        let entry = Entry::new(OpenFile::new(file, node), user);
        inner.openings.entry(number).or_insert(entry).hold(holder);
        Ok(number)
    }

    /// Holds the opening of a description that a moving process has. A description has only one number at a time.
    pub fn lend_opening(&self, holder: u64, node: u64, file: OwnedFd) -> Result<u64> {
        let own = std::process::id() as i32;
        let is_it = |known: &OpenFile| {
            known.node == node && same_description((own, own), (known.file.as_raw_fd(), file.as_raw_fd())) == Ok(true)
        };
        let mut inner = lock(&self.inner);
        if let Some((number, entry)) = inner.openings.iter_mut().find(|(_, entry)| is_it(&entry.value)) {
            entry.hold(holder);
            entry.only_lender.take_if(|lender| *lender != holder);
            return Ok(*number);
        }
        drop(inner);
        let number = self.add_opening(holder, 0, node, file)?;
        if let Some(entry) = lock(&self.inner).openings.get_mut(&number) {
            entry.only_lender = Some(holder);
        }
        Ok(number)
    }

    /// Lets go of the openings of a move that is given up. Those that nobody else has lent are closed at once. Their other holder
    /// is the destination, which may learn of the end only after the program has closed them.
    pub fn close_lent(&self, lender: u64) {
        let mut inner = lock(&self.inner);
        for entry in inner.openings.values_mut() {
            if entry.only_lender == Some(lender) {
                entry.holds.clear();
            }
        }
        let numbers = Vec::from_iter(inner.openings.keys().copied());
        let release = |number| inner.release_opening(lender, number, u64::MAX);
        let closed = Vec::from_iter(numbers.into_iter().filter_map(release));
        drop(inner);
        drop(closed);
    }

    /// Holds all these openings once more, or none.
    pub(super) fn adopt(&self, holder: u64, openings: &[u64]) -> Result<()> {
        let mut inner = lock(&self.inner);
        if !inner.holders.contains(&holder) || !openings.iter().all(|it| inner.openings.contains_key(it)) {
            return Err(Errno::STALE);
        }
        for number in openings {
            inner.openings.entry(*number).and_modify(|entry| entry.hold(holder));
        }
        Ok(())
    }

    pub(super) fn close(&self, holder: u64, opening: u64) {
        let closed = lock(&self.inner).release_opening(holder, opening, 1);
        drop(closed);
    }

    /// An opening that anybody holds. The numbers are random, so none of an earlier server is found.
    pub fn opening(&self, number: u64) -> Result<Arc<OpenFile>> {
        let inner = lock(&self.inner);
        inner
            .openings
            .get(&number)
            .map(|entry| entry.value.clone())
            .ok_or(Errno::IO)
    }

    /// An opening that this holder holds. A node that was called dead has lost its locks, and must not write any more.
    pub(super) fn held_opening(&self, holder: u64, number: u64) -> Result<Arc<OpenFile>> {
        let inner = lock(&self.inner);
        let entry = inner
            .openings
            .get(&number)
            .filter(|entry| entry.holds.contains_key(&holder));
        entry.map(|entry| entry.value.clone()).ok_or(Errno::IO)
    }

    /// The descriptors that the openings and the record locks have of some files.
    pub fn descriptors(&self, is_wanted: impl Fn(FileId) -> bool) -> HashMap<FileId, Vec<Descriptor>> {
        let inner = lock(&self.inner);
        let is_of = |node| {
            inner
                .nodes
                .get(&node)
                .map(|it| it.value.key.inode())
                .is_some_and(|it| is_wanted((it.0, it.1)))
        };
        let openings = inner
            .openings
            .values()
            .filter(|it| is_of(it.value.node))
            .map(|it| Descriptor::own(&it.value.file));
        let records = inner
            .records
            .iter()
            .filter(|(of, _)| is_of(of.1))
            .map(|(_, it)| Descriptor::own(&it.file));
        let mut all: HashMap<FileId, Vec<Descriptor>> = HashMap::new();
        openings
            .chain(records)
            .flatten()
            .for_each(|it| all.entry(it.file).or_default().push(it));
        all
    }

    pub(super) fn records(&self, of: RecordsOf) -> Option<Arc<OwnedFd>> {
        lock(&self.inner).records.get(&of).map(|it| it.file.clone())
    }

    /// The record locks of all processes on a file.
    pub(super) fn records_on(&self, file: Inode) -> Vec<(RecordsOf, Records)> {
        let inner = lock(&self.inner);
        let file_of = |node| inner.nodes.get(&node).map(|it| it.value.key.file);
        let same = inner.records.iter().filter(|(of, _)| file_of(of.1) == Some(file));
        same.map(|(of, it)| (*of, it.clone())).collect()
    }

    pub(super) fn pid_of(&self, of: RecordsOf) -> Option<i32> {
        lock(&self.inner).records.get(&of)?.pid
    }

    /// A PID that is known stays.
    pub(super) fn set_records(&self, of: RecordsOf, file: Arc<OwnedFd>, pid: Option<i32>) {
        let mut inner = lock(&self.inner);
        let closed = inner.records.remove(&of);
        if inner.holders.contains(&of.0) {
            let pid = closed.as_ref().and_then(|it| it.pid).or(pid);
            let mark = closed.as_ref().and_then(|it| it.mark.clone());
            inner.records.insert(of, Records { file, pid, mark });
        }
        drop(inner);
        drop(closed);
    }

    /// `inode` is the number that the programs of this node see.
    pub(super) fn mark_records(&self, of: RecordsOf, inode: u64) {
        if let Some(records) = lock(&self.inner).records.get_mut(&of).filter(|it| it.mark.is_none()) {
            records.mark = crate::pids::mark(Mark::Inode(inode)).map(Arc::new);
        }
    }

    pub(super) fn remove_records(&self, of: RecordsOf) {
        let closed = lock(&self.inner).records.remove(&of);
        drop(closed);
    }

    /// Gives the copy of a moved process the record locks of its original. That has the same PID and the same opening, on
    /// another node.
    pub(super) fn pass_records(&self, to: RecordsOf, pid: i32, opening: u64) {
        let Inner { records, openings, .. } = &mut *lock(&self.inner);
        let Some(Entry { holds, .. }) = openings
            .get(&opening)
            .filter(|it| it.holds.len() > 1 && !records.contains_key(&to))
        else {
            return;
        };
        let is_original = |of: &RecordsOf, it: &mut Records| {
            (of.1, it.pid) == (to.1, Some(pid)) && of.0 != to.0 && holds.contains_key(&of.0)
        };
        let found = records.extract_if(is_original).next();
        records.extend(found.map(|(_, it)| (to, it)));
    }
}

impl Inner {
    fn charge(&mut self, holder: u64, user: u32, share: u64) -> Result<()> {
        if !self.holders.contains(&holder) {
            return Err(Errno::IO);
        }
        let used = self.used.entry(user).or_default();
        if user != 0 && *used >= share {
            return Err(Errno::NFILE);
        }
        *used += 1;
        Ok(())
    }

    fn refund(&mut self, user: u32) {
        self.used.entry(user).and_modify(|used| *used -= 1);
    }

    fn hold_node(&mut self, holder: u64, number: u64) -> Result<()> {
        let entry = self.nodes.get_mut(&number).filter(|_| self.holders.contains(&holder));
        entry.ok_or(Errno::STALE)?.hold(holder);
        Ok(())
    }

    fn release_node(&mut self, holder: u64, number: u64, times: u64) -> Option<Arc<InodeEntry>> {
        self.nodes.get_mut(&number)?.release(holder, times).then_some(())?;
        let entry = self.nodes.remove(&number)?;
        if self.numbers.get(&entry.value.key) == Some(&number) {
            self.numbers.remove(&entry.value.key);
        }
        self.tops.closed.remove(&number);
        self.refund(entry.user);
        Some(entry.value)
    }

    fn release_opening(&mut self, holder: u64, number: u64, times: u64) -> Option<Arc<OpenFile>> {
        self.openings.get_mut(&number)?.release(holder, times).then_some(())?;
        let entry = self.openings.remove(&number)?;
        self.refund(entry.user);
        Some(entry.value)
    }
}
