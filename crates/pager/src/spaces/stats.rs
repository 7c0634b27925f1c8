//! The figures of one address space, which any thread may read while the pager works.

use super::stalls::Stalls;
use super::{Finish, Progress, SpaceId};
use crate::latency::Histogram;
use dunlin_proto::ids::ImageId;
use dunlin_sys::mutex::{IgnorePoison, lock};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The figures of one address space, shared between the pager's thread and the handles.
pub(super) struct Shared {
    pub(super) id: SpaceId,
    started: Instant,
    total: u64,
    pub(super) faulted: AtomicU64,
    pub(super) pushed: AtomicU64,
    pub(super) zeroed: AtomicU64,
    waits: Histogram,
    stalls: Mutex<Stalls>,
    status: Mutex<Status>,
    changed: Condvar,
}

/// The figures that change together.
#[derive(Clone, Default)]
pub(super) struct Status {
    pub(super) pid: Option<i32>,
    pub(super) away: BTreeMap<ImageId, u64>,
    pub(super) attached: bool,
    pub(super) trouble: Option<String>,
    pub(super) finished: Option<(Finish, Duration)>,
}

impl Shared {
    pub(super) fn new(id: SpaceId, pid: Option<i32>, away: &BTreeMap<ImageId, u64>) -> Shared {
        Shared {
            id,
            started: Instant::now(),
            total: to_come(away),
            faulted: AtomicU64::new(0),
            pushed: AtomicU64::new(0),
            zeroed: AtomicU64::new(0),
            waits: Histogram::default(),
            stalls: Mutex::default(),
            status: Mutex::new(Status {
                pid,
                away: away.clone(),
                ..Status::default()
            }),
            changed: Condvar::new(),
        }
    }

    /// A thread has got the page for which it has waited since then.
    pub(super) fn end_wait(&self, since: Instant) {
        let now = Instant::now();
        self.waits.record(now - since);
        lock(&self.stalls).add(since..now);
    }

    pub(super) fn status(&self) -> MutexGuard<'_, Status> {
        // Each field is replaced as a whole, so the status is intact even if a thread panicked.
        lock(&self.status)
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.status());
        self.changed.notify_all();
    }

    /// Waiters are told only if an image has come or gone.
    pub(super) fn publish(&self, away: &BTreeMap<ImageId, u64>) {
        let mut status = self.status();
        if status.away.keys().eq(away.keys()) {
            status
                .away
                .values_mut()
                .zip(away.values())
                .for_each(|(old, new)| *old = *new);
        } else {
            status.away = away.clone();
            self.changed.notify_all();
        }
    }

    pub(super) fn finish(&self, how: Finish) {
        let took = self.started.elapsed();
        self.update(|s| {
            if how != Finish::Withdrawn {
                s.away.clear();
            }
            s.finished.get_or_insert((how, took));
        });
    }

    /// Waits until `done` returns a value, for at most `timeout`.
    pub(super) fn wait<T>(&self, timeout: Duration, done: impl Fn(&Status) -> Option<T>) -> Option<T> {
        let until = Instant::now().checked_add(timeout);
        let mut status = self.status();
        loop {
            if let Some(answer) = done(&status) {
                return Some(answer);
            }
            let left = until.map_or(Duration::MAX, |u| u.saturating_duration_since(Instant::now()));
            if left.is_zero() {
                return None;
            }
            let step = left.min(Duration::from_secs(3600));
            status = self.changed.wait_timeout(status, step).ignore_poison().0;
        }
    }

    pub(super) fn progress(&self) -> Progress {
        let status = self.status().clone();
        let (faulted, pushed) = (
            self.faulted.load(Ordering::Relaxed),
            self.pushed.load(Ordering::Relaxed),
        );
        let took = status
            .finished
            .as_ref()
            .map_or_else(|| self.started.elapsed(), |(_, took)| *took);
        Progress {
            pages_total: self.total,
            pages_left: to_come(&status.away),
            pages_faulted: faulted,
            pages_pushed: pushed,
            pages_zeroed: self.zeroed.load(Ordering::Relaxed),
            bytes_per_second: ((faulted + pushed) * 4096) as f64 / took.as_secs_f64().max(1e-6),
            fault_us: self.waits.quantiles_us(),
            waited: self.waits.sum(),
            longest_stall: lock(&self.stalls).longest(),
            elapsed: took,
            attached: status.attached,
            finished: status.finished.map(|(how, _)| how),
            trouble: status.trouble,
        }
    }
}

fn to_come(away: &BTreeMap<ImageId, u64>) -> u64 {
    away.iter().filter(|it| !it.0.is_loan()).map(|it| it.1).sum()
}
