//! Keeps writers out of a file while other nodes read it from their caches.

use super::link_of;
use super::table::{InodeEntry, Key, Lease};
use super::watches::Watches;
use dunlin_sys::leases;
use dunlin_sys::mutex::lock;
use rustix::fs::{self, Mode, OFlags};
use std::collections::HashMap;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, Weak};

#[derive(Default)]
pub(super) struct Leases {
    all: Mutex<HashMap<Key, Weak<Lease>>>,
    /// Held until the writers that were found can go on.
    recalling: Mutex<()>,
}

impl Leases {
    /// `None` if the file has a writer.
    pub fn take(&self, number: u64, node: &InodeEntry) -> Option<Arc<Lease>> {
        let how = OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = fs::open(link_of(&node.file), how, Mode::empty()).ok()?;
        let mut all = lock(&self.all);
        if let Some(lease) = all.get(&node.key).and_then(Weak::upgrade) {
            return (lease.node == number && leases::stands(lease.file.as_fd())).then_some(lease);
        }
        leases::take(file.as_fd()).ok()?;
        if all.len() == all.capacity() {
            all.retain(|_, lease| lease.strong_count() > 0);
        }
        let lease = Arc::new(Lease { file, node: number });
        all.insert(node.key, Arc::downgrade(&lease));
        Some(lease)
    }

    /// Gives up the leases for which a writer has come, once no client reads those files from its cache.
    pub fn recall(&self, watches: &Watches) {
        let _recalling = lock(&self.recalling);
        let mut broken = Vec::new();
        lock(&self.all).retain(|_, lease| match lease.upgrade() {
            Some(lease) if leases::stands(lease.file.as_fd()) => true,
            other => {
                broken.extend(other);
                false
            }
        });
        if !broken.is_empty() {
            watches.announce(&Vec::from_iter(broken.iter().map(|lease| lease.node)));
            watches.settle(None);
            broken.iter().for_each(|lease| leases::give_up(lease.file.as_fd()));
        }
    }
}
