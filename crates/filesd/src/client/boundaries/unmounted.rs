//! Refuses the opens that would go wrong because a view shows a file system as a part of the one above it.

use crate::client::View;
use crate::client::callers::Caller;
use dunlin_files::wire::{EntryName, FileAnswer, FileCall, NodeAttributes, ROOT};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::mounts::{self, MountInfo};
use dunlin_sys::stall::unless_stalled;
use dunlin_sys::stat_shim::walkers::stays_on_one_file_system;
use rustix::io::{Errno, Result};
use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Mutex;

#[derive(Default)]
pub(in crate::client) struct Unmounted {
    /// The nodes with [`NodeAttributes::is_boundary`].
    boundaries: Mutex<HashSet<u64>>,
    /// By node and handle: the index of the device whose page cache the handle has filled, unless that is the first.
    paged: Mutex<BTreeMap<(u64, u64), usize>>,
}

impl Unmounted {
    pub fn note(&self, found: &NodeAttributes) {
        match found.is_boundary && found.node != ROOT {
            true => lock(&self.boundaries).insert(found.node),
            false => lock(&self.boundaries).remove(&found.node),
        };
    }

    pub fn note_pages(&self, node: u64, handle: u64, device: usize) {
        if device > 0 {
            lock(&self.paged).insert((node, handle), device);
        }
    }

    pub fn close(&self, node: u64, handle: u64) {
        lock(&self.paged).remove(&(node, handle));
    }

    fn handles_beside(&self, node: u64, device: usize) -> Vec<u64> {
        let paged = lock(&self.paged);
        let others = paged.range((node, 0)..=(node, u64::MAX)).filter(|it| *it.1 != device);
        others.map(|(key, _)| key.1).collect()
    }
}

impl View {
    /// For an open(2) under the device with this index.
    pub(in crate::client) fn check_device(&self, caller: Caller, node: u64, device: usize) -> Result<()> {
        let (known, thread) = (&self.boundaries.unmounted, caller.thread);
        if known
            .handles_beside(node, device)
            .into_iter()
            .any(|it| self.may_change(it))
        {
            tracing::warn!(
                thread,
                inode = node,
                "a program cannot open a file that is mapped under a lost mount"
            );
            return Err(Errno::BUSY);
        }
        if !lock(&known.boundaries).contains(&node) {
            return Ok(());
        }
        let Some(line) = line_of_walker(caller) else {
            return Ok(());
        };
        let FileAnswer::Bytes(path) = self.ask(FileCall::Locate(node))? else {
            return Err(Errno::IO);
        };
        let path = Path::new(OsStr::from_bytes(&path));
        if is_operand(caller, &line, path) || has_own_device(caller, path) {
            return Ok(());
        }
        tracing::warn!(
            thread,
            ?path,
            "a program that stays on one file system cannot see that another begins here"
        );
        Err(Errno::XDEV)
    }

    /// The same for rmdir(2). rm(1) tries that on a directory that it cannot open, and Btrfs removes an empty subvolume.
    pub(in crate::client) fn check_removal(&self, caller: Caller, at: &EntryName, device: usize) -> Result<()> {
        if lock(&self.boundaries.unmounted.boundaries).is_empty() || line_of_walker(caller).is_none() {
            return Ok(());
        }
        match self.ask(FileCall::Lookup(at.clone())).inspect(|it| self.undo(it)) {
            Ok(FileAnswer::Node(found)) => self.check_device(caller, found.node, device),
            _ => Ok(()),
        }
    }

    /// Whether the pages of a handle may change. Those of an opening that a dead node has lost do not.
    fn may_change(&self, handle: u64) -> bool {
        let is_uncached = self.state().handles.get(&handle).is_some_and(|it| it.is_uncached);
        is_uncached && self.ask(FileCall::Lease(self.opening(handle), None)).is_ok()
    }
}

/// The command line of a caller that stays on one file system.
fn line_of_walker(caller: Caller) -> Option<Vec<u8>> {
    unless_stalled(caller.thread as i32, move || caller.dir().bytes("cmdline").ok())?
        .filter(|it| stays_on_one_file_system(it))
}

/// Whether the caller was told to begin in a directory.
fn is_operand(caller: Caller, line: &[u8], path: &Path) -> bool {
    let cwd = caller.dir().link("cwd").unwrap_or_default();
    cwd == path
        || line
            .split(|byte| matches!(byte, 0 | b'='))
            .any(|word| cwd.join(OsStr::from_bytes(word)) == path)
}

fn has_own_device(caller: Caller, path: &Path) -> bool {
    let all = Vec::from_iter(mounts::parse(&caller.dir().bytes("mountinfo").unwrap_or_default()));
    let is_apart = |mount: &MountInfo| all.iter().all(|it| it.id != mount.parent || it.device != mount.device);
    all.iter()
        .any(|it| (it.top == path || it.point == path) && is_apart(it))
}
