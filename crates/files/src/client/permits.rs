//! Takes a permit before the kernel gets a page that a process can write to. The kernel does not report mmap(2).
//!
//! It drops the file's pages at each mmap(2) of a writable handle, so the first touch causes a read.

use super::View;
use super::callers::Caller;
use crate::local::unless_stalled;
use crate::wire::FileCall;
use dunlin_sys::PAGE;
use dunlin_sys::procfs::{ProcDir, maps};
use rustix::io::{Errno, Result};
use std::time::{Duration, Instant};

const SHORTEST_PAUSE: Duration = Duration::from_micros(200);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);
const LOG_AFTER: Duration = Duration::from_secs(1);

impl View {
    /// For a read of `length` bytes into the page cache, through a writable handle. It waits for the permit.
    ///
    /// The kernel has few places for reads ahead, so those fail in place of waiting. It then asks for the one page.
    pub(super) fn await_permit(&self, caller: Caller, node: u64, handle: u64, length: u32) -> Result<()> {
        if self.state().handles.get(&handle).is_some_and(|it| it.is_permitted) || !has_mapped(caller, node) {
            return Ok(());
        }
        let (began, mut pause, mut is_logged) = (Instant::now(), SHORTEST_PAUSE, false);
        let mut gives_up = || caller.cannot_wait(began, &self.daemon) || caller.is_gone();
        loop {
            let call = FileCall::Permit(self.opening(handle));
            match self.lanes.ask(None, call, &mut gives_up) {
                Err(Errno::AGAIN) if u64::from(length) <= PAGE && !gives_up() => std::thread::sleep(pause),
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
