//! Lets the processes of a tree empty the queues that cannot move, before they are stopped.
//!
//! A connection within the tree cannot move until it is accepted, nor an inotify(7) event until it is read. On a busy machine,
//! such a queue is seldom empty. It empties when the processes that fill it are stopped first.

use dunlin_checkpoint::capture::Source;
use dunlin_peers::timers;
use dunlin_process::descriptors::DescriptionKind;
use dunlin_process::descriptors::unix::UnixState;
use dunlin_process::halts::Queues;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long the readers may take, and how often to look.
const EMPTY_WITHIN: Duration = Duration::from_millis(100);
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// A kind of queue.
#[derive(Clone, Copy)]
pub(super) enum Queue {
    /// The callers of a unix listener.
    Callers,
    /// The events of an inotify instance that is made anew.
    Events,
}

impl Queue {
    /// The key of each such description of a process, with its PID on this machine and the descriptor's number.
    fn of(self, source: &Source) -> impl Iterator<Item = (u64, (i32, i32))> {
        let files = &source.plan.image.files;
        files.table.iter().filter_map(move |descriptor| {
            let description = &files.descriptions[descriptor.description as usize];
            let is_it = match (self, &description.kind) {
                (Queue::Callers, DescriptionKind::Unix(socket)) => matches!(socket.state, UnixState::Listening(_)),
                (Queue::Events, DescriptionKind::Inotify(instance)) => !instance.watches.is_empty(),
                _ => false,
            };
            is_it.then_some((description.key, (source.host, descriptor.number)))
        })
    }

    /// Divides processes, parents first, into the readers with their descendants, and the others. No child may be stopped
    /// before its parent, which may be waiting for it in vfork(2).
    pub(super) fn readers_and_others(self, all: Vec<Source>) -> (Vec<Source>, Vec<Source>) {
        let mut readers = BTreeSet::new();
        for source in &all {
            if readers.contains(&source.plan.image.lineage.ppid) || self.of(source).next().is_some() {
                readers.insert(source.pid);
            }
        }
        all.into_iter().partition(|source| readers.contains(&source.pid))
    }
}

/// Waits briefly until these processes have emptied their queues. The capture reports what is left.
pub(super) fn await_empty(readers: &[Source]) {
    let each = readers
        .iter()
        .flat_map(|it| Queue::Callers.of(it).chain(Queue::Events.of(it)));
    let all = Vec::from_iter(BTreeMap::from_iter(each).into_values());
    if let Ok(queues) = Queues::watch(&all) {
        timers::wait_until(EMPTY_WITHIN, LOOK_EVERY, || queues.filled().is_empty());
    }
}
