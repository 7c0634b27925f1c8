//! Keeps what a program says from overtaking its changes to files.
//!
//! Other nodes drop a cached name a moment after it has changed. The daemon passes the barrier before it carries a signal,
//! an exit, bytes or a process to another node.

use crate::control::Order;
use crate::link::Link;
use dunlin_sys::mutex::lock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// It costs nothing on a node without a file service, and one poll(2) while nothing has changed.
#[derive(Debug, Default)]
pub struct Barrier(Mutex<Option<Arc<Armed>>>);

#[derive(Debug)]
struct Armed {
    state_dir: PathBuf,
    /// A change shows in the second before it leaves the first, and poll(2) looks at them in this order.
    changes: [OwnedFd; 2],
}

impl Barrier {
    /// The node has a file service from now on.
    pub fn arm(&self, state_dir: &Path) -> io::Result<()> {
        let link = Link::connect(state_dir)?;
        let get = |order| link.ask(&order, None).map(|(_, fd)| fd);
        let changes = get(Order::NewChanges)?.zip(get(Order::UnconfirmedChanges)?);
        *lock(&self.0) = changes.map(|both| {
            let (state_dir, changes) = (state_dir.to_owned(), both.into());
            Arc::new(Armed { state_dir, changes })
        });
        Ok(())
    }

    /// The service has ended.
    pub fn disarm(&self) {
        *lock(&self.0) = None;
    }

    /// Waits until no node caches what has changed here so far. A silent node has dropped its caches within seconds.
    pub fn pass(&self) {
        let Some(armed) = lock(&self.0).clone() else { return };
        let mut fds = armed.changes.each_ref().map(|fd| PollFd::new(fd, PollFlags::IN));
        if poll(&mut fds, Some(&Timespec::default())) != Ok(0)
            && let Err(error) = Link::connect(&armed.state_dir).and_then(|link| link.tell(&Order::Settle, None))
        {
            tracing::warn!(%error, "other nodes may have old names cached");
        }
    }
}
