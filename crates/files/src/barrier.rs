//! Keeps what a program says from overtaking its changes to files.
//!
//! Other nodes drop a cached name, and learn of a shared offset, a moment after it has changed. The daemon passes the barrier before it carries a signal,
//! an exit, bytes or a process to another node.

use crate::control::Order;
use crate::link::Link;
use dunlin_sys::mutex::lock;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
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
    /// The service's [`Flag`], and then those for changes, if clients may cache. A change shows in the last before it leaves
    /// the one before, and poll(2) looks at them in this order.
    signs: Vec<OwnedFd>,
}

impl Barrier {
    /// The node has a file service from now on.
    pub fn arm(&self, state_dir: &Path) -> io::Result<()> {
        let link = Link::connect(state_dir)?;
        let get = |order| link.ask(&order, None).map(|(_, fd)| fd);
        let mut signs = vec![link.reclaim(&Order::SharedOffsets)?];
        signs.extend(
            get(Order::NewChanges)?
                .into_iter()
                .chain(get(Order::UnconfirmedChanges)?),
        );
        let state_dir = state_dir.to_owned();
        *lock(&self.0) = Some(Arc::new(Armed { state_dir, signs }));
        Ok(())
    }

    /// The service has ended.
    pub fn disarm(&self) {
        *lock(&self.0) = None;
    }

    /// Whether this node shares the offset of a description with another.
    pub fn has_offsets(&self) -> bool {
        lock(&self.0).as_ref().is_some_and(|armed| is_raised(&armed.signs[..1]))
    }

    /// Waits until no node caches what has changed here so far. A silent node has dropped its caches within seconds.
    pub fn pass(&self) {
        let Some(armed) = lock(&self.0).clone() else { return };
        if is_raised(&armed.signs)
            && let Err(error) = Link::connect(&armed.state_dir).and_then(|link| link.tell(&Order::Settle, None))
        {
            tracing::warn!(%error, "other nodes may have old names cached");
        }
    }
}

fn is_raised(signs: &[OwnedFd]) -> bool {
    let mut fds = Vec::from_iter(signs.iter().map(|fd| PollFd::new(fd, PollFlags::IN)));
    poll(&mut fds, Some(&Timespec::default())) != Ok(0)
}

/// An eventfd of the service that is readable while any [`Raised`] exists. Each barrier then asks the service.
pub struct Flag(pub OwnedFd);

/// Keeps a [`Flag`] raised until it is dropped.
pub struct Raised(Arc<Flag>);

impl Flag {
    /// A flag that is not raised.
    pub fn new() -> io::Result<Arc<Flag>> {
        let how = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK | EventfdFlags::SEMAPHORE;
        Ok(Arc::new(Flag(eventfd(0, how)?)))
    }

    /// Whether any [`Raised`] exists.
    pub fn is_raised(&self) -> bool {
        is_raised(std::slice::from_ref(&self.0))
    }

    /// Raises it once more.
    pub fn raise(self: &Arc<Self>) -> Raised {
        let _ = rustix::io::write(&self.0, &1u64.to_ne_bytes());
        Raised(self.clone())
    }
}

impl Drop for Raised {
    fn drop(&mut self) {
        let _ = rustix::io::read(&self.0.0, &mut [0; 8]);
    }
}
