//! Keeps queues of this node open while other nodes use them, and tells those nodes of changes.

use super::messages::{FillLevel, LevelReading, ListStandIns, QueueChanges, WatchQueues};
use super::{LIMITED, reopen};
use dunlin_nest::{Nest, Record, Shelf};
use dunlin_peers::exports::{Answers, Export, Exports, Table, check_limit};
use dunlin_peers::timers::{Timer, Watched};
use dunlin_process::relaying::QueueRef;
use dunlin_process::tracee::known_sleeps::monotonic_ns;
use dunlin_proto::ids::Slot;
use dunlin_sys::ipc::mqueue;
use dunlin_sys::ipc::operation::MAX_TEXT_BYTES;
use dunlin_sys::mutex::lock;
use rustix::event::epoll;
use rustix::fs::{OFlags, Stat, fstat};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long an export waits for its first stand-in. A move may take so long to make it, or may never happen.
const CLAIM_WITHIN: Duration = Duration::from_secs(30);
/// How long a watch waits.
const WATCH_FOR: Duration = Duration::from_millis(250);
/// An export counts as used for so long after a request has named it. It is checked as often. No renewal may be shorter.
const USED_FOR: Duration = Duration::from_millis(500);
/// The pause after changes were collected. Otherwise each message of a busy queue would wake a thread.
const COLLECT_AFTER: Duration = Duration::from_millis(1);

/// The record of an export. Its descriptor is the queue.
#[derive(Serialize, Deserialize)]
struct QueueRecord {
    queue: QueueRef,
}

impl Record for QueueRecord {
    const KIND: &'static str = "queue-export";
    const VERSION: u16 = 1;
}

/// The queues that this node exports.
pub(crate) struct ExportedQueues {
    exports: Arc<Exports>,
    shelf: Shelf<QueueRecord>,
    /// An epoll set with a datapath-triggered watch of each queue.
    changes: OwnedFd,
    /// How often changes were collected.
    collections: Watched<u64>,
    census: Arc<Census>,
}

/// When the other nodes were last asked for their stand-ins, and what they answered.
type Census = Mutex<Option<(Instant, Answers<Vec<u64>>)>>;

pub(crate) struct QueueExport {
    pub queue: QueueRef,
    /// The calls of other nodes are made through it. It is open for reading and writing, and blocks.
    pub fd: OwnedFd,
    changed_ns: AtomicU64,
    census: Arc<Census>,
}

impl Export for QueueExport {
    const NAME: &'static str = "queue export";

    fn wait(&self) {
        std::thread::sleep(USED_FOR);
    }

    /// Any node may have a stand-in, because processes take the reference along.
    ///
    /// The queues share the answers to a question that is at most [`USED_FOR`] old. A node that has made a stand-in since
    /// has renewed the export for at least that time, so this check cannot release it.
    fn is_needed(&self, exports: &Exports) -> bool {
        let called_at = Instant::now();
        let mut census = lock(&self.census);
        census.take_if(|(asked_at, _)| *asked_at + USED_FOR < called_at);
        // A custodian has stand-ins of its own exports.
        let nodes = || [exports.peers.others(), vec![exports.peers.own()]].concat();
        let ask = || (Instant::now(), exports.ask(nodes(), &ListStandIns));
        let (_, stand_ins) = census.get_or_insert_with(ask);
        stand_ins.need(None, |ids| ids.contains(&self.queue.id))
    }

    fn release(&self, nest: &Nest, _: &Table) -> io::Result<()> {
        nest.shelf::<QueueRecord>().forget(self.queue.id)
    }
}

impl QueueExport {
    /// Whether it is the queue with this status.
    pub fn is(&self, other: &Stat) -> bool {
        // Inode numbers wrap around, so a user could make a queue with the number of another user's.
        let identify = |stat: &Stat| (stat.st_dev, stat.st_ino, stat.st_uid);
        fstat(&self.fd).is_ok_and(|own| identify(&own) == identify(other))
    }

    /// The table must be locked, so that a later time means a later level.
    fn read(&self, exports: &Exports) -> Option<LevelReading> {
        let now = mqueue::attributes(self.fd.as_fd()).ok()?;
        let level = match now.messages {
            0 => FillLevel::Empty,
            messages if messages < now.capacity => FillLevel::Partial,
            _ => FillLevel::Full,
        };
        Some(LevelReading {
            level,
            at_ns: monotonic_ns(),
            epoch: exports
                .peers
                .members
                .table()
                .register
                .custodian(self.queue.origin)
                .epoch,
        })
    }
}

impl ExportedQueues {
    pub(super) fn start(nest: &Nest, exports: Arc<Exports>) -> io::Result<Arc<ExportedQueues>> {
        let this = Arc::new(ExportedQueues {
            exports,
            shelf: nest.shelf(),
            changes: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            collections: Watched::default(),
            census: Arc::default(),
        });
        for mut entry in this.shelf.all()? {
            if let Some(fd) = entry.fds.pop() {
                let export = this.export(entry.record.queue, fd)?;
                this.exports.lock().add(export.queue.id, &export, CLAIM_WITHIN)?;
            }
        }
        let timer = Timer::new("queue changes").woken_by_input(this.changes.try_clone()?);
        timer.run(&this, |this| {
            this.collect_changes();
            std::thread::sleep(COLLECT_AFTER);
        })?;
        Ok(this)
    }

    /// Exports a queue that `origin` has made, unless that was done before.
    pub(crate) fn add(&self, origin: Slot, fd: BorrowedFd<'_>) -> io::Result<QueueRef> {
        let stat = fstat(fd)?;
        let (owner, mut table) = (stat.st_uid, self.exports.lock());
        let is_same = |export: &&QueueExport| export.is(&stat);
        let known = table.all().find(is_same).map(|export| export.queue);
        if let Some(queue) = known {
            table.renew::<QueueExport>(queue.id, CLAIM_WITHIN);
            return Ok(queue);
        }
        check_limit(
            table.all::<QueueExport>().map(|export| export.queue.owner),
            owner,
            LIMITED,
        )?;
        let queue = QueueRef {
            origin,
            id: dunlin_sys::random(),
            owner,
            message_bytes: mqueue::attributes(fd)?.message_bytes,
        };
        if queue.message_bytes > MAX_TEXT_BYTES as u64 {
            return Err(io::Error::other(format!("its mq_msgsize is above {MAX_TEXT_BYTES}")));
        }
        self.insert(&mut table, queue, reopen(&fd, OFlags::RDWR)?)
            .map(|()| queue)
    }

    /// Continues the export of another node with a copy of its queue.
    pub(crate) fn adopt(&self, queue: QueueRef, fd: OwnedFd) -> io::Result<()> {
        self.insert(&mut self.exports.lock(), queue, fd)
    }

    /// Keeps an export for a process that is about to open it. `false` if there is none.
    pub(crate) fn claim(&self, id: u64) -> bool {
        self.exports.lock().renew::<QueueExport>(id, CLAIM_WITHIN).is_some()
    }

    pub(crate) fn of_maker(&self, maker: Slot) -> Vec<Arc<QueueExport>> {
        let table = self.exports.lock();
        let of_maker = table.all::<QueueExport>().filter(|it| it.queue.origin == maker);
        of_maker.filter_map(|it| table.get(it.queue.id)).collect()
    }

    pub(crate) fn release_all(&self, maker: Slot) {
        for export in self.of_maker(maker) {
            self.exports.lock().release::<QueueExport>(export.queue.id);
        }
    }

    fn insert(&self, table: &mut Table, queue: QueueRef, fd: OwnedFd) -> io::Result<()> {
        let export = self.export(queue, fd)?;
        self.shelf
            .keep(queue.id, &QueueRecord { queue }, &[export.fd.as_fd()])?;
        table.add(queue.id, &export, CLAIM_WITHIN)
    }

    fn export(&self, queue: QueueRef, fd: OwnedFd) -> io::Result<Arc<QueueExport>> {
        use epoll::{EventData, EventFlags as Flags};
        let edges = Flags::IN | Flags::OUT | Flags::ET;
        epoll::add(&self.changes, &fd, EventData::new_u64(queue.id), edges)?;
        let (changed_ns, census) = (monotonic_ns().into(), self.census.clone());
        Ok(Arc::new(QueueExport {
            queue,
            fd,
            changed_ns,
            census,
        }))
    }

    pub(crate) fn get(&self, id: u64) -> Option<Arc<QueueExport>> {
        self.exports.lock().get(id)
    }

    /// Reads the level for a node that has a stand-in.
    pub(crate) fn read(&self, id: u64) -> Option<LevelReading> {
        let mut table = self.exports.lock();
        table.renew::<QueueExport>(id, USED_FOR)?.read(&self.exports)
    }

    pub(super) fn watch(&self, WatchQueues { mut ids, since_ns, .. }: WatchQueues) -> QueueChanges {
        let is_new = |export: &QueueExport| export.changed_ns.load(SeqCst) >= since_ns;
        let before = *self.collections.lock();
        if !self.exports.lock().all().any(is_new) {
            self.collections.wait_until(WATCH_FOR, |it| *it != before);
        }
        let mut table = self.exports.lock();
        ids.retain(|id| table.renew::<QueueExport>(*id, USED_FOR).is_none());
        let changed = table.all::<QueueExport>().filter(|export| is_new(export));
        QueueChanges {
            readings: changed
                .filter_map(|export| Some((export.queue.id, export.read(&self.exports)?)))
                .collect(),
            lost: ids,
            until_ns: monotonic_ns(),
        }
    }

    fn collect_changes(&self) {
        let changed = dunlin_sys::epoll::wait(self.changes.as_fd(), Duration::ZERO);
        let table = self.exports.lock();
        for export in changed.into_iter().filter_map(|id| table.get::<QueueExport>(id)) {
            export.changed_ns.store(monotonic_ns(), SeqCst);
        }
        *self.collections.lock() += 1;
    }
}
