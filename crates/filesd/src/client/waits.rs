//! Remembers how long threads have waited for the files of other nodes, for the report of a move.

use dunlin_files::errno;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use rustix::io::{Errno, Result};
use std::collections::{HashSet, VecDeque};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How many calls are remembered.
const MAX_CALLS: usize = 1 << 16;

struct Wait {
    thread: u32,
    took_us: u32,
    ended: Instant,
}

/// The latest calls, in the order of their ends.
static LATEST: Mutex<VecDeque<Wait>> = Mutex::new(VecDeque::new());

/// Notes a call that ends now.
pub(super) fn note(thread: u32, began: Instant) {
    let (mut latest, ended) = (lock(&LATEST), Instant::now());
    if latest.len() == MAX_CALLS {
        latest.pop_front();
    }
    let took_us = u32::try_from((ended - began).as_micros()).unwrap_or(u32::MAX);
    latest.push_back(Wait { thread, took_us, ended });
}

/// See [`Order::Waits`](dunlin_files::control::Order::Waits). Threads that have ended do not count.
pub(crate) fn of(process: i32, within_us: u64) -> Result<u64> {
    let threads: HashSet<i32> = ProcDir::process(process)
        .threads()
        .map_err(errno)?
        .into_iter()
        .collect();
    let since = Instant::now()
        .checked_sub(Duration::from_micros(within_us))
        .ok_or(Errno::RANGE)?;
    let latest = lock(&LATEST);
    let first = latest.partition_point(|it| it.ended < since);
    if first == 0 && latest.len() == MAX_CALLS {
        return Err(Errno::RANGE);
    }
    let own = latest.range(first..).filter(|it| threads.contains(&(it.thread as i32)));
    Ok(own.map(|it| u64::from(it.took_us)).sum())
}
