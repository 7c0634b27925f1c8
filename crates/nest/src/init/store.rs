//! Descriptors and bytes that must outlive the daemon, by label. They are kept as long as the nest lives. The next
//! daemon fetches them.

use crate::mqueue::STAND_IN_KIND;
use crate::shm::FORWARDING;
use crate::store::{PAGING_KIND, VIEW_KIND, VOLUME_KIND};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// The most labels.
const MAX_LABELS: usize = 64 << 10;
/// The most descriptors under all labels together.
const MAX_FDS: usize = 256 << 10;
/// The most bytes under all labels together.
const MAX_BYTES: usize = 256 << 20;

/// What is kept under one label.
#[derive(Debug)]
pub struct Kept {
    /// Kept open for the next daemon.
    pub fds: Vec<OwnedFd>,
    /// What the next daemon must know about them.
    pub blob: Vec<u8>,
    /// The peer of each descriptor, if they are accepted connections.
    pub callers: Vec<SocketAddr>,
}

/// The labels of the kinds [`VIEW_KIND`], [`VOLUME_KIND`] and [`PAGING_KIND`].
#[derive(Debug, Default)]
pub struct Views(Mutex<BTreeSet<String>>);

impl Views {
    /// Whether a thread is in a view, or in a sandbox that could show one.
    pub fn may_have(&self, tid: i32) -> bool {
        let mounts = |dir: ProcDir| dir.link("ns/mnt").ok();
        self.has(VIEW_KIND) && mounts(ProcDir::process(tid)) != mounts(ProcDir::own())
    }

    /// The same, or whether the nest has a volume.
    pub fn may_serve(&self, tid: i32) -> bool {
        self.has(VOLUME_KIND) || self.may_have(tid)
    }

    /// Whether there is a record of one of those kinds.
    pub fn has(&self, kind: &str) -> bool {
        lock(&self.0).iter().any(|label| label.split('/').next() == Some(kind))
    }

    fn note(&self, label: &str) {
        if let Some(VIEW_KIND | VOLUME_KIND | PAGING_KIND) = label.split('/').next() {
            lock(&self.0).insert(label.into());
        }
    }
}

/// All labels, and the sums that the limits apply to.
#[derive(Debug, Default)]
pub struct Store {
    kept: BTreeMap<String, Kept>,
    fds: usize,
    bytes: usize,
    /// Set while there is a record of the kind [`FORWARDING`].
    is_forwarding: Arc<AtomicBool>,
    /// Set while there is a record of the kind [`STAND_IN_KIND`].
    has_stand_ins: Arc<AtomicBool>,
    views: Arc<Views>,
}

impl Store {
    /// An empty store, which keeps these flags up to date.
    pub fn new(is_forwarding: Arc<AtomicBool>, has_stand_ins: Arc<AtomicBool>, views: Arc<Views>) -> Store {
        Store {
            views,
            is_forwarding,
            has_stand_ins,
            ..Store::default()
        }
    }

    /// Stores this under a label and replaces what was there. Fails with ENOSPC if a limit would be exceeded; nothing
    /// changes then.
    pub fn put(&mut self, label: String, kept: Kept) -> Result<(), Errno> {
        let (old_fds, old_bytes) = self.get(&label).map_or((0, 0), |k| (k.fds.len(), k.blob.len()));
        let labels = self.kept.len() + usize::from(!self.kept.contains_key(&label));
        let (fds, bytes) = (
            self.fds - old_fds + kept.fds.len(),
            self.bytes - old_bytes + kept.blob.len(),
        );
        if labels > MAX_LABELS || fds > MAX_FDS || bytes > MAX_BYTES {
            return Err(Errno::NOSPC);
        }
        (self.fds, self.bytes) = (fds, bytes);
        self.is_forwarding
            .fetch_or(label.starts_with(FORWARDING), Ordering::SeqCst);
        self.has_stand_ins
            .fetch_or(label.starts_with(STAND_IN_KIND), Ordering::SeqCst);
        self.views.note(&label);
        self.kept.insert(label, kept);
        Ok(())
    }

    /// What a label has.
    pub fn get(&self, label: &str) -> Option<&Kept> {
        self.kept.get(label)
    }

    /// Removes a label and closes its descriptors. Returns whether the label existed.
    pub fn remove(&mut self, label: &str) -> bool {
        self.is_forwarding
            .fetch_and(!label.starts_with(FORWARDING), Ordering::SeqCst);
        match self.kept.remove(label) {
            Some(kept) => {
                lock(&self.views.0).remove(label);
                self.fds -= kept.fds.len();
                self.bytes -= kept.blob.len();
                if label.starts_with(STAND_IN_KIND) {
                    let is_left = self.kept.keys().any(|other| other.starts_with(STAND_IN_KIND));
                    self.has_stand_ins.store(is_left, Ordering::SeqCst);
                }
                true
            }
            None => false,
        }
    }

    /// All labels in ascending order.
    pub fn labels(&self) -> Vec<String> {
        self.kept.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeding_a_limit_changes_nothing() {
        let mut store = Store::default();
        let of = |bytes: usize| Kept {
            fds: vec![],
            blob: vec![0; bytes],
            callers: vec![],
        };
        store.put("a".into(), of(10)).unwrap();
        assert_eq!(store.put("b".into(), of(MAX_BYTES)), Err(Errno::NOSPC));
        assert_eq!(store.put("a".into(), of(MAX_BYTES + 1)), Err(Errno::NOSPC));
        assert_eq!(store.get("a").unwrap().blob.len(), 10);
        store.put("a".into(), of(MAX_BYTES)).unwrap();
        assert!(store.remove("a") && !store.remove("a"));
        store.put("b".into(), of(MAX_BYTES)).unwrap();
        assert_eq!(store.labels(), ["b"]);
    }
}
