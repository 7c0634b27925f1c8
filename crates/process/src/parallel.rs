//! Spreads work on many processes or threads over the CPUs. ptrace(2) binds a tracee to one thread, so the work must not trace.

use dunlin_sys::mutex::lock;
use std::sync::{Mutex, mpsc};
use std::thread::Builder;

/// More threads contend for the locks of /proc.
const MAX_THREADS: usize = 8;
/// The start of a thread costs about as much as the work on one process, or on this many small files of /proc.
const SMALL_PER_THREAD: usize = 16;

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
    let threads = match most {
        0 | 1 => 1,
        count => rustix::thread::sched_getaffinity(None).map_or(1, |cpus| count.min(cpus.count() as usize)),
    };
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
        for _ in 1..threads.min(MAX_THREADS) {
            // Without this thread, the others take its share.
            let _ = Builder::new().spawn_scoped(scope, drain);
        }
        let own = feed(&mut |item| drop(sender.send(item)));
        drop(sender);
        drain();
        own
    });
    let results = lock(&done).drain(..).flatten().collect();
    (results, own)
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
