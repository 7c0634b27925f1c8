//! Keeps writers out of a file while other nodes read it from their caches.
//!
//! A lease alone makes an open(2) with O_NONBLOCK fail, and a signal can end its wait. So fanotify(7) holds a writer up first.

use super::blocker::{OpenBlocker, identify};
use super::link_of;
use super::table::{InodeEntry, Key, Lease};
use super::watches::Watches;
use crate::daemon::Daemon;
use dunlin_sys::holders::Access;
use dunlin_sys::leases;
use dunlin_sys::mutex::lock;
use rustix::fs::{self, Mode, OFlags};
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, Weak};

pub(super) struct Leases {
    all: Mutex<HashMap<Key, Weak<Lease>>>,
    /// Held until the writers that were found can go on.
    recalling: Mutex<()>,
    /// `None` without fanotify(7).
    blocker: Option<Arc<OpenBlocker>>,
}

impl Lease {
    fn has_writer(&self) -> bool {
        let waits = |it: &Arc<OpenBlocker>| identify(&self.file).is_ok_and(|file| it.waiting(file) > 0);
        !leases::stands(self.file.as_fd()) || lock(&self.blocker).as_ref().is_some_and(waits)
    }

    fn give_up(&self) {
        leases::give_up(self.file.as_fd());
        if let (Some(blocker), Ok(file)) = (lock(&self.blocker).take(), identify(&self.file)) {
            blocker.unblock(file, &self.file);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.give_up();
    }
}

impl Leases {
    /// `bell` is an eventfd(2), which tells of each writer that waits.
    pub fn new(daemon: Arc<Daemon>, bell: OwnedFd) -> Leases {
        let ring = move |_, _| _ = rustix::io::write(&bell, &1u64.to_ne_bytes());
        let blocker = OpenBlocker::start_with(Access::Write, daemon, ring);
        let (all, recalling, blocker) = (Mutex::default(), Mutex::default(), blocker.ok().map(Arc::new));
        Leases {
            all,
            recalling,
            blocker,
        }
    }

    /// `None` if the file has a writer. fanotify(7) also delays readers, which is too dear for a file that `is_installed`.
    pub fn take(&self, number: u64, node: &InodeEntry, is_installed: bool) -> Option<Arc<Lease>> {
        let how = OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = fs::open(link_of(&node.file), how, Mode::empty()).ok()?;
        let mut all = lock(&self.all);
        if let Some(lease) = all.get(&node.key).and_then(Weak::upgrade) {
            return (lease.node == number && leases::stands(lease.file.as_fd())).then_some(lease);
        }
        let blocker = self.blocker.clone().filter(|_| !is_installed);
        // Without the mark, only the lease holds a writer up.
        let _ = blocker.as_ref().map(|it| it.block(&file));
        let lease = Arc::new(Lease {
            file,
            node: number,
            blocker: Mutex::new(blocker),
        });
        leases::take(lease.file.as_fd()).ok()?;
        if all.len() == all.capacity() {
            all.retain(|_, lease| lease.strong_count() > 0);
        }
        all.insert(node.key, Arc::downgrade(&lease));
        Some(lease)
    }

    /// Gives up the leases for which a writer has come, once no client reads those files from its cache.
    pub fn recall(&self, watches: &Watches) {
        let _recalling = lock(&self.recalling);
        let mut broken = Vec::new();
        lock(&self.all).retain(|_, lease| match lease.upgrade() {
            Some(lease) if !lease.has_writer() => true,
            other => {
                broken.extend(other);
                false
            }
        });
        if !broken.is_empty() {
            watches.announce(&Vec::from_iter(broken.iter().map(|lease| lease.node)));
            watches.settle(None);
            broken.iter().for_each(|lease| lease.give_up());
        }
    }
}
