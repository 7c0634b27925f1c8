//! Takes a permit before the kernel gets a page that a process can write to. The kernel does not report mmap(2).
//!
//! It drops the file's pages at each mmap(2) of a writable handle, so the first touch causes a read.

use super::View;
use super::callers::Caller;
use crate::local::unless_stalled;
use crate::wire::{FileCall, RESERVED_FOR};
use dunlin_sys::PAGE;
use dunlin_sys::procfs::{ProcDir, maps};
use rustix::io::{Errno, Result};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

const SHORTEST_PAUSE: Duration = Duration::from_micros(200);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);
const LOG_AFTER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Permits {
    /// The nodes and handles that the server has let this node map.
    granted: BTreeSet<(u64, u64)>,
    /// The nodes and threads that wait.
    awaited: BTreeSet<(u64, u32)>,
}

impl Permits {
    pub fn close(&mut self, node: u64, handle: u64) {
        self.granted.remove(&(node, handle));
    }

    pub fn is_mapped(&self, node: u64) -> bool {
        self.granted.range((node, 0)..=(node, u64::MAX)).next().is_some()
    }
}

impl View {
    /// See [`Order::ReservePermit`](crate::control::Order::ReservePermit).
    pub fn reserve_permit(self: &Arc<Self>, opening: u64) -> Result<()> {
        self.ask(FileCall::ReservePermit(opening))?;
        let (view, began) = (self.clone(), Instant::now());
        // The process may not touch the file for long. Only a request makes the server grant or end a reservation.
        crate::spawn("permit", move || {
            while began.elapsed() < 2 * RESERVED_FOR {
                std::thread::sleep(LONGEST_PAUSE);
                if !matches!(view.ask(FileCall::Permit(opening)), Err(Errno::AGAIN)) {
                    break;
                }
            }
        });
        Ok(())
    }

    /// See [`Order::CheckUnawaited`](crate::control::Order::CheckUnawaited).
    pub fn check_unawaited(&self, node: u64) -> Result<()> {
        let awaited = &self.state().permits.awaited;
        awaited
            .range((node, 0)..=(node, u32::MAX))
            .next()
            .map_or(Ok(()), |_| Err(Errno::BUSY))
    }

    /// For a read of `length` bytes into the page cache, through a writable handle. It waits for the permit.
    ///
    /// The kernel has few places for reads ahead, so those fail in place of waiting. It then asks for the one page.
    pub(super) fn await_permit(&self, caller: Caller, node: u64, handle: u64, length: u32) -> Result<()> {
        if self.state().permits.granted.contains(&(node, handle)) || !has_mapped(caller, node) {
            return Ok(());
        }
        let asked = self.ask_for_permit(caller, node, handle, length);
        let permits = &mut self.state().permits;
        permits.awaited.remove(&(node, caller.thread));
        permits.granted.extend(asked.is_ok().then_some((node, handle)));
        asked
    }

    fn ask_for_permit(&self, caller: Caller, node: u64, handle: u64, length: u32) -> Result<()> {
        let (began, mut pause, mut is_logged) = (Instant::now(), SHORTEST_PAUSE, false);
        let mut gives_up = || caller.cannot_wait(began, &self.daemon) || caller.is_gone();
        loop {
            let call = FileCall::Permit(self.opening(handle));
            match self.lanes.ask(None, call, &mut gives_up) {
                Err(Errno::AGAIN) if u64::from(length) <= PAGE && !gives_up() => std::thread::sleep(pause),
                result => return result.map(drop),
            }
            self.state().permits.awaited.insert((node, caller.thread));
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
