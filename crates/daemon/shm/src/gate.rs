//! Makes threads wait that open or read a placeholder, or a segment in /dev/shm. [`notified`](super::notified) decides
//! when they go on.
//!
//! Only those files are watched. Init keeps the fanotify group, so threads wait while there is no daemon.

use super::nest_shm::Opened;
use super::programs::Programs;
use super::records::GateRecord;
use dunlin_nest::Nest;
use dunlin_process::memory::shared::Memory;
use dunlin_sys::fanotify::{AccessKind, AccessWatch, FileAccess, QuietOpener};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{ProcDir, fdinfo::FdInfo};
use dunlin_sys::{nr, placeholder};
use dunlin_tasks::calls::WorkerPool;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How many threads of one user may wait. Each takes a descriptor of the daemon. Further calls fail.
const MAX_WAITING: usize = 1024;
/// How long pages stay for a read that was allowed.
const READ_WITHIN: Duration = Duration::from_secs(5);

pub(super) struct Gate {
    programs: Arc<Programs>,
    /// `None` on a kernel without fanotify, and in a nest with the shm service.
    group: Option<Arc<AccessWatch>>,
    /// Whether the kernel lets threads wait. If not, the gate only reports, and the node has no placeholders.
    pub(super) blocks: bool,
    opener: Mutex<Option<QuietOpener>>,
    /// The threads that are reading. Dropping a sender tells that the read has ended.
    readers: Mutex<BTreeMap<i32, Sender<()>>>,
    /// The memory that waiting threads need on this node.
    wanted: Mutex<BTreeMap<i32, Memory>>,
}

/// A thread that waits at the gate. Its call fails if this is dropped before [`Waiter::allow`].
pub(super) struct Waiter {
    pub(super) access: FileAccess,
    pub(super) memory: Memory,
    group: Arc<AccessWatch>,
}

/// What a waiting thread is about to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Intent {
    /// It reads at most these bytes.
    Read(Range<u64>),
    /// It opens the file as shm_open(3) does.
    OpenToMap,
    OpenToRead,
    /// It opens the file with O_RDWR, or in an unknown way. It may map the file, or write it.
    OpenToUpdate,
    /// It opens the file with O_WRONLY, O_APPEND or O_TRUNC.
    OpenToWrite,
}

impl Waiter {
    pub(super) fn allow(&self) {
        self.group.answer(&self.access, true);
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.group.answer(&self.access, false);
    }
}

/// The threads that serve waiters.
struct Servers {
    serve: Arc<dyn Fn(&Waiter) + Send + Sync>,
    worker_pool: Arc<WorkerPool>,
    /// Each waiter has a reference to the entry of its user.
    tickets: BTreeMap<u32, Arc<()>>,
}

impl Gate {
    pub(super) fn restore(nest: &Nest, programs: Arc<Programs>, is_needed: bool) -> io::Result<Gate> {
        let shelf = nest.shelf::<GateRecord>();
        let group = match shelf.get("group")?.and_then(|mut entry| entry.fds.pop()) {
            Some(kept) => Some(AccessWatch::take_up(kept)),
            None => {
                let group = is_needed.then(AccessWatch::new).and_then(Result::ok);
                if let Some(group) = &group {
                    shelf.keep("group", &GateRecord {}, &[group.as_fd()])?;
                }
                group
            }
        };
        let any = File::open("/")?;
        let blocks = group.as_ref().is_some_and(|group| group.can_block(any));
        if is_needed && !blocks {
            tracing::warn!("fanotify cannot make programs wait, so /dev/shm does not list the files of other nodes");
        }
        Ok(Gate {
            programs,
            group: group.map(Arc::new),
            blocks,
            opener: Mutex::default(),
            readers: Mutex::default(),
            wanted: Mutex::default(),
        })
    }

    /// Begins to watch memory that is a file. Returns it with a description that does not pass the gate.
    pub(super) fn watch(&self, opened: Opened) -> io::Result<Opened> {
        let (Some(group), Memory::File(_)) = (&self.group, opened.memory) else {
            return Ok(opened);
        };
        let file = match &mut *lock(&self.opener) {
            Some(opener) => opener.reopen(&opened.file)?,
            none => none.insert(QuietOpener::new()?).reopen(&opened.file)?,
        };
        group.set(&file, true, self.blocks)?;
        Ok(Opened { file, ..opened })
    }

    /// Ends the watch of a file, if it has one.
    pub(super) fn unwatch(&self, file: &File) {
        let _ = self.group.as_ref().map(|group| group.set(file, false, self.blocks));
    }

    /// Lets a thread read, and waits until it has. After [`READ_WITHIN`], the read counts as one past the gate.
    pub(super) fn let_read(&self, waiter: &Waiter) {
        let (reading, end) = channel();
        lock(&self.readers).insert(waiter.access.tid, reading);
        waiter.allow();
        if end.recv_timeout(READ_WITHIN) == Err(RecvTimeoutError::Timeout) {
            lock(&self.readers).remove(&waiter.access.tid);
        }
    }

    /// Sets whether a waiting thread counts as a user of its memory.
    pub(super) fn want(&self, waiter: &Waiter, wants: bool) {
        match wants {
            true => lock(&self.wanted).insert(waiter.access.tid, waiter.memory),
            false => lock(&self.wanted).remove(&waiter.access.tid),
        };
    }

    pub(super) fn is_wanted(&self, memory: Memory) -> bool {
        lock(&self.wanted).values().any(|wanted| *wanted == memory)
    }

    /// Starts the thread that takes the events. The table must be complete: a file that it lacks counts as ordinary.
    pub(super) fn start(self: &Arc<Self>, serve: impl Fn(&Waiter) + Send + Sync + 'static) -> io::Result<()> {
        let Some(group) = self.group.clone() else {
            return Ok(());
        };
        let (weak, serve, worker_pool, tickets) =
            (Arc::downgrade(self), Arc::new(serve), Arc::default(), BTreeMap::new());
        let mut servers = Servers {
            serve,
            worker_pool,
            tickets,
        };
        let run = move || {
            while let Some(gate) = weak.upgrade() {
                if let Some(access) = group.take() {
                    gate.take_access(access, &group, &mut servers);
                    continue;
                }
                drop(gate);
                let _ = poll(
                    &mut [PollFd::new(&group, PollFlags::IN)],
                    Some(&Timespec { tv_sec: 1, tv_nsec: 0 }),
                );
            }
        };
        dunlin_sys::threads::spawn("shm gate", run).map(drop)
    }

    /// This must not wait for `adopting` or `changing`: threads open watched files while they hold those.
    fn take_access(&self, access: FileAccess, group: &Arc<AccessWatch>, servers: &mut Servers) {
        let was_reading = lock(&self.readers).remove(&access.tid).is_some();
        let Ok(memory) = access.file.metadata().map(|meta| Memory::of_file(&meta)) else {
            return group.answer(&access, false);
        };
        let status = ProcDir::process(access.tid).status().ok();
        let is_ours = status.as_ref().is_some_and(|status| {
            let injected = self.programs.injected_in(status.tgid);
            status.tgid == std::process::id() as i32
                || injected.is_some_and(|tid| status.ns_pids.get(1) == Some(&tid.0))
        });
        match (access.kind, status) {
            // A reader that has ended may have been a thread of this daemon.
            (AccessKind::HasRead, status) if was_reading || is_ours || status.is_none() => {}
            (AccessKind::HasRead | AccessKind::HasWritten, _) => self.programs.report_access(access.tid, memory),
            (AccessKind::Opens | AccessKind::Reads, Some(status)) if !is_ours => {
                let (user, serve, group) = (status.uids[0], servers.serve.clone(), group.clone());
                servers.tickets.retain(|_, ticket| Arc::strong_count(ticket) > 1);
                let ticket = servers.tickets.entry(user).or_default().clone();
                let waiter = Waiter { access, memory, group };
                if Arc::strong_count(&ticket) <= MAX_WAITING {
                    let _ = servers.worker_pool.take(user, move || {
                        serve(&waiter);
                        drop(ticket);
                    });
                }
            }
            (AccessKind::Opens | AccessKind::Reads, _) => {
                group.answer(&access, is_ours && !placeholder::is(&access.file))
            }
        }
    }
}

/// What a thread is about to do, and the mode of the file that it would create. `None` if the thread does not sleep.
pub(super) fn intent_of(waiter: &Waiter) -> Option<(Intent, Option<u32>)> {
    let dir = ProcDir::process(waiter.access.tid);
    let (number, [first, second, third, fourth, ..]) = dir.call()?;
    if waiter.access.kind == AccessKind::Reads {
        let info = || FdInfo::parse(&dir.text(&format!("fdinfo/{}", first as u32)).ok()?).ok();
        let start = match number {
            nr::READ => info().map(|info| info.position),
            nr::PREAD64 => Some(fourth),
            _ => None,
        };
        let bytes = start.map_or(0..u64::MAX, |start| start..start.saturating_add(third));
        return Some((Intent::Read(bytes), None));
    }
    let (flags, mode) = match number {
        nr::OPEN => (OFlags::from_bits_retain(second as u32), third),
        nr::OPENAT => (OFlags::from_bits_retain(third as u32), fourth),
        nr::CREAT => (OFlags::CREATE | OFlags::WRONLY | OFlags::TRUNC, second),
        _ => (OFlags::RDWR, 0),
    };
    let intent = match () {
        () if flags.intersects(OFlags::WRONLY | OFlags::APPEND | OFlags::TRUNC) => Intent::OpenToWrite,
        () if !flags.contains(OFlags::RDWR) && !is_shm_open(flags) => Intent::OpenToRead,
        () if flags.contains(OFlags::NOFOLLOW) => Intent::OpenToMap,
        () => Intent::OpenToUpdate,
    };
    Some((intent, flags.contains(OFlags::CREATE).then_some(mode as u32)))
}

/// cp(1) and tar(1) use O_NOFOLLOW, too. The first has no O_CLOEXEC, and the second has O_NOCTTY.
fn is_shm_open(flags: OFlags) -> bool {
    flags.contains(OFlags::NOFOLLOW | OFlags::CLOEXEC) && !flags.contains(OFlags::NOCTTY)
}
