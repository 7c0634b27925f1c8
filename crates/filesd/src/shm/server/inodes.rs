//! The inodes that the kernel remembers, and their attributes.

use super::{CallContext, Server, Step};
use dunlin_files::errno;
use dunlin_files::local::{attributes_of, stat_at};
use dunlin_files::shm::service::DAEMON;
use dunlin_files::shm::service::HANDLE_OF;
use dunlin_files::shm::store::{self, OWN_ATTRIBUTES, Store, handle_of, label_of};
use dunlin_files::shm::wire::{EntryAccess, EntryEdit, EntryFacts, FileExtent, Label, ShmCall, StoreHandle};
use dunlin_files::wire::{NodeAttributes, ROOT};
use dunlin_proto::form;
use dunlin_sys::mutex::lock;
use rustix::fs::{self, FileType};
use rustix::io::{Errno, Result};
use std::collections::{BTreeMap, HashMap};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Each stub takes a descriptor. The oldest gives way, and the kernel then looks its name up again.
const MAX_STUBS: usize = 2048;
/// The most inodes that are kept alive for the kernel, and for how long after a lookup.
const MAX_KEPT: usize = 256;
pub(in crate::shm) const KEPT_FOR: Duration = Duration::from_secs(1);

struct Kept {
    _file: OwnedFd,
    since: Instant,
    /// If the kernel has removed its last name, it tells when it is done with it.
    is_removed: bool,
}

struct Stub {
    file: Arc<OwnedFd>,
    path: Vec<u8>,
    facts: EntryFacts,
    /// The rights of its directories, by which the kernel has allowed its lookups.
    above: Vec<EntryAccess>,
}

pub(super) struct Inodes {
    /// Each with the kernel's count of lookups.
    handles: HashMap<u64, (StoreHandle, u64)>,
    /// Those that the kernel may remember from an earlier service. Their counts are unknown.
    inherited: HashMap<u64, StoreHandle>,
    stubs: BTreeMap<u64, Stub>,
    /// A handle does not keep its inode. But a call must find the one that it has looked up, also if that has been replaced.
    kept: HashMap<u64, Kept>,
}

impl Inodes {
    pub fn new(store: &Store, is_successor: bool) -> Result<Inodes> {
        let named = is_successor.then(|| store.walk()).into_iter().flatten().flatten();
        let handle = |path: &[u8]| store.open(path).and_then(|it| handle_of(&it)).ok();
        Ok(Inodes {
            handles: HashMap::from([(ROOT, (handle_of(&store.0)?, 1))]),
            inherited: named.filter_map(|it| Some((it.inode, handle(&it.name)?))).collect(),
            stubs: BTreeMap::new(),
            kept: HashMap::new(),
        })
    }

    pub fn inherit(&mut self, node: u64, handle: StoreHandle) {
        self.inherited.insert(node, handle);
    }
}

impl Server {
    pub(super) fn handle(&self, node: u64) -> Result<StoreHandle> {
        let inodes = lock(&self.inodes);
        let known = inodes.handles.get(&node).map(|(handle, _)| handle);
        known.or(inodes.inherited.get(&node)).cloned().ok_or(Errno::STALE)
    }

    pub fn file(&self, node: u64) -> Result<OwnedFd> {
        self.store.find(&self.handle(node)?)
    }

    /// Counts a lookup.
    pub(super) fn enter(&self, file: &OwnedFd) -> Result<NodeAttributes> {
        let (found, handle) = (self.describe(file)?, handle_of(file)?);
        let mut inodes = lock(&self.inodes);
        let count = inodes.handles.get(&found.node).map_or(0, |(_, count)| *count);
        inodes.handles.insert(found.node, (handle, count + 1));
        drop(inodes);
        self.keep(found.node, file.try_clone().map_err(errno)?, false);
        Ok(found)
    }

    pub(super) fn keep(&self, node: u64, file: OwnedFd, is_removed: bool) {
        let mut inodes = lock(&self.inodes);
        if inodes.handles.contains_key(&node) {
            inodes.kept.insert(
                node,
                Kept {
                    _file: file,
                    since: Instant::now(),
                    is_removed,
                },
            );
        }
        if inodes.kept.len() > MAX_KEPT
            && let Some((&oldest, _)) = inodes.kept.iter().min_by_key(|(_, it)| it.since)
        {
            inodes.kept.remove(&oldest);
        }
    }

    /// Must be called regularly, so that a file that another node has removed is freed.
    pub fn release_kept(&self) {
        let is_old = |_: &u64, it: &mut Kept| !it.is_removed && it.since.elapsed() > KEPT_FOR;
        let old: Vec<_> = lock(&self.inodes).kept.extract_if(is_old).collect();
        drop(old);
    }

    /// Counts a lookup of another node's file. The rights of a stub never change, because the kernel may have checked them.
    pub(super) fn enter_stub(
        &self,
        path: Vec<u8>,
        facts: EntryFacts,
        above: Vec<EntryAccess>,
    ) -> Result<NodeAttributes> {
        let mut inodes = lock(&self.inodes);
        let is_unused = |file: &OwnedFd| matches!(label_of(file), Ok(Some(Label::Stub(_))));
        let fits = |stub: &&Stub| {
            stub.path == path
                && stub.facts.access == facts.access
                && facts.may_be(&stub.facts.identity)
                && stub.above == above
                && is_unused(&stub.file)
        };
        let file = match inodes.stubs.values().rfind(fits) {
            Some(stub) => stub.file.clone(),
            None => Arc::new(self.store.make_stub(&path, &facts)?),
        };
        if inodes.stubs.len() >= MAX_STUBS {
            inodes.stubs.pop_first();
        }
        inodes.stubs.insert(
            fs::fstat(&file)?.st_ino,
            Stub {
                file: file.clone(),
                path,
                facts,
                above,
            },
        );
        drop(inodes);
        self.enter(&file)
    }

    /// The rights of the directory at a path, and of those above it. The root is open to all.
    pub(super) fn rights_down_to(&self, directory: &[u8]) -> Result<Vec<EntryAccess>> {
        std::iter::successors(Some(directory), |&it| Some(store::split(it).0))
            .take_while(|it| !it.is_empty())
            .map(|it| Ok(EntryFacts::of(&self.store.open(it)?)?.access))
            .collect()
    }

    /// A stub leads to whichever file has its path, and O_PATH keeps it without a lookup. So it is stale once its directories
    /// have other rights.
    pub(super) fn check_stub(&self, file: &OwnedFd, path: &[u8]) -> Result<()> {
        let (node, now) = (fs::fstat(file)?.st_ino, self.rights_down_to(store::split(path).0));
        let is_fresh = lock(&self.inodes)
            .stubs
            .get(&node)
            .is_some_and(|it| now.as_ref() == Ok(&it.above));
        // Another call may just have made it a replica.
        match is_fresh || !matches!(label_of(file)?, Some(Label::Stub(_))) {
            true => Ok(()),
            false => Err(Errno::STALE),
        }
    }

    /// A stub that has become a replica must not keep its pages.
    pub(super) fn release_stub(&self, node: u64) {
        lock(&self.inodes).stubs.remove(&node);
    }

    pub fn forget(&self, node: u64, times: u64) {
        let mut inodes = lock(&self.inodes);
        match inodes.handles.get_mut(&node) {
            Some((_, count)) if *count > times => *count -= times,
            _ => {
                let gone = (
                    inodes.handles.remove(&node),
                    inodes.stubs.remove(&node),
                    inodes.kept.remove(&node),
                );
                drop((inodes, gone));
            }
        }
    }

    pub fn attributes(&self, node: u64) -> Result<NodeAttributes> {
        self.describe(&self.file(node)?)
    }

    fn describe(&self, file: &OwnedFd) -> Result<NodeAttributes> {
        // A file is shortened before it loses its label, and lengthened after it has got one.
        let (before, found) = (label_of(file)?, attributes_of(&stat_at(file, b"")?));
        // Programs take a file with few blocks for a sparse one, and a new ctime for a change.
        let shown = |extent: &FileExtent, links| NodeAttributes {
            size: extent.length,
            blocks: extent.length.div_ceil(512).next_multiple_of(8),
            times: [found.times[0], extent.modified, extent.modified],
            links,
            ..found
        };
        match label_of(file)?.or(before) {
            Some(Label::Segment(extent)) => Ok(shown(&extent, found.links)),
            Some(Label::Stub(_)) => {
                let inodes = lock(&self.inodes);
                let facts = &inodes.stubs.get(&found.node).ok_or(Errno::STALE)?.facts;
                Ok(shown(&facts.extent, facts.links))
            }
            Some(Label::Dropped) => Err(Errno::STALE),
            // A replica that comes or goes is no change. One link means that the number of subdirectories is unknown.
            Some(Label::Public) if FileType::from_raw_mode(found.mode) == FileType::Directory => Ok(NodeAttributes {
                links: found.links.min(1),
                size: dunlin_sys::PAGE,
                times: [found.times[0], found.times[1], found.times[1]],
                ..found
            }),
            Some(Label::Public | Label::Held) | None => Ok(found),
        }
    }
}

impl CallContext<'_> {
    pub fn edit(&mut self, node: u64, edit: &EntryEdit) -> Result<()> {
        let file = self.server.file(node)?;
        self.carry_out(|it| match it.label(&file)? {
            None => edit.apply(&file).map(Step::Done),
            Some(_) => Ok(Step::Ask(ShmCall::Edit(handle_of(&file)?, edit.clone()))),
        })
    }

    pub fn get_extended(&self, node: u64, name: &[u8]) -> Result<Vec<u8>> {
        let text = str::from_utf8(name).unwrap_or_default();
        if let Some(wanted) = text.strip_prefix(HANDLE_OF) {
            drop(self.server.unlabelled.write());
            return form::encode(&self.server.handle(wanted.parse().unwrap_or(0))?).map_err(errno);
        }
        match text {
            DAEMON => {
                // A child of the last daemon may still have the connection.
                self.server.monopoly.end();
                self.server.line.meet(self.caller).map(|()| Vec::new())
            }
            _ if text.starts_with(OWN_ATTRIBUTES) => self.server.locks.attribute(node, text),
            _ => store::extended(&self.server.file(node)?, Some(name)),
        }
    }

    pub fn list_extended(&self, node: u64) -> Result<Vec<u8>> {
        let hidden = if self.caller.user == 0 {
            OWN_ATTRIBUTES
        } else {
            "trusted."
        };
        let all = store::extended(&self.server.file(node)?, None)?;
        let names = all.split_inclusive(|byte| *byte == 0);
        Ok(names
            .filter(|name| !name.starts_with(hidden.as_bytes()))
            .flatten()
            .copied()
            .collect())
    }
}
