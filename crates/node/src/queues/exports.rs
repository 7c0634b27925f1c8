//! Keeps queues of this node open while other nodes use them, and tells those nodes of changes.

use super::messages::{FillLevel, LevelReading, ListStandIns, QueueChanges, WatchQueues};
use super::{check_limit, reopen};
use crate::peers::{LOOK_WITHIN, PeerError, Peers};
use dunlin_nest::{Nest, Record, Shelf};
use dunlin_process::relaying::QueueRef;
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_sys::ipc::mqueue;
use dunlin_sys::ipc::operation::MAX_TEXT_BYTES;
use dunlin_sys::mutex::{IgnorePoison, lock};
use rustix::event::{Timespec, epoll};
use rustix::fs::{OFlags, fstat};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// How long an export waits for its first stand-in. A move may take so long to make it, or may never happen.
const CLAIM_WITHIN: Duration = Duration::from_secs(30);
/// How long a watch waits, and how often unused exports are looked for.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// An export counts as used for so long after a request has named it.
const USED_FOR: Duration = Duration::from_millis(500);
/// The pause after changes were collected. Otherwise each message of a busy queue would wake a thread.
const COLLECT_AFTER: Duration = Duration::from_millis(1);

/// The record of an export. Its descriptor is the queue.
#[derive(Serialize, Deserialize)]
struct KeptQueue {
    queue: QueueRef,
}

impl Record for KeptQueue {
    const KIND: &'static str = "queue-export";
    const VERSION: u16 = 1;
}

/// The exports of this node.
pub(crate) struct Exports {
    peers: Arc<Peers>,
    shelf: Shelf<KeptQueue>,
    all: Mutex<BTreeMap<u64, Export>>,
    /// An epoll set with an edge-triggered watch of each queue.
    changes: OwnedFd,
    has_changed: Condvar,
}

struct Export {
    queue: QueueRef,
    /// It is open for reading and writing, and blocks.
    fd: Arc<OwnedFd>,
    changed_ns: u64,
    used_until: Instant,
}

impl Export {
    /// The table must be locked, so that a later time means a later level.
    fn read(&self) -> Option<LevelReading> {
        let now = mqueue::attributes(self.fd.as_fd()).ok()?;
        let level = match now.messages {
            0 => FillLevel::Empty,
            messages if messages < now.capacity => FillLevel::Partial,
            _ => FillLevel::Full,
        };
        Some(LevelReading {
            level,
            at_ns: monotonic_ns(),
        })
    }
}

impl Exports {
    pub(super) fn start(nest: &Nest, peers: Arc<Peers>) -> io::Result<Arc<Exports>> {
        let exports = Arc::new(Exports {
            peers,
            shelf: nest.shelf(),
            all: Mutex::default(),
            changes: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            has_changed: Condvar::new(),
        });
        for mut entry in exports.shelf.all()? {
            if let Some(fd) = entry.fds.pop() {
                let queue = entry.record.queue;
                lock(&exports.all).insert(queue.id, exports.export(queue, fd)?);
            }
        }
        exports.repeat("queue changes", Exports::collect_changes, COLLECT_AFTER)?;
        exports.repeat("queue exports", Exports::remove_unused, CHECK_EVERY)?;
        Ok(exports)
    }

    fn repeat(self: &Arc<Self>, name: &str, step: fn(&Exports), pause: Duration) -> io::Result<()> {
        let weak = Arc::downgrade(self);
        let work = move || {
            while weak.upgrade().inspect(|this| step(this)).is_some() {
                thread::sleep(pause);
            }
        };
        thread::Builder::new().name(name.into()).spawn(work).map(drop)
    }

    /// Exports a queue of this node, unless that was done before.
    pub(super) fn add(&self, fd: BorrowedFd<'_>) -> io::Result<QueueRef> {
        // Inode numbers wrap around, so a user could make a queue with the number of another user's.
        let identify = |fd: BorrowedFd<'_>| fstat(fd).map(|stat| (stat.st_dev, stat.st_ino, stat.st_uid));
        let identity @ (_, _, owner) = identify(fd)?;
        let mut all = lock(&self.all);
        if let Some(export) = all
            .values_mut()
            .find(|export| identify(export.fd.as_fd()) == Ok(identity))
        {
            export.used_until = Instant::now() + CLAIM_WITHIN;
            return Ok(export.queue);
        }
        check_limit(all.values().map(|export| export.queue.owner), owner)?;
        let queue = QueueRef {
            origin: self.peers.own(),
            id: dunlin_sys::random(),
            owner,
            message_bytes: mqueue::attributes(fd)?.message_bytes,
        };
        if queue.message_bytes > MAX_TEXT_BYTES as u64 {
            return Err(io::Error::other(format!("its mq_msgsize is above {MAX_TEXT_BYTES}")));
        }
        let export = self.export(queue, reopen(&fd, OFlags::RDWR)?)?;
        self.shelf.keep(queue.id, &KeptQueue { queue }, &[export.fd.as_fd()])?;
        all.insert(queue.id, export);
        Ok(queue)
    }

    fn export(&self, queue: QueueRef, fd: OwnedFd) -> io::Result<Export> {
        use epoll::{EventData, EventFlags as Flags};
        epoll::add(
            &self.changes,
            &fd,
            EventData::new_u64(queue.id),
            Flags::IN | Flags::OUT | Flags::ET,
        )?;
        Ok(Export {
            queue,
            fd: Arc::new(fd),
            changed_ns: monotonic_ns(),
            used_until: Instant::now() + CLAIM_WITHIN,
        })
    }

    /// The descriptor through which the calls of other nodes are made.
    pub(crate) fn descriptor(&self, id: u64) -> Option<Arc<OwnedFd>> {
        Some(lock(&self.all).get(&id)?.fd.clone())
    }

    /// Reads the level for a node that has a stand-in.
    pub(crate) fn read(&self, id: u64) -> Option<LevelReading> {
        mark_used(&mut lock(&self.all), id)?.read()
    }

    pub(super) fn watch(&self, WatchQueues { mut ids, since_ns }: WatchQueues) -> QueueChanges {
        let is_new = |export: &Export| export.changed_ns >= since_ns;
        let (mut all, _) = self
            .has_changed
            .wait_timeout_while(lock(&self.all), CHECK_EVERY, |all| !all.values().any(is_new))
            .ignore_poison();
        ids.retain(|id| mark_used(&mut all, *id).is_none());
        let changed = all.values().filter(|export| is_new(export));
        QueueChanges {
            readings: changed
                .filter_map(|export| Some((export.queue.id, export.read()?)))
                .collect(),
            lost: ids,
            until_ns: monotonic_ns(),
        }
    }

    fn collect_changes(&self) {
        const LONGEST_WAIT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };
        let mut events = Vec::with_capacity(256);
        // After a signal, the next round gets the events.
        let _ = epoll::wait(
            &self.changes,
            rustix::buffer::spare_capacity(&mut events),
            Some(&LONGEST_WAIT),
        );
        let mut all = lock(&self.all);
        for event in events {
            all.entry(event.data.u64())
                .and_modify(|export| export.changed_ns = monotonic_ns());
        }
        self.has_changed.notify_all();
    }

    /// Closes the exports for which no living node has a stand-in.
    fn remove_unused(&self) {
        let began = Instant::now();
        let is_used = |export: &Export| export.used_until >= began;
        if lock(&self.all).values().all(is_used) {
            return;
        }
        let mut open = BTreeSet::new();
        for (_, answer) in self.peers.ask_others(&ListStandIns, LOOK_WITHIN) {
            match answer {
                Ok(ids) => open.extend(ids),
                Err(PeerError::NotUnderstood { .. }) => {}
                Err(_) => return,
            }
        }
        lock(&self.all).retain(|id, export| is_used(export) || open.contains(id) || self.shelf.forget(id).is_err());
    }
}

fn mark_used(all: &mut BTreeMap<u64, Export>, id: u64) -> Option<&Export> {
    let export = all.get_mut(&id)?;
    export.used_until = Instant::now() + USED_FOR;
    Some(export)
}
