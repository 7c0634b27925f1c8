//! Lets the processes of a tree read their inotify(7) events before they are stopped.
//!
//! An unread event cannot move. On a busy machine, such a queue is seldom empty. It empties when the processes that fill it are
//! stopped first.

use dunlin_checkpoint::capture::Source;
use dunlin_peers::timers;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::halts::Queues;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long the watchers may take, and how often to look.
const EMPTY_WITHIN: Duration = Duration::from_millis(100);
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// The key of each instance of a process that is made anew, with its PID on this machine and the descriptor's number.
fn instances(source: &Source) -> impl Iterator<Item = (u64, (i32, i32))> {
    let files = &source.plan.image.files;
    files.table.iter().filter_map(move |descriptor| {
        let description = &files.descriptions[descriptor.description as usize];
        let watches = matches!(&description.kind, DescriptionKind::Inotify(instance) if !instance.watches.is_empty());
        watches.then_some((description.key, (source.host, descriptor.number)))
    })
}

/// Divides processes, parents first, into the watchers with their descendants, and the others. No child may be stopped before
/// its parent, which may be waiting for it in vfork(2).
pub(super) fn watchers_and_others(all: Vec<Source>) -> (Vec<Source>, Vec<Source>) {
    let mut watchers = BTreeSet::new();
    for source in &all {
        if watchers.contains(&source.plan.image.lineage.ppid) || instances(source).next().is_some() {
            watchers.insert(source.pid);
        }
    }
    all.into_iter().partition(|source| watchers.contains(&source.pid))
}

/// Waits briefly until these processes have read their events. The capture reports what is left.
pub(super) fn await_empty(watchers: &[Source]) {
    let by_key = BTreeMap::from_iter(watchers.iter().flat_map(instances));
    if let Ok(queues) = Queues::watch(&Vec::from_iter(by_key.into_values())) {
        timers::wait_until(EMPTY_WITHIN, LOOK_EVERY, || queues.filled().is_empty());
    }
}
