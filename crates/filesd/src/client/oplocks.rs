//! Takes an oplock before the kernel gets a page of a mapped file, and gives it back when the server recalls it.
//!
//! The kernel does not report mmap(2). But it drops the file's pages at each mmap(2) of an uncached handle, so the first touch
//! causes a read. The file counts as mapped from then on, until its last handle is closed.

use super::View;
use super::callers::Caller;
use super::limits::{AfarLimit, MAPPED_WITHIN};
use super::pages::{PageRead, PageWrite, Pages};
use dunlin_files::control::Wish;
use dunlin_files::wire::{FileAnswer, FileCall};
use dunlin_sys::PAGE;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{ProcDir, maps};
use dunlin_sys::stall::unless_stalled;
use rustix::io::{Errno, Result};
use std::collections::{HashMap, HashSet};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

const SHORTEST_PAUSE: Duration = Duration::from_micros(200);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);
const LOG_AFTER: Duration = Duration::from_secs(1);
/// How long a thread that ends waits for a page. The kernel marks its robust mutexes there.
const LAST_PATIENCE: Duration = Duration::from_secs(2);
/// The least time between two [`Wish::Recalls`].
const WISH_EVERY: Duration = Duration::from_secs(1);
/// The pause between two calls for recalls while the server's node is dead.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// How long the kernel keeps the pages that it has read without a lease, an oplock or a mapping.
const PAGES_LAST: Duration = Duration::from_millis(250);
/// How the paths of *lock tables* end, in SQLite and in LMDB. A program first locks such a file, and then maps it.
const LOCK_TABLES: [&[u8]; 3] = [b"-shm", b"/lock.mdb", b".mdb-lock"];

/// The regular files that the kernel has open, by node.
#[derive(Default)]
pub(super) struct OpenFiles {
    /// How many handles each has without O_RDWR, and with it.
    handles: HashMap<u64, [usize; 2]>,
    mapped: HashMap<u64, Arc<Pages>>,
    /// Those whose pages are about to be dropped.
    expiring: HashSet<u64>,
    /// Whether a thread asks the server for recalls.
    listens: bool,
    wished_at: Option<Instant>,
}

impl OpenFiles {
    /// For a caller that counts as a handle itself.
    fn is_closed(&self, node: u64) -> bool {
        self.handles.get(&node) == Some(&[1, 0])
    }
}

impl View {
    /// For a read of `length` bytes into the page cache. It waits for the oplock, if the file is mapped.
    ///
    /// A read ahead may fail. The kernel then asks for the one page.
    pub(super) fn await_oplock(
        self: &Arc<Self>,
        caller: Caller,
        (node, handle): (u64, u64),
        (offset, length): (u64, u32),
    ) -> Result<Option<PageRead>> {
        let is_uncached = || self.state().handles.get(&handle).is_some_and(|it| it.is_uncached);
        let may_change = || is_uncached() || self.caches.has_changed(node);
        let new = || match may_change().then(|| mapping_of(caller, node))? {
            Mapped::Shared => Some(self.count_as_mapped(node)),
            // The daemon reads the private mappings of other processes.
            Mapped::Not if !self.daemon.is_ours(caller.process()) => {
                self.expire_pages(node);
                None
            }
            Mapped::Not | Mapped::Privately => None,
        };
        let read = self
            .pages(node)
            .or_else(new)
            .map(|pages| match u64::from(length) <= PAGE {
                true => self.take_oplock(&pages, caller, (node, handle), Some(offset)),
                false => pages
                    .begin_read_ahead(|writes| {
                        self.ask_for_oplock((node, handle), (writes, offset + u64::from(length)), &|| {
                            caller.is_killed()
                        })
                    })
                    .ok_or(Errno::AGAIN),
            });
        read.transpose()
    }

    /// sendfile(2) and splice(2) use the page cache even through an uncached handle, and make no request while it has the pages.
    fn expire_pages(self: &Arc<Self>, node: u64) {
        if !lock(&self.files).expiring.insert(node) {
            return;
        }
        let view = self.clone();
        crate::reactor::after(PAGES_LAST, "pages", move || {
            lock(&view.files).expiring.remove(&node);
            if view.pages(node).is_none() {
                view.caches.drop_pages(node, 0, 0);
            }
        });
    }

    /// For an exclusive record lock. It waits until a lock table has a lockout. Otherwise the holder of the lock could wait for a
    /// process on the file's node, which waits for the lock. A process that arrives with its lock has the mapping already.
    pub(super) fn await_lockout(self: &Arc<Self>, caller: Caller, node: u64, handle: u64) -> Result<()> {
        let has_lockout = self.pages(node).is_some_and(|it| it.has_lockout());
        if has_lockout || !self.is_lock_table(caller, node, handle) || mapping_of(caller, node) == Mapped::Shared {
            return Ok(());
        }
        self.take_oplock(&self.count_as_mapped(node), caller, (node, handle), None)
            .map(drop)
    }

    /// For a write of dirty pages.
    pub(super) fn begin_page_write(&self, node: u64) -> Option<PageWrite> {
        self.caches
            .devices()
            .first()?
            .inbox
            .arrive(|| Some(self.pages(node)?.begin_write()))
    }

    /// For a write(2) that the server has carried out. Older kernels drop its pages only before it.
    pub(super) fn drop_overwritten(&self, node: u64, offset: u64, length: u64) {
        let may_be_cached =
            self.pages(node).is_some_and(|it| it.may_be_cached()) || self.caches.ledger().has_recalled(node);
        if length > 0 && may_be_cached {
            self.caches.drop_pages(node, offset, length);
        }
    }

    /// Counts a handle before the kernel gets it.
    pub(super) fn count_open(&self, node: u64, is_writer: bool) {
        let mut files = lock(&self.files);
        files.handles.entry(node).or_default()[usize::from(is_writer)] += 1;
        let too_weak = files
            .mapped
            .get(&node)
            .filter(|it| is_writer && it.set_writer(true))
            .cloned();
        drop(files);
        too_weak.inspect(|pages| _ = self.give_back(node, pages, false));
    }

    /// The oplock ends with the last handle, and with the last one that has O_RDWR.
    pub(super) fn count_close(&self, node: u64, is_writer: bool) {
        let mut files = lock(&self.files);
        let Some(counts) = files.handles.get_mut(&node) else {
            return;
        };
        counts[usize::from(is_writer)] -= 1;
        let is_last = counts[1] == 0 && (is_writer || counts[0] == 0);
        if let Some(pages) = files.mapped.get(&node).filter(|_| is_last).cloned() {
            pages.set_writer(false);
            // This stands for a handle, so that a new one meets the same pages.
            files.handles.entry(node).or_default()[0] += 1;
            drop(files);
            let was_closed = self.give_back(node, &pages, false);
            files = lock(&self.files);
            if pages.may_be_cached() || !was_closed && files.is_closed(node) {
                drop(files);
                return self.count_close(node, false);
            }
            files.handles.entry(node).or_default()[0] -= 1;
        }
        if files.handles.get(&node) == Some(&[0, 0]) {
            files.handles.remove(&node);
            files.mapped.remove(&node);
        }
    }

    /// See [`Order::Recalls`](dunlin_files::control::Order::Recalls).
    pub fn recalls(&self) -> Vec<(u64, u64)> {
        let files = lock(&self.files);
        let all = files.mapped.iter().map(|(node, pages)| (*node, pages.recalls()));
        all.filter(|(_, recalls)| *recalls > 0).collect()
    }

    /// See [`MAPPED_NODES`](dunlin_sys::description_locks::served::MAPPED_NODES).
    pub(super) fn mapped_for_writing(&self) -> Vec<u64> {
        let files = lock(&self.files);
        let all = files.mapped.iter().filter(|(_, pages)| pages.has_lockout());
        all.map(|(node, _)| *node).collect()
    }

    fn pages(&self, node: u64) -> Option<Arc<Pages>> {
        lock(&self.files).mapped.get(&node).cloned()
    }

    fn count_as_mapped(self: &Arc<Self>, node: u64) -> Arc<Pages> {
        let mut files = lock(&self.files);
        let pages = files.mapped.entry(node).or_default().clone();
        pages.set_writer(files.handles.get(&node).is_some_and(|counts| counts[1] > 0));
        if !std::mem::replace(&mut files.listens, true) {
            let view = self.clone();
            dunlin_files::spawn("recalls", move || view.listen());
        }
        pages
    }

    fn is_lock_table(&self, caller: Caller, node: u64, handle: u64) -> bool {
        if let Some(known) = self.state().handles.get(&handle).and_then(|it| it.is_lock_table) {
            return known;
        }
        let began = Instant::now();
        let mut gives_up = || caller.cannot_wait(began, &self.daemon);
        let located = self.lanes.ask(None, FileCall::Locate(node), &mut gives_up);
        let is_one =
            matches!(located, Ok(FileAnswer::Bytes(path)) if LOCK_TABLES.iter().any(|end| path.ends_with(end)));
        self.state()
            .handles
            .entry(handle)
            .and_modify(|it| it.is_lock_table = Some(is_one));
        is_one
    }

    fn take_oplock(
        &self,
        pages: &Arc<Pages>,
        caller: Caller,
        (node, handle): (u64, u64),
        page: Option<u64>,
    ) -> Result<PageRead> {
        let (began, mut pause, mut is_logged) = (Instant::now(), SHORTEST_PAUSE, false);
        let gives_up =
            || began.elapsed() > LAST_PATIENCE && (caller.cannot_wait(began, &self.daemon) || caller.is_gone());
        let ask = |writes| {
            match self.ask_for_oplock((node, handle), (writes, 0), &gives_up) {
                Err(Errno::BUSY) if self.is_volume() && began.elapsed() > MAPPED_WITHIN => {
                    return Err(self.refuse(caller, AfarLimit::Mapping));
                }
                Err(Errno::BUSY) => std::thread::sleep(pause),
                other => return other,
            }
            pause = LONGEST_PAUSE.min(pause * 2);
            if began.elapsed() > LOG_AFTER && !std::mem::replace(&mut is_logged, true) {
                let thread = caller.thread;
                tracing::warn!(
                    thread,
                    inode = node,
                    "a program waits for a file that another node can map"
                );
            }
            Err(Errno::AGAIN)
        };
        pages.begin_read(page, ask, gives_up)
    }

    fn ask_for_oplock(
        &self,
        (node, handle): (u64, u64),
        (writes, read_end): (bool, u64),
        mut gives_up: &dyn Fn() -> bool,
    ) -> Result<()> {
        let call = FileCall::Permit {
            opening: self.opening(handle),
            writes,
            wants_sizes: true,
        };
        let size = match self.lanes.ask(None, call, &mut gives_up)? {
            FileAnswer::Number(size) => size,
            FileAnswer::Beside { size, has_writer } => {
                self.pages(node)
                    .inspect(|it| it.set_beside(has_writer, self.barrier.raise()));
                size
            }
            _ => return Err(Errno::IO),
        };
        self.pages(node)
            .inspect(|it| it.follow_size(size, read_end, self.raising(node, size)));
        Ok(())
    }

    pub(super) fn raising(&self, node: u64, size: u64) -> impl FnOnce() + Send + use<> {
        let devices = Vec::from_iter(self.caches.devices().of(node).map(|it| it.inbox.device.clone()));
        move || {
            for device in devices {
                dunlin_sys::fdcalls::raise_fuse_size(device.as_fd(), node, size);
            }
        }
    }

    /// Follows the server's recalls while any file is mapped.
    fn listen(self: &Arc<Self>) {
        while !self.stops_listening() {
            let answer = self.lanes.ask(None, FileCall::AwaitRecalls, &mut || false);
            if let Ok(FileAnswer::Grown(sizes)) = &answer {
                for &(node, size) in sizes {
                    self.pages(node)
                        .inspect(|it| it.raise_size(size, 0, self.raising(node, size)));
                }
                continue;
            }
            let Ok(FileAnswer::Recalled(nodes)) = answer else {
                lock(&self.files).mapped.values().for_each(|it| it.lose_oplock());
                std::thread::sleep(RETRY_AFTER);
                continue;
            };
            nodes.into_iter().for_each(|node| self.recall(node));
        }
    }

    fn stops_listening(&self) -> bool {
        let mut files = lock(&self.files);
        files.listens = !files.mapped.is_empty();
        !files.listens
    }

    /// Has an oplock ended when the programs have had their turn.
    pub(super) fn recall(self: &Arc<Self>, node: u64) {
        let Some(pages) = self.pages(node) else { return };
        let view = self.clone();
        dunlin_files::spawn("recall", move || {
            pages.await_end_of_turn();
            view.end_oplock(node);
        });
    }

    /// Returns when the server has the stores to the files that its own node's processes have open, or is silent.
    pub(super) fn settle_stores(self: &Arc<Self>) {
        let mapped = Vec::from_iter(lock(&self.files).mapped.iter().map(|(node, it)| (*node, it.clone())));
        for (node, pages) in mapped {
            let Some((deadline, is_first)) = pages.await_by_barrier() else {
                continue;
            };
            if is_first {
                let view = self.clone();
                dunlin_files::spawn("recall", move || view.end_oplock(node));
            }
            pages.await_end(deadline);
        }
    }

    /// Returns when the server has all that programs here have stored in mappings.
    pub(super) fn write_back_mappings(&self) {
        let mapped = Vec::from_iter(lock(&self.files).mapped.keys().copied());
        mapped.into_iter().for_each(|node| self.end_oplock(node));
    }

    /// Another node may change the file from now on, so this counts as a recall.
    fn end_oplock(&self, node: u64) {
        // The file may have been closed and mapped anew. That oplock must not end without a sweep.
        self.count_open(node, false);
        self.pages(node).inspect(|pages| _ = self.give_back(node, pages, true));
        self.count_close(node, false);
        let wished_at = &mut lock(&self.files).wished_at;
        if wished_at.is_none_or(|at| at.elapsed() > WISH_EVERY) && self.daemon.wish(Wish::Recalls) {
            *wished_at = Some(Instant::now());
        }
    }

    /// Returns whether the server was told that the file is closed.
    fn give_back(&self, node: u64, pages: &Pages, is_recalled: bool) -> bool {
        let mut is_closed = false;
        // The inbox of the first device counts the arrivals of all.
        let await_queued = || self.caches.devices().of(node).for_each(|it| it.inbox.await_queued());
        let tell = |leaves| {
            await_queued();
            while pages.await_writes() {
                await_queued();
            }
            is_closed = lock(&self.files).is_closed(node);
            let call = FileCall::GiveBack {
                node,
                leaves,
                is_closed,
            };
            // It fails only if the server has lost its oplocks.
            let _ = self.lanes.ask(None, call, &mut || false);
        };
        pages.give_back(
            is_recalled,
            |offset, length| self.caches.drop_pages(node, offset, length),
            tell,
        );
        is_closed
    }
}

#[derive(PartialEq, Eq)]
enum Mapped {
    Not,
    Privately,
    Shared,
}

/// sendfile(2), posix_fadvise(2) and private mappings fill the page cache too, and need no oplock.
fn mapping_of(caller: Caller, node: u64) -> Mapped {
    let thread = caller.thread as i32;
    let look = move || {
        let all = maps::parse(&ProcDir::process(thread).bytes("maps").ok()?).ok()?;
        all.iter().filter(|it| it.inode == node).map(|it| it.shared).max()
    };
    match unless_stalled(thread, look) {
        Some(None) => Mapped::Not,
        Some(Some(false)) => Mapped::Privately,
        Some(Some(true)) | None => Mapped::Shared,
    }
}
