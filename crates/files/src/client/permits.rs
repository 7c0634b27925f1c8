//! Takes a permit before the kernel gets a page that a process can write to. The kernel does not report mmap(2).
//!
//! It drops the file's pages at each mmap(2) of a writable handle, so the first touch causes a read.

use super::View;
use super::callers::Caller;
use crate::local::unless_stalled;
use crate::wire::{FileAnswer, FileCall};
use dunlin_sys::PAGE;
use dunlin_sys::procfs::{ProcDir, maps};
use rustix::io::{Errno, Result};
use std::time::{Duration, Instant};

const SHORTEST_PAUSE: Duration = Duration::from_micros(200);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);
const LOG_AFTER: Duration = Duration::from_secs(1);
/// How the paths of *lock tables* end, in SQLite and in LMDB. A program first locks such a file, and then maps it.
const LOCK_TABLES: [&[u8]; 3] = [b"-shm", b"/lock.mdb", b".mdb-lock"];

impl View {
    /// For a read of `length` bytes into the page cache, through a writable handle. It waits for the permit.
    ///
    /// The kernel has few places for reads ahead, so those fail in place of waiting. It then asks for the one page.
    pub(super) fn await_permit(&self, caller: Caller, node: u64, handle: u64, length: u32) -> Result<()> {
        if self.is_permitted(handle) || !has_mapped(caller, node) {
            return Ok(());
        }
        self.take_permit(caller, node, handle, u64::from(length) <= PAGE)
    }

    /// For an exclusive record lock. It waits for the permit of a lock table. Otherwise the holder of the lock could wait
    /// for the permit, while the holder of the permit waits for the lock.
    pub(super) fn await_permit_to_lock(&self, caller: Caller, node: u64, handle: u64) -> Result<()> {
        if self.is_permitted(handle) || !self.is_lock_table(caller, node, handle) {
            return Ok(());
        }
        self.take_permit(caller, node, handle, true)
    }

    fn is_permitted(&self, handle: u64) -> bool {
        self.state().handles.get(&handle).is_some_and(|it| it.is_permitted)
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

    fn take_permit(&self, caller: Caller, node: u64, handle: u64, waits: bool) -> Result<()> {
        let (began, mut pause, mut is_logged) = (Instant::now(), SHORTEST_PAUSE, false);
        let mut gives_up = || caller.cannot_wait(began, &self.daemon) || caller.is_gone();
        loop {
            let call = FileCall::Permit(self.opening(handle));
            match self.lanes.ask(None, call, &mut gives_up) {
                Err(Errno::AGAIN) if waits && !gives_up() => std::thread::sleep(pause),
                Err(error) => return Err(error),
                Ok(_) => break,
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
        }
        self.state()
            .handles
            .entry(handle)
            .and_modify(|it| it.is_permitted = true);
        Ok(())
    }
}

/// sendfile(2), posix_fadvise(2) and private mappings fill the page cache too, and need no permit.
fn has_mapped(caller: Caller, node: u64) -> bool {
    let thread = caller.thread as i32;
    let look = move || {
        let all = maps::parse(&ProcDir::process(thread).bytes("maps").ok()?).ok()?;
        Some(all.iter().any(|it| it.shared && it.inode == node))
    };
    unless_stalled(thread, look).is_none_or(|found| found == Some(true))
}
