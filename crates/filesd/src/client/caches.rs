//! Lets the kernel cache what the server grants, and has it drop what has changed.
//!
//! Attributes are dropped at once. That stops every path and every read at this service. A name needs the lock of its
//! directory, which a request may hold that waits for the server. So names have a thread of their own, while any are stale.

mod open_files;

use super::devices::Devices;
use super::ledger::{Ledger, Stale, TAKEN_WITHIN};
use crate::reactor;
use dunlin_files::wire::{Changes, EntryName, Grant, HEARTBEAT, TERM};
use dunlin_proto::frame;
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use fuser::{FopenFlags, INodeNo, Notifier};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// When an invalidation is repeated that a reply may have overtaken.
const REPEATS: [Duration; 2] = [Duration::from_millis(20), TAKEN_WITHIN];

pub(super) struct Caches {
    kernel: Arc<KernelCaches>,
    open_files: Mutex<open_files::OpenFiles>,
    jobs: Sender<Job>,
}

struct KernelCaches {
    ledger: Mutex<Ledger>,
    devices: Devices,
    /// The queue of the jobs, while no thread has it.
    unattended: Mutex<Option<Receiver<Job>>>,
}

/// Names to be dropped, and who is told when that is done.
type Job = (Vec<Stale>, Sender<()>);

impl Caches {
    pub fn new(ledger: Ledger) -> Caches {
        let (jobs, queue) = channel();
        let kernel = Arc::new(KernelCaches {
            ledger: Mutex::new(ledger),
            devices: Devices::default(),
            unattended: Mutex::new(Some(queue)),
        });
        Caches {
            kernel,
            open_files: Mutex::default(),
            jobs,
        }
    }

    fn submit(&self, job: Job) {
        let mut unattended = lock(&self.kernel.unattended);
        let _ = self.jobs.send(job);
        if let Some(queue) = unattended.take() {
            let kernel = self.kernel.clone();
            reactor::now("names", move || kernel.work(queue));
        }
    }

    pub fn devices(&self) -> &Devices {
        &self.kernel.devices
    }

    /// Hold it until the kernel has got the reply with a grant, so that no invalidation comes before.
    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.kernel.ledger)
    }

    /// Notes a handle of a regular file, and returns how the kernel is to read through it.
    pub fn open(&self, node: u64, handle: u64, writes: bool, grant: Option<Grant>) -> FopenFlags {
        let mut ledger = self.ledger();
        let Some(version) = ledger.accept_content(node, grant) else {
            if ledger.open_direct(node, handle, writes) {
                self.kernel.drop_attributes(node);
            }
            return FopenFlags::FOPEN_DIRECT_IO;
        };
        if !ledger.lease(node, handle, version) {
            drop(ledger);
            // The kernel would drop them only when the caller wakes, which may be after another open.
            if self.kernel.notify(node, |it| it.inval_inode(INodeNo(node), 0, 0)) {
                self.ledger().emptied(node, handle, version);
            } else {
                return FopenFlags::empty();
            }
        }
        FopenFlags::FOPEN_KEEP_CACHE
    }

    /// The same for a directory.
    pub fn open_directory(&self, node: u64, handle: u64, grant: Option<Grant>) -> FopenFlags {
        let mut ledger = self.ledger();
        if ledger.accept(grant).is_none_or(|it| !it.opening) {
            return FopenFlags::empty();
        }
        ledger.listings.open(node, handle);
        FopenFlags::FOPEN_CACHE_DIR | FopenFlags::FOPEN_KEEP_CACHE
    }

    pub fn close(&self, node: u64, handle: u64) {
        self.unwatch(node, handle);
        let mut ledger = self.ledger();
        if ledger.close(node, handle) {
            self.kernel.drop_attributes(node);
        }
    }

    /// Has the kernel write back and drop the pages of a range. A length of 0 means the rest. It waits for locked pages.
    pub fn drop_pages(&self, node: u64, offset: u64, length: u64) {
        self.kernel
            .notify(node, |it| it.inval_inode(INodeNo(node), offset as i64, length as i64));
    }

    /// Has the kernel look a name up at its next use. The caller must not be a request that holds the directory.
    pub fn expire(&self, at: &EntryName) {
        self.kernel.expire(at.parent, &at.name);
    }

    /// The same for a request. The kernel gives the new name of a renamed file the time limit of the old one.
    pub fn expire_soon(&self, names: Vec<EntryName>) {
        self.ledger().note_rename(&names);
        let stale = names.into_iter().map(|at| Stale {
            node: at.parent,
            attributes: false,
            names: vec![at.name],
            is_recent: false,
        });
        self.submit((stale.collect(), channel().0));
    }

    /// Caches until `until`, or until the room is used up, and then drops everything. `greeted` is a time before the
    /// server has heard of this connection. `has_room` learns how many nodes the view may hold.
    pub fn follow(&self, mut channel: Channel, greeted: Instant, until: Instant, has_room: impl Fn(u32)) {
        let result = self.listen(&mut channel, greeted, until, has_room);
        let _ = self.drop_stale(Ledger::end).recv();
        self.ledger().confirm();
        if let Err(error) = result.and_then(|()| confirm(&mut channel, false)) {
            tracing::debug!(%error, "the caches of a view were dropped early");
        }
    }

    fn listen(
        &self,
        channel: &mut Channel,
        greeted: Instant,
        until: Instant,
        has_room: impl Fn(u32),
    ) -> io::Result<()> {
        // The term counts from the last message that the server is known to have got.
        let (mut spoke, mut term_ends) = (greeted, greeted + TERM);
        loop {
            let changes: Changes = crate::read_by(channel, term_ends)?;
            term_ends = spoke + TERM;
            has_room(changes.room);
            let done = self.drop_stale(|ledger| ledger.receive(&changes));
            self.drop_changed(&changes);
            let left = term_ends.saturating_duration_since(Instant::now());
            done.recv_timeout(left).map_err(|_| io::ErrorKind::TimedOut)?;
            self.ledger().confirm();
            spoke = Instant::now();
            if spoke > until || self.ledger().is_full() {
                return Ok(());
            }
            confirm(channel, true)?;
        }
    }

    /// Drops the attributes. The result tells when the names are dropped too.
    fn drop_stale(&self, which: impl FnOnce(&mut Ledger) -> Vec<Stale>) -> Receiver<()> {
        let mut ledger = self.ledger();
        let (stale, (tell, done)) = (which(&mut ledger), channel());
        for one in stale.iter().filter(|it| it.attributes) {
            self.kernel.drop_attributes(one.node);
        }
        self.submit((stale, tell));
        done
    }
}

/// Tells the server that the last changes were dropped, and whether the view goes on caching.
fn confirm(channel: &mut Channel, goes_on: bool) -> io::Result<()> {
    frame::write(channel, &goes_on)?;
    channel.flush()
}

impl KernelCaches {
    fn notify(&self, node: u64, send: impl Fn(&Notifier) -> io::Result<()>) -> bool {
        self.devices.of(node).filter(|it| send(&it.notifier).is_err()).count() == 0
    }

    fn drop_attributes(&self, node: u64) {
        self.notify(node, |it| it.inval_inode(INodeNo(node), -1, 0));
    }

    /// The name stays in use until a lookup finds that it has changed. A process that works below it keeps its path.
    fn expire(&self, directory: u64, name: &[u8]) {
        self.notify(directory, |it| {
            it.expire_entry(INodeNo(directory), OsStr::from_bytes(name))
        });
    }

    fn expire_all(&self, stale: &[Stale]) {
        for one in stale {
            one.names.iter().for_each(|name| self.expire(one.node, name));
        }
    }

    fn work(&self, jobs: Receiver<Job>) {
        let mut repeats: BTreeMap<Instant, Vec<Stale>> = BTreeMap::new();
        loop {
            while let Some(due) = repeats.first_entry().filter(|it| *it.key() <= Instant::now()) {
                let stale = due.remove();
                self.expire_all(&stale);
                let ledger = lock(&self.ledger);
                for one in stale.iter().filter(|it| it.attributes && !ledger.is_open(it.node)) {
                    self.drop_attributes(one.node);
                }
            }
            let next = repeats
                .keys()
                .next()
                .map(|due| due.saturating_duration_since(Instant::now()));
            // While a file view caches, each heartbeat brings a job.
            let (mut stale, done) = match jobs.recv_timeout(next.unwrap_or(2 * HEARTBEAT)) {
                Ok(job) => job,
                Err(RecvTimeoutError::Timeout) if next.is_some() => continue,
                Err(_) => {
                    let mut unattended = lock(&self.unattended);
                    let Ok(job) = jobs.try_recv() else {
                        *unattended = Some(jobs);
                        return;
                    };
                    job
                }
            };
            self.expire_all(&stale);
            let listed = lock(&self.ledger).listings.take_stale();
            for directory in listed {
                self.notify(directory, |it| it.inval_inode(INodeNo(directory), 0, 0));
            }
            let _ = done.send(());
            stale.retain(|it| it.is_recent);
            for after in REPEATS.into_iter().filter(|_| !stale.is_empty()) {
                let due = repeats.entry(Instant::now() + after);
                due.or_default().extend_from_slice(&stale);
            }
        }
    }
}
