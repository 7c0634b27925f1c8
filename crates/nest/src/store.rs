//! Keeps descriptors and bytes by label beyond the life of a daemon. PID 1 of the nest holds them.

use dunlin_sys::mutex::lock;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Mutex;

/// A record of this kind keeps a mount namespace with the files of another node.
pub const VIEW_KIND: &str = "view";
/// A record of this kind keeps the mount of a volume.
pub const VOLUME_KIND: &str = "volume";
/// A record of this kind keeps the userfaultfd of an address space that has pages on other nodes.
pub const PAGING_KIND: &str = "uffd";

/// What a label has.
#[derive(Debug, Default)]
pub struct Kept {
    /// Copies of the descriptors.
    pub fds: Vec<OwnedFd>,
    /// As they were stored.
    pub bytes: Vec<u8>,
    /// The peer of each descriptor, if they are connections from [`Store::accept`].
    pub callers: Vec<SocketAddr>,
}

/// A place for descriptors and bytes that must outlive the daemon. [`Shelf`](crate::Shelf) is the typed way to use it.
///
/// Each label holds what was last stored under it. Requests are carried out in their order. The methods that end in
/// `soon` return before that; they fail only if the store is gone.
pub trait Store: Send + Sync {
    /// Stores copies of these under a label, with at most [`dunlin_sys::fdpass::MAX_FDS`] descriptors.
    fn put(&self, label: &str, fds: &[BorrowedFd<'_>], bytes: Vec<u8>) -> io::Result<()>;
    /// Like [`Store::put`], but does not wait.
    fn put_soon(&self, label: &str, fds: &[BorrowedFd<'_>], bytes: Vec<u8>) -> io::Result<()>;
    /// What the label has; `None` if it does not exist.
    fn get(&self, label: &str) -> io::Result<Option<Kept>>;
    /// Removes the label. It is no error if it does not exist.
    fn remove(&self, label: &str) -> io::Result<()>;
    /// Like [`Store::remove`], but does not wait.
    fn remove_soon(&self, label: &str) -> io::Result<()>;
    /// All labels in ascending order.
    fn labels(&self) -> io::Result<Vec<String>>;
    /// Accepts the connections that wait at a listening socket, as many as one label can hold, and keeps them together
    /// with these bytes. `None` if no connection waits.
    fn accept(&self, label: &str, listening: BorrowedFd<'_>, bytes: Vec<u8>) -> io::Result<Option<Kept>>;
}

/// A store in the memory of this process, for tests.
#[derive(Debug, Default)]
pub struct Memory(Mutex<BTreeMap<String, Kept>>);

impl Store for Memory {
    fn put(&self, label: &str, fds: &[BorrowedFd<'_>], bytes: Vec<u8>) -> io::Result<()> {
        let fds = fds
            .iter()
            .map(|fd| fd.try_clone_to_owned())
            .collect::<io::Result<_>>()?;
        let kept = Kept {
            fds,
            bytes,
            callers: Vec::new(),
        };
        lock(&self.0).insert(label.into(), kept);
        Ok(())
    }

    fn put_soon(&self, label: &str, fds: &[BorrowedFd<'_>], bytes: Vec<u8>) -> io::Result<()> {
        self.put(label, fds, bytes)
    }

    fn get(&self, label: &str) -> io::Result<Option<Kept>> {
        let all = lock(&self.0);
        let Some(kept) = all.get(label) else { return Ok(None) };
        Ok(Some(Kept {
            fds: kept.fds.iter().map(OwnedFd::try_clone).collect::<io::Result<_>>()?,
            bytes: kept.bytes.clone(),
            callers: kept.callers.clone(),
        }))
    }

    fn remove(&self, label: &str) -> io::Result<()> {
        lock(&self.0).remove(label);
        Ok(())
    }

    fn remove_soon(&self, label: &str) -> io::Result<()> {
        self.remove(label)
    }

    fn labels(&self) -> io::Result<Vec<String>> {
        Ok(lock(&self.0).keys().cloned().collect())
    }

    /// Always `None`, because no PID 1 accepts connections.
    fn accept(&self, _: &str, _: BorrowedFd<'_>, _: Vec<u8>) -> io::Result<Option<Kept>> {
        Ok(None)
    }
}
