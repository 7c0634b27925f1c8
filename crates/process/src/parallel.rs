//! Spreads work on many processes or threads over the CPUs. ptrace(2) binds a tracee to one thread, so the work must not trace.
//! It must not start lasting threads either, because they would be bound to some of the CPUs.

use dunlin_sys::mutex::lock;
use rustix::thread::{CpuSet, Pid, gettid, sched_getaffinity, sched_getcpu, sched_setaffinity};
use std::sync::{Mutex, mpsc};
use std::thread::Builder;

/// More threads contend for the locks of /proc.
const MAX_THREADS: usize = 8;
/// The start of a thread costs about as much as the work on one process, or on this many small files of /proc.
const SMALL_PER_THREAD: usize = 16;
/// The same for descriptors.
const LEAST_PER_PART: usize = 64;

/// Calls `work` for each item, and returns the results in their order. A single item starts no thread.
pub fn map<T: Send, R: Send>(items: impl IntoIterator<Item = T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    map_beside(items, work, || ()).0
}

/// Like [`map`], for items that take microseconds.
pub fn map_small<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let parts = map(items.chunks(SMALL_PER_THREAD), |part| {
        Vec::from_iter(part.iter().map(&work))
    });
    parts.into_iter().flatten().collect()
}

/// Calls `work` for consecutive parts of a long list of descriptors, or for a short list as a whole.
pub fn map_parts<T: Send, R: Send, E: Send>(
    all: &mut [T],
    work: impl Fn(&mut [T]) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    let parts = (all.len() / LEAST_PER_PART).clamp(1, MAX_THREADS);
    if parts == 1 {
        return Ok(vec![work(all)?]);
    }
    let length = all.len().div_ceil(parts);
    map(all.chunks_mut(length), work).into_iter().collect()
}

/// Like [`map`], but the calling thread runs `own` before it takes items. That may trace.
pub fn map_beside<T: Send, R: Send, O>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> R + Sync,
    own: impl FnOnce() -> O,
) -> (Vec<R>, O) {
    let items = Vec::from_iter(items);
    map_fed(items.len(), work, |add| {
        items.into_iter().for_each(add);
        own()
    })
}

/// Like [`map_beside`], for items that `feed` adds one by one. It adds `most` at most.
pub fn map_fed<T: Send, R: Send, O>(
    most: usize,
    work: impl Fn(T) -> R + Sync,
    feed: impl FnOnce(&mut dyn FnMut(T)) -> O,
) -> (Vec<R>, O) {
    let cpus = (most > 1)
        .then(|| sched_getaffinity(None).ok())
        .flatten()
        .unwrap_or_default();
    let threads = most.min(cpus.count() as usize).min(MAX_THREADS);
    let done = Mutex::new(Vec::from_iter((0..most).map(|_| None)));
    let (sender, items) = mpsc::channel::<T>();
    let queue = Mutex::new(items.into_iter().enumerate());
    let next = || lock(&queue).next();
    let drain = || {
        while let Some((at, item)) = next() {
            let result = work(item);
            lock(&done)[at] = Some(result);
        }
    };
    let drain: &(dyn Fn() + Sync) = &drain;
    let own = std::thread::scope(|scope| {
        let (started, tids) = mpsc::channel();
        let spawn = |_: &usize| {
            let started = started.clone();
            let help = move || {
                let _ = started.send(gettid());
                drain();
            };
            // Without this thread, the others take its share.
            Builder::new().spawn_scoped(scope, help).is_ok()
        };
        let count = (1..threads).filter(spawn).count();
        let mut helpers = Helpers {
            tids: tids.iter().take(count).collect(),
            cpus,
            avoided: None,
        };
        let own = feed(&mut |item| {
            helpers.keep_apart();
            let _ = sender.send(item);
        });
        drop(sender);
        drain();
        own
    });
    let results = lock(&done).drain(..).flatten().collect();
    (results, own)
}

/// The threads that work beside the calling one. They live until the last item has been added.
struct Helpers {
    tids: Vec<Pid>,
    cpus: CpuSet,
    avoided: Option<usize>,
}

impl Helpers {
    /// The scheduler can leave a new thread on its maker's CPU for a whole freeze, while another CPU is idle. The caller
    /// itself is not bound, because the tasks that it makes would inherit that.
    fn keep_apart(&mut self) {
        let own = sched_getcpu();
        if !self.tids.is_empty() && self.avoided.replace(own) != Some(own) {
            let mut others = self.cpus;
            others.unset(own);
            for tid in &self.tids {
                // After a failure, the work only takes longer.
                let _ = sched_setaffinity(Some(*tid), &others);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feed_may_end_early() {
        let (found, ()) = map_fed(100, |it: u32| it * 2, |add| (0..3).for_each(add));
        assert_eq!(found, [0, 2, 4]);
    }

    #[test]
    fn results_keep_their_order_and_one_item_needs_no_thread() {
        let all = Vec::from_iter(0..1000);
        assert_eq!(map_small(&all, |it| it + 1), Vec::from_iter(1..1001));
        let thread = || std::thread::current().id();
        assert_eq!(map_beside([()], |()| thread(), thread), (vec![thread()], thread()));
    }
}
