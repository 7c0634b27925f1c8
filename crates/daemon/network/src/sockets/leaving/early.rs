//! Checks the planned sockets as soon as their processes have stopped.

use super::sealed::Sealed;
use crate::datapath::Datapath;
use crate::sockets::taken::{Looked, look_at};
use dunlin_process::descriptors::socket::Socket;
use dunlin_proto::ids::Pid;
use dunlin_sys::foothold::Table;
use dunlin_sys::mutex::{IgnorePoison, lock};
use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Sockets that were checked as soon as their processes had stopped, by key: the process's PID on the machine, the
/// descriptor's number, a copy of it, and the result.
#[derive(Default)]
pub struct EarlyLooks(pub(super) BTreeMap<u64, (i32, i32, OwnedFd, Looked)>);

/// Checks planned sockets of stopped processes. Two threads share the work. Sockets that
/// cannot be checked are left to [`Leaving::capture`](super::Leaving::capture).
pub struct EarlyLook<'a> {
    pub(super) datapath: &'a Datapath,
    sealed: &'a Sealed,
    pub(super) planned: &'a [(u64, Pid, i32, i32, Socket)],
    /// The index of the first socket that no thread has taken.
    pub(super) next: AtomicUsize,
    pub(super) found: Mutex<EarlyLooks>,
}

impl<'a> EarlyLook<'a> {
    /// Prepares the checks of these sockets: key, PID, PID on the machine, descriptor number and description.
    pub fn at(
        datapath: &'a Datapath,
        planned: &'a [(u64, Pid, i32, i32, Socket)],
        sealed: &'a Sealed,
    ) -> EarlyLook<'a> {
        EarlyLook {
            datapath,
            sealed,
            planned,
            next: AtomicUsize::new(0),
            found: Mutex::default(),
        }
    }

    /// Checks sockets until none is left. Several threads may call this at the same time.
    fn help(&self) {
        const AT_ONCE: usize = 16;
        let mut found = Vec::new();
        let mut table: Option<(i32, Table)> = None;
        loop {
            let from = self.next.fetch_add(AT_ONCE, Ordering::Relaxed);
            let Some(some) = self.planned.get(from..).filter(|rest| !rest.is_empty()) else {
                break;
            };
            for (key, pid, host, number, socket) in some.iter().take(AT_ONCE) {
                if table.as_ref().is_none_or(|(of, _)| of != host) {
                    table = Table::of(*host).ok().map(|table| (*host, table));
                }
                let Some(fd) = table.as_ref().and_then(|(_, table)| table.take(*number).ok()) else {
                    continue;
                };
                let is_sealed = self.sealed.is_intact(*key, fd.as_fd());
                if let Ok(looked) = look_at(
                    (*pid, *host),
                    *number,
                    &fd,
                    Some(socket),
                    is_sealed,
                    self.datapath.inside(),
                ) {
                    found.push((*key, (*host, *number, fd, looked)));
                }
            }
        }
        let mut all = lock(&self.found);
        all.0.extend(found);
    }

    /// Has another thread check the sockets during `work`, and helps it afterwards.
    pub fn beside<T>(self, work: impl FnOnce() -> T) -> (EarlyLooks, T) {
        let done = std::thread::scope(|scope| {
            if !self.planned.is_empty() {
                scope.spawn(|| self.help());
            }
            let done = work();
            self.help();
            done
        });
        (self.found.into_inner().ignore_poison(), done)
    }
}
