//! Copies the objects of a program that falls asleep, and makes those again that a boot has removed. See docs/design/sleep.md.
//!
//! The objects stay in the kernel meanwhile, so other programs go on using them.

use crate::queues::Queues;
use dunlin_nest::deputy::messages::{FromDeputy, ToDeputy};
use dunlin_nest::{Nest, Record};
use dunlin_process::relaying::QueueRef;
use dunlin_sys::ipc::mqueue::{self, saved::SavedQueue};
use dunlin_sys::ipc::saved::{ObjectId, Presence, SavedObject};
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::in_ipc;
use rustix::fs::{OFlags, fstat};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};

/// A POSIX message queue of this node.
#[derive(Debug, Serialize, Deserialize)]
pub struct QueueCopy {
    queue: QueueRef,
    name: Option<Vec<u8>>,
    saved: SavedQueue,
}

/// An object that is being made. If its daemon dies, the next one must not take it for a whole one.
#[derive(Debug, Serialize, Deserialize)]
enum UnfinishedRecord {
    SystemV(ObjectId),
    Named(Vec<u8>),
}

impl Record for UnfinishedRecord {
    const KIND: &'static str = "ipc-unfinished";
    const VERSION: u16 = 1;
}

/// The key of that record.
const ONLY: u32 = 0;

/// Reads and makes the objects of the nest.
pub struct Keepsakes {
    nest: Nest,
    queues: Arc<Queues>,
    making: Mutex<()>,
}

impl Keepsakes {
    pub(crate) fn new(nest: Nest, queues: Arc<Queues>) -> Keepsakes {
        let making = Mutex::default();
        Keepsakes { nest, queues, making }
    }

    fn in_nest<T: Send>(&self, act: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        in_ipc(self.queues.custody.nest.as_fd(), act)
    }

    /// Whether the objects that this node has made are here, and not with a custodian.
    pub fn are_here(&self) -> bool {
        self.queues.custody.has_own()
    }

    /// The System V objects of these users, and these sets. No kernel tells which of them a process knows.
    pub fn copy_objects(&self, users: &[u32], sets: &[i32]) -> io::Result<Vec<SavedObject>> {
        let copy = |id: ObjectId| {
            let is_wanted = id.belongs_to(users)? || matches!(id, ObjectId::Semaphores(set) if sets.contains(&set));
            is_wanted.then(|| id.save()).transpose()
        };
        self.in_nest(|| {
            let all = ObjectId::all()?.into_iter().map(|id| match copy(id) {
                // Another program has just removed it.
                Err(_) if !ObjectId::all()?.contains(&id) => Ok(None),
                copied => copied,
            });
            all.filter_map(Result::transpose).collect()
        })
    }

    /// Makes an object, unless it exists. Returns the other object that is in its way, if there is one.
    pub fn bring_object(&self, object: &SavedObject) -> io::Result<Option<ObjectId>> {
        let _alone = lock(&self.making);
        self.remove_unfinished()?;
        match self.in_nest(|| object.presence())? {
            Presence::Same => Ok(None),
            Presence::Taken(other) => Ok(Some(other)),
            Presence::Absent => self.make(&UnfinishedRecord::SystemV(object.id()), || {
                object.restore().map(|()| None)
            }),
        }
    }

    /// A descriptor of an exported queue.
    pub fn exported(&self, queue: &QueueRef) -> io::Result<OwnedFd> {
        self.queues
            .exports
            .get(queue.id)
            .ok_or(io::ErrorKind::NotFound)?
            .fd
            .try_clone()
    }

    /// Reads a queue that no running process has open.
    pub fn copy_queue(&self, queue: QueueRef) -> io::Result<QueueCopy> {
        let fd = self.exported(&queue)?;
        let inode = fstat(&fd)?.st_ino;
        let is_it = |name: &Vec<u8>| {
            mqueue::open(name, OFlags::RDONLY).is_ok_and(|it| fstat(it).is_ok_and(|it| it.st_ino == inode))
        };
        let name = self.in_nest(|| Ok(mqueue::saved::names()?.into_iter().find(is_it)))?;
        self.nest.ensure_deputy()?;
        match self.nest.use_deputy(&ToDeputy::SaveQueue, Some(fd.as_fd()))? {
            FromDeputy::Queue(saved) => Ok(QueueCopy { queue, name, saved }),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Exports a queue again for the processes that wake. It gets its name back only `after_boot`.
    pub fn bring_queue(&self, QueueCopy { queue, name, saved }: &QueueCopy, after_boot: bool) -> io::Result<()> {
        let _alone = lock(&self.making);
        self.remove_unfinished()?;
        if self.queues.exports.claim(queue.id) {
            return Ok(());
        }
        let found = name
            .as_ref()
            .map(|name| self.in_nest(|| mqueue::open(name, OFlags::RDWR)));
        let fd = match (found, name) {
            (Some(Ok(found)), _) if saved.is_like(found.as_fd())? => found,
            (Some(Ok(_)), Some(name)) => {
                let message = format!("another queue is called /{} now", name.escape_ascii());
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
            }
            (Some(Err(error)), _) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            (_, Some(name)) if after_boot => {
                self.make(&UnfinishedRecord::Named(name.clone()), || saved.restore(Some(name)))?
            }
            _ => self.in_nest(|| saved.restore(None))?,
        };
        // The calls of other nodes wait on it.
        rustix::fs::fcntl_setfl(&fd, OFlags::empty())?;
        self.queues.exports.adopt(*queue, fd)
    }

    fn make<T: Send>(&self, record: &UnfinishedRecord, act: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let shelf = self.nest.shelf();
        shelf.keep(ONLY, record, &[])?;
        let made = self.in_nest(act);
        match &made {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => self.remove_unfinished()?,
            Ok(_) | Err(_) => shelf.forget(ONLY)?,
        }
        made
    }

    fn remove_unfinished(&self) -> io::Result<()> {
        let shelf = self.nest.shelf::<UnfinishedRecord>();
        let Some(entry) = shelf.get(ONLY)? else { return Ok(()) };
        // It may not have been begun.
        let _ = self.in_nest(|| match entry.record {
            UnfinishedRecord::SystemV(id) => id.remove(),
            UnfinishedRecord::Named(name) => mqueue::unlink(&name),
        });
        shelf.forget(ONLY)
    }
}
