//! A *stand-in*: the local queue that processes have open in place of a queue of another node.
//!
//! Its descriptions carry the access mode and O_NONBLOCK, so fork(2), dup(2) and fcntl(2) need no help. Its messages
//! are empty. They only make it as readable and writable as the real queue, and make the kernel serve mq_notify(3).

use super::messages::{FillLevel, LevelReading};
use super::reopen;
use dunlin_nest::mqueue::STAND_IN_NAME;
use dunlin_nest::{Nest, Record};
use dunlin_process::relaying::QueueRef;
use dunlin_sys::ipc::mqueue::{self, Blocking, QueueOperation};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{ProcDir, special};
use rustix::event::epoll;
use rustix::fs::{OFlags, fstat};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Mutex;

/// One message and two messages both mean [`FillLevel::Partial`].
const CAPACITY: u64 = 3;

/// The record of a stand-in. Its descriptors are `fd` and `descriptions`.
#[derive(Serialize, Deserialize)]
struct StandInRecord {
    queue: QueueRef,
}

impl Record for StandInRecord {
    /// Init knows this as [`dunlin_nest::mqueue::STAND_IN_KIND`].
    const KIND: &'static str = "queue-stand-in";
    const VERSION: u16 = 1;
}

/// The stand-in for one queue. All processes of the node share it.
pub struct StandIn {
    pub queue: QueueRef,
    /// Each stand-in has a file system of its own.
    pub device: u64,
    fd: OwnedFd,
    /// An epoll set with the descriptions of processes. The kernel removes each when its last descriptor is closed.
    descriptions: OwnedFd,
    newest: Mutex<Option<LevelReading>>,
}

impl StandIn {
    pub(super) fn new(nest: &Nest, queue: QueueRef) -> io::Result<StandIn> {
        let fds = [
            mqueue::make_private(STAND_IN_NAME, CAPACITY)?,
            epoll::create(epoll::CreateFlags::CLOEXEC)?,
        ];
        nest.shelf()
            .keep(key(&queue), &StandInRecord { queue }, &fds.each_ref().map(AsFd::as_fd))?;
        StandIn::with(queue, fds)
    }

    pub(super) fn restore_all(nest: &Nest) -> io::Result<Vec<StandIn>> {
        let entries = nest.shelf::<StandInRecord>().all()?.into_iter();
        entries
            .filter_map(|entry| Some(StandIn::with(entry.record.queue, entry.fds.try_into().ok()?)))
            .collect()
    }

    fn with(queue: QueueRef, [fd, descriptions]: [OwnedFd; 2]) -> io::Result<StandIn> {
        Ok(StandIn {
            queue,
            device: fstat(&fd)?.st_dev,
            fd,
            descriptions,
            newest: Mutex::default(),
        })
    }

    pub(super) fn forget(&self, nest: &Nest) -> io::Result<()> {
        nest.shelf::<StandInRecord>().forget(key(&self.queue))
    }

    /// A new description for a process.
    pub(super) fn open(&self, flags: OFlags) -> io::Result<OwnedFd> {
        let fd = reopen(&self.fd, flags)?;
        epoll::add(
            &self.descriptions,
            &fd,
            epoll::EventData::new_u64(0),
            epoll::EventFlags::empty(),
        )?;
        Ok(fd)
    }

    /// Whether a description from [`StandIn::open`] may be left.
    pub(super) fn is_open(&self) -> bool {
        let info = ProcDir::own().text(&format!("fdinfo/{}", self.descriptions.as_raw_fd()));
        !info.is_ok_and(|info| special::watches(&info).is_ok_and(|watches| watches.is_empty()))
    }

    /// Shows a level, unless a later one is known. `before` is the level that has just made a call fail with EAGAIN.
    /// The caller may now wait for a datapath (EPOLLET), so the stand-in passes through that level.
    pub(crate) fn show(&self, before: Option<FillLevel>, reading: LevelReading) {
        let mut newest = lock(&self.newest);
        let reading = newest
            .filter(|known| (known.epoch, known.at_ns) > (reading.epoch, reading.at_ns))
            .unwrap_or(reading);
        *newest = Some(reading);
        for level in before.into_iter().chain([reading.level]) {
            self.fill(match level {
                FillLevel::Empty => 0,
                FillLevel::Partial => 1,
                FillLevel::Full => CAPACITY,
            });
        }
    }

    /// Shows that messages have come or gone. That is a datapath also if the queue stays partly filled.
    pub(super) fn show_change(&self, reading: LevelReading) {
        let newest = lock(&self.newest);
        if reading.level == FillLevel::Partial && newest.is_some_and(|known| known.level == reading.level) {
            self.fill(2);
        }
        drop(newest);
        self.show(None, reading);
    }

    /// Wakes all who poll, so that their next call reports the loss of the queue.
    pub(super) fn show_loss(&self) {
        let mut newest = lock(&self.newest);
        if newest.take().is_some() {
            let QueueRef { origin, owner, .. } = self.queue;
            tracing::warn!(%origin, owner, "a POSIX message queue is lost with its node, and calls on it fail with EBADF");
        }
        self.fill(1);
    }

    /// Whether a process here waits for a notification.
    pub(super) fn is_awaited(&self) -> bool {
        matches!(mqueue::notified(self.fd.as_fd()), Ok(Some(_)))
    }

    fn fill(&self, wanted: u64) {
        let present = mqueue::attributes(self.fd.as_fd()).map_or(wanted, |now| now.messages);
        let step = match present < wanted {
            true => QueueOperation::Send(Vec::new(), 0, Blocking::Never),
            false => QueueOperation::Receive(Blocking::Never),
        };
        let run = || {
            for _ in 0..present.abs_diff(wanted) {
                step.execute(self.fd.as_fd());
            }
        };
        // A notification names the real user of the sender, and the message need not be root's.
        let run_anonymously = || {
            std::thread::scope(|scope| {
                let sender =
                    std::thread::Builder::new().spawn_scoped(scope, || mqueue::become_anonymous().map(|()| run()));
                sender.is_ok_and(|it| matches!(it.join(), Ok(Ok(()))))
            })
        };
        if !(present == 0 && wanted > 0 && self.is_awaited() && run_anonymously()) {
            run();
        }
    }
}

fn key(queue: &QueueRef) -> String {
    format!("{}-{}", queue.origin.0, queue.id)
}
