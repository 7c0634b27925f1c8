//! Lets the unix listeners of a tree accept their callers before they are stopped.
//!
//! A connection within the tree cannot move until it is accepted. On a busy machine, a server that is called for each
//! request is seldom without one. Its queue empties when its callers are stopped first.

use dunlin_checkpoint::capture::Source;
use dunlin_peers::timers;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::descriptors::unix::UnixState;
use dunlin_sys::foothold::Table;
use dunlin_sys::socket::readiness;
use rustix::event::PollFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::time::Duration;

/// How long the servers may take, and how often to look.
const ACCEPT_WITHIN: Duration = Duration::from_millis(100);
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// The inode of each unix listener of a process, with its PID on this machine and the descriptor's number.
fn listeners(source: &Source) -> Vec<(u64, (i32, i32))> {
    let files = &source.plan.image.files;
    let mut found = Vec::new();
    for descriptor in &files.table {
        if let DescriptionKind::Unix(socket) = &files.descriptions[descriptor.description as usize].kind
            && matches!(socket.state, UnixState::Listening(_))
        {
            found.push((socket.inode, (source.host, descriptor.number)));
        }
    }
    found
}

/// Divides processes, parents first, into the servers with their descendants, and the others. No child may be stopped
/// before its parent, which may be waiting for it in vfork(2).
pub(super) fn servers_and_others(all: Vec<Source>) -> (Vec<Source>, Vec<Source>) {
    let mut servers = BTreeSet::new();
    for source in &all {
        if servers.contains(&source.plan.image.lineage.ppid) || !listeners(source).is_empty() {
            servers.insert(source.pid);
        }
    }
    all.into_iter().partition(|source| servers.contains(&source.pid))
}

/// Waits briefly until no caller waits for these processes. The capture reports those that are left.
pub(super) fn await_accepts(servers: &[Source]) {
    let all: BTreeMap<u64, (i32, i32)> = servers.iter().flat_map(listeners).collect();
    let is_called = |&(host, number): &(i32, i32)| {
        let copy = Table::of(host).and_then(|table| table.take(number));
        let ready = copy.and_then(|copy| readiness(copy.as_fd()));
        ready.is_ok_and(|ready| ready as u16 & PollFlags::IN.bits() != 0)
    };
    timers::wait_until(ACCEPT_WITHIN, LOOK_EVERY, || !all.values().any(is_called));
}
