//! POSIX message queues that processes on several nodes have open. See docs/design/ipc.md.
//!
//! A queue is at its *origin*, or at that node's [custodian](crate::custody). [`exports`] keeps it open there.
//! Processes outside the origin have descriptors of a [`stand_in`]. This module keeps both alive as long as they are
//! needed, and lets poll(2) work. The room `ipc` answers the calls.

mod exports;
pub mod messages;
pub(crate) mod stand_in;

use crate::custody::Custody;
use dunlin_nest::Nest;
use dunlin_peers::exports::{Exports, check_limit};
use dunlin_peers::failure::not_yet;
use dunlin_peers::timers;
use dunlin_peers::{LOOK_WITHIN, PeerError, Peers, RequestHandlers};
use dunlin_process::files::proc_fd;
use dunlin_process::relaying::{QueueRef, SharedQueues};
use dunlin_proto::ids::Slot;
use dunlin_sys::ipc::mqueue;
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use exports::ExportedQueues;
use messages::{IsQueueAwaited, ListStandIns, ReadQueue, WatchQueues};
use rustix::fs::{Mode, OFlags};
use stand_in::StandIn;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// What the limit for each user counts.
const LIMITED: &str = "shared queues";
/// The pause between two watches. It limits the work for a busy queue.
const WATCH_AFTER: Duration = Duration::from_millis(1);
/// The pause after a watch has failed.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The exports and stand-ins of this node.
pub struct Queues {
    nest: Nest,
    peers: Arc<Peers>,
    /// Tells where the queues of each node are.
    pub custody: Arc<Custody>,
    pub(crate) exports: Arc<ExportedQueues>,
    /// The stand-ins by origin and id. Each origin has a thread, which removes the origin's entry when it ends.
    stand_ins: Mutex<BTreeMap<Slot, BTreeMap<u64, Arc<StandIn>>>>,
    me: Weak<Queues>,
}

impl Queues {
    /// Takes over from an earlier daemon, and starts the threads.
    pub fn start(tasks: &Tasks, exports: Arc<Exports>) -> io::Result<Arc<Queues>> {
        let nest = tasks.nest.clone();
        let custody = Arc::new(Custody::restore(&nest, tasks.peers.members.clone())?);
        let (peers, exports) = (exports.peers.clone(), ExportedQueues::start(&nest, exports)?);
        let queues = Arc::new_cyclic(|me| Queues {
            nest,
            peers,
            custody,
            exports,
            stand_ins: Mutex::default(),
            me: me.clone(),
        });
        for stand_in in StandIn::restore_all(&queues.nest)? {
            let queue = stand_in.queue;
            queues.with_origin(queue.origin, |all| Ok(all.insert(queue.id, Arc::new(stand_in))))?;
        }
        Ok(queues)
    }

    /// Registers the requests of other nodes.
    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ReadQueue { id, origin }| {
            this.custody
                .with(origin.unwrap_or(this.peers.own()), |_| Ok(this.exports.read(id)))
        });
        handlers.add(self, |this, _, watch: WatchQueues| {
            let origin = watch.origin.unwrap_or(this.peers.own());
            let custodian = || this.custody.with(origin, |_| Ok(this.custody.custodian(origin)));
            // A watch must not hold up a handover, which empties and removes queues.
            let (before, changes) = (custodian()?, this.exports.watch(watch));
            (custodian()? == before)
                .then_some(changes)
                .ok_or_else(|| not_yet("the queues have been handed over"))
        });
        handlers.add(self, |this, _, IsQueueAwaited { origin, id }| {
            let real = this
                .exports
                .get(id)
                .and_then(|it| mqueue::notified(it.fd.as_fd()).ok()?);
            Ok(real.is_some() || this.stand_in(origin, id).is_some_and(|it| it.is_awaited()))
        });
        handlers.add(self, |this, _, ListStandIns| {
            Ok(this.stand_ins().iter().map(|it| it.queue.id).collect())
        });
    }

    /// Prepares a stand-in for mq_notify(3). Returns `false` if a process of another node is registered.
    pub(crate) fn prepare_notification(&self, queue: &QueueRef) -> bool {
        // An earlier message must cause no notification, and an earlier level must hide none.
        if let Err(error) = self.refresh(queue) {
            tracing::debug!(%error, "a notification begins from an old level");
        }
        let QueueRef { origin, id, .. } = *queue;
        !self.peers.survey(&IsQueueAwaited { origin, id }).0.contains(&true)
    }

    /// The stand-in to which a descriptor of a queue belongs.
    pub(crate) fn stand_in_of(&self, fd: BorrowedFd<'_>) -> io::Result<Option<Arc<StandIn>>> {
        let device = rustix::fs::fstat(fd)?.st_dev;
        let all = lock(&self.stand_ins);
        Ok(all
            .values()
            .flat_map(BTreeMap::values)
            .find(|stand_in| stand_in.device == device)
            .cloned())
    }

    /// The local queues that stand for those of other nodes.
    pub fn stand_ins(&self) -> Vec<Arc<StandIn>> {
        let all = lock(&self.stand_ins);
        all.values().flat_map(BTreeMap::values).cloned().collect()
    }

    fn stand_in(&self, origin: Slot, id: u64) -> Option<Arc<StandIn>> {
        lock(&self.stand_ins).get(&origin)?.get(&id).cloned()
    }

    /// Changes the stand-ins of an origin, and makes sure that a thread watches it.
    fn with_origin<T>(
        &self,
        origin: Slot,
        change: impl FnOnce(&mut BTreeMap<u64, Arc<StandIn>>) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut all = lock(&self.stand_ins);
        if let Some(this) = self.me.upgrade().filter(|_| !all.contains_key(&origin)) {
            let mut since = (0, 0);
            let watch = move |this: &Arc<Queues>| this.watch(origin, &mut since);
            timers::repeat("queue watch", &this, Duration::ZERO, watch)?;
        }
        change(all.entry(origin).or_default())
    }

    /// Waits a while for changes at an origin, and shows them. Returns the pause before the next watch, if one is needed.
    /// `since` is the epoch and the time of the last answer.
    fn watch(&self, origin: Slot, since: &mut (u64, u64)) -> Option<Duration> {
        let (custodian, (epoch, since_ns)) = (self.custody.custodian(origin), std::mem::take(since));
        let request = WatchQueues {
            ids: self.remove_closed(origin)?,
            since_ns: if epoch == custodian.epoch { since_ns } else { 0 },
            origin: Some(origin),
        };
        let (lost, pause) = match self.peers.ask(custodian.node, &request) {
            Ok(changes) => {
                for (id, reading) in changes.readings {
                    self.stand_in(origin, id)
                        .inspect(|stand_in| stand_in.show_change(reading));
                }
                *since = (custodian.epoch, changes.until_ns);
                (changes.lost, WATCH_AFTER)
            }
            Err(PeerError::Unknown(_) | PeerError::Away(_)) if self.custody.custodian(origin) == custodian => {
                (request.ids, RETRY_AFTER)
            }
            Err(_) => (Vec::new(), RETRY_AFTER),
        };
        for id in lost {
            self.stand_in(origin, id).inspect(|stand_in| stand_in.show_loss());
        }
        Some(pause)
    }

    /// Returns the ids of the stand-ins that are left. `None` if there are none.
    fn remove_closed(&self, origin: Slot) -> Option<Vec<u64>> {
        let mut all = lock(&self.stand_ins);
        let of_origin = all.get_mut(&origin)?;
        // A call that is under way has a reference.
        of_origin.retain(|_, stand_in| {
            Arc::strong_count(stand_in) > 1 || stand_in.is_open() || stand_in.forget(&self.nest).is_err()
        });
        if of_origin.is_empty() {
            all.remove(&origin);
            return None;
        }
        Some(of_origin.keys().copied().collect())
    }
}

impl SharedQueues for Queues {
    fn refer_to(&self, fd: BorrowedFd<'_>) -> io::Result<QueueRef> {
        match self.stand_in_of(fd)? {
            Some(stand_in) => Ok(stand_in.queue),
            None => self.exports.add(self.peers.own(), fd),
        }
    }

    fn open(&self, queue: &QueueRef, flags: OFlags) -> io::Result<OwnedFd> {
        if queue.origin == self.peers.own() {
            return reopen(&self.exports.get(queue.id).ok_or_else(lost)?.fd, flags);
        }
        let owners = Vec::from_iter(self.stand_ins().into_iter().map(|other| other.queue.owner));
        let fd = self.with_origin(queue.origin, |all| {
            if let Some(stand_in) = all.get(&queue.id) {
                return stand_in.open(flags);
            }
            check_limit(owners, queue.owner, LIMITED)?;
            let stand_in = Arc::new(StandIn::new(&self.nest, *queue)?);
            all.entry(queue.id).or_insert(stand_in).open(flags)
        })?;
        // This comes last. So the origin either finds the stand-in when it asks, or sees this request afterwards.
        self.refresh(queue).map(|()| fd)
    }

    fn refresh(&self, queue: &QueueRef) -> io::Result<()> {
        let (id, origin) = (queue.id, Some(queue.origin));
        let reading = self.peers.ask_within(
            self.custody.custodian(queue.origin).node,
            &ReadQueue { id, origin },
            LOOK_WITHIN,
        );
        let reading = reading
            .map_err(|error| io::Error::new(io::ErrorKind::NotConnected, error))?
            .ok_or_else(lost)?;
        self.stand_in(queue.origin, queue.id)
            .inspect(|stand_in| stand_in.show(None, reading));
        Ok(())
    }
}

/// A new description of a queue.
fn reopen(fd: &impl std::os::fd::AsRawFd, flags: OFlags) -> io::Result<OwnedFd> {
    // Without O_NONBLOCK, the owner could make us wait by a lease.
    let how = (flags & OFlags::ACCMODE) | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let opened = rustix::fs::open(proc_fd(fd), how, Mode::empty())?;
    rustix::fs::fcntl_setfl(&opened, flags & (OFlags::NONBLOCK | OFlags::APPEND))?;
    Ok(opened)
}

fn lost() -> io::Error {
    io::Error::new(
        io::ErrorKind::NotConnected,
        "the node that made the queue no longer has it",
    )
}
