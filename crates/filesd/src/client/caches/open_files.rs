//! Drops the pages of cached files that change while they are open. read(2) asks before it uses such pages, but a mapping
//! and sendfile(2) do not. Running programs cannot change.

use super::Caches;
use crate::client::View;
use dunlin_files::control::FileSet;
use dunlin_files::wire::{Changes, FileAnswer, FileCall, Grant, NodeAttributes};
use dunlin_sys::mutex::lock;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// How often the server is asked about a file that it does not watch.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// The kernel's flag for a file that execve(2) opens.
const FMODE_EXEC: u32 = 0x20;

#[derive(Default)]
pub(super) struct OpenFiles {
    by_node: HashMap<u64, OpenFile>,
    /// The follower that has last got changes.
    follower: u64,
    has_thread: bool,
}

struct OpenFile {
    handles: HashSet<u64>,
    /// The follower that hears of its next change.
    watched_for: Option<u64>,
    /// The ctime of its pages, in nanoseconds, is one of these.
    times: [u64; 2],
    has_changed: bool,
    /// Whether the last poll has found a change. The next one may have had the same ctime.
    is_recent: bool,
}

impl Caches {
    /// Whether a cached file has changed since it was opened. Its shared mappings need an oplock then.
    pub fn has_changed(&self, node: u64) -> bool {
        lock(&self.open_files)
            .by_node
            .get(&node)
            .is_some_and(|it| it.has_changed)
    }

    /// The first writer of a file waits for this in open(2).
    pub(super) fn drop_changed(&self, changes: &Changes) {
        let mut files = lock(&self.open_files);
        files.follower = changes.stamp.follower;
        let first = Vec::from_iter(changes.nodes.iter().filter(|node| {
            files.by_node.get_mut(node).is_some_and(|file| {
                file.watched_for = None;
                !std::mem::replace(&mut file.has_changed, true)
            })
        }));
        drop(files);
        first.into_iter().for_each(|node| self.drop_pages(*node, 0, 0));
    }

    pub(super) fn unwatch(&self, node: u64, handle: u64) {
        let files = &mut lock(&self.open_files).by_node;
        if files
            .get_mut(&node)
            .is_some_and(|it| it.handles.remove(&handle) && it.handles.is_empty())
        {
            files.remove(&node);
        }
    }

    /// The files of whose changes the server would not tell. `None` ends the thread.
    fn unwatched(&self) -> Option<Vec<u64>> {
        let follows = self.ledger().follows();
        let mut files = lock(&self.open_files);
        files.has_thread = !files.by_node.is_empty();
        let due = files
            .by_node
            .iter()
            .filter(|(_, it)| !follows || it.watched_for != Some(files.follower));
        files.has_thread.then(|| due.map(|(node, _)| *node).collect())
    }

    /// Returns whether the pages may be older than these attributes.
    fn compare(&self, found: &NodeAttributes) -> bool {
        let (seconds, nanoseconds) = found.times[2];
        let time = (seconds as u64)
            .wrapping_mul(1_000_000_000)
            .wrapping_add(nanoseconds.into());
        let (ledger, mut files) = (self.ledger(), lock(&self.open_files));
        let Some(file) = files.by_node.get_mut(&found.node) else {
            return false;
        };
        let differs = !std::mem::replace(&mut file.times, [time; 2]).contains(&time);
        file.watched_for = ledger
            .accept(found.grant)
            .filter(|it| it.attributes && !differs)
            .map(|it| it.stamp.follower);
        file.has_changed |= differs;
        std::mem::replace(&mut file.is_recent, differs) || differs
    }
}

impl View {
    /// For a new handle, with the flags and the grant of its open(2).
    pub(in crate::client) fn watch_content(
        self: &Arc<Self>,
        node: u64,
        (handle, flags): (u64, u32),
        grant: Option<Grant>,
    ) {
        let (
            FileSet::Root(_),
            0,
            Some(Grant {
                content: Some(version),
                stamp,
                ..
            }),
        ) = (self.set, flags & FMODE_EXEC, grant)
        else {
            return;
        };
        let (ledger, mut files) = (self.caches.ledger(), lock(&self.caches.open_files));
        let file = files.by_node.entry(node).or_insert_with(|| OpenFile {
            handles: HashSet::new(),
            watched_for: ledger.accept(grant).map(|_| stamp.follower),
            // On a tmpfs, the server mixes the follower into the version.
            times: [version, version ^ stamp.follower],
            has_changed: false,
            is_recent: false,
        });
        file.handles.insert(handle);
        if !std::mem::replace(&mut files.has_thread, true) {
            let view = self.clone();
            dunlin_files::spawn("open files", move || view.poll_content());
        }
    }

    fn poll_content(&self) {
        loop {
            std::thread::sleep(POLL_EVERY);
            let Some(due) = self.caches.unwatched() else { return };
            for node in due {
                match self.lanes.ask(None, FileCall::Attributes(node), &mut || false) {
                    Ok(FileAnswer::Node(found)) if self.caches.compare(&found) => {
                        self.caches.drop_pages(node, 0, 0);
                        // sendfile(2) ends at the kernel's size, and does not ask for it.
                        self.raising(node, found.size)();
                    }
                    Ok(_) => self.want_caches(),
                    // The file was closed, or its node has lost it.
                    Err(_) => drop(lock(&self.caches.open_files).by_node.remove(&node)),
                }
            }
        }
    }
}
