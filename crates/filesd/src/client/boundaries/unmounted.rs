//! Refuses the opens that would go wrong because a view shows a file system as a part of the one above it.

use crate::client::View;
use crate::client::callers::Caller;
use crate::client::handles::Wanted;
use dunlin_files::wire::{EntryName, FileAnswer, FileCall, NodeAttributes, ROOT};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::mounts::{self, MountInfo};
use rustix::fs::OFlags;
use rustix::io::{Errno, Result};
use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

#[derive(Default)]
pub(in crate::client) struct Unmounted {
    /// The nodes with [`NodeAttributes::is_boundary`], each with the path at which it was last located.
    boundaries: Mutex<HashMap<u64, Option<PathBuf>>>,
    /// By node and handle: the index of its device, unless that is the first, and whether a mapping of it can write.
    mappable: Mutex<BTreeMap<(u64, u64), (usize, bool)>>,
}

impl Unmounted {
    pub fn note(&self, found: &NodeAttributes) {
        match found.is_boundary && found.node != ROOT {
            true => _ = lock(&self.boundaries).entry(found.node).or_default(),
            false => _ = lock(&self.boundaries).remove(&found.node),
        }
    }

    /// Notes a handle of a regular file, with the flags of its open(2).
    pub fn open(&self, key: (u64, u64), device: usize, flags: u32) {
        if let Some(writes) = mapping_writes(flags).filter(|_| device > 0) {
            lock(&self.mappable).insert(key, (device, writes));
        }
    }

    pub fn close(&self, node: u64, handle: u64) {
        lock(&self.mappable).remove(&(node, handle));
    }

    /// The handles under other devices whose mappings would miss the stores of a new one, or hide their own from it.
    fn rivals(&self, wanted: Wanted) -> Vec<u64> {
        let (node, mappable) = (wanted.node, lock(&self.mappable));
        let writes = mapping_writes(wanted.flags) == Some(true);
        let all = mappable.range((node, 0)..=(node, u64::MAX));
        let others = all.filter(|(_, it)| it.0 != wanted.device && (it.1 || writes));
        others.map(|(key, _)| key.1).collect()
    }
}

/// Whether a shared mapping of a descriptor with these flags can write. `None` if it cannot be mapped.
fn mapping_writes(flags: u32) -> Option<bool> {
    let access = OFlags::from_bits_retain(flags) & OFlags::ACCMODE;
    (access != OFlags::WRONLY).then_some(access == OFlags::RDWR)
}

impl View {
    /// Each device has a page cache of its own, and FUSE does not report mmap(2). So what may be mapped counts as mapped.
    pub(in crate::client) fn check_open(&self, caller: Caller, wanted: Wanted) -> Result<()> {
        if self
            .boundaries
            .unmounted
            .rivals(wanted)
            .into_iter()
            .any(|it| self.is_alive(it))
        {
            tracing::warn!(
                thread = caller.thread,
                inode = wanted.node,
                "a program cannot open a file that may be mapped under a lost mount"
            );
            return Err(Errno::BUSY);
        }
        match wanted.is_directory {
            true => self.check_boundary(caller, wanted.node),
            false => Ok(()),
        }
    }

    /// A directory at which another file system begins is listed only where it has a device number of its own. Any program may
    /// rely on that number to stay on one file system.
    fn check_boundary(&self, caller: Caller, node: u64) -> Result<()> {
        let (known, thread) = (&self.boundaries.unmounted, caller.thread);
        let Some(last_path) = lock(&known.boundaries).get(&node).cloned() else {
            return Ok(());
        };
        // The daemon opens a directory that a moving process has open already.
        let is_daemon = self.boundaries.daemon.is_ours(caller.process());
        // The usual answer needs no call, so that a cached directory is listed without its node.
        if is_daemon || last_path.is_some_and(|path| has_own_device(caller, &path)) {
            return Ok(());
        }
        let FileAnswer::Bytes(path) = self.ask(FileCall::Locate(node))? else {
            return Err(Errno::IO);
        };
        let path = Path::new(OsStr::from_bytes(&path));
        if has_own_device(caller, path) {
            lock(&known.boundaries).insert(node, Some(path.into()));
            return Ok(());
        }
        tracing::warn!(
            thread,
            ?path,
            "a program cannot list a file system that has no mount on this node; hint: mount it on its own node, or run the program there"
        );
        Err(Errno::XDEV)
    }

    /// The same for rmdir(2). rm(1) tries that on a directory that it cannot open, and Btrfs removes an empty subvolume.
    pub(in crate::client) fn check_removal(&self, caller: Caller, at: &EntryName) -> Result<()> {
        if lock(&self.boundaries.unmounted.boundaries).is_empty() {
            return Ok(());
        }
        match self.ask(FileCall::Lookup(at.clone())).inspect(|it| self.undo(it)) {
            Ok(FileAnswer::Node(found)) => self.check_boundary(caller, found.node),
            _ => Ok(()),
        }
    }

    /// Whether the server has the opening of a handle. A node that has died has lost it.
    fn is_alive(&self, handle: u64) -> bool {
        self.ask(FileCall::Lease(self.opening(handle), None)).is_ok()
    }
}

fn has_own_device(caller: Caller, path: &Path) -> bool {
    let all = Vec::from_iter(mounts::parse(&caller.dir().bytes("mountinfo").unwrap_or_default()));
    let is_apart = |mount: &MountInfo| all.iter().all(|it| it.id != mount.parent || it.device != mount.device);
    all.iter()
        .any(|it| (it.top == path || it.point == path) && is_apart(it))
}
