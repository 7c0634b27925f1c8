//! The periodic work of a view. Each node that the kernel remembers costs the server a descriptor, and keeps the blocks of
//! a deleted file. So a view caches for one *period* at a time, and then has the kernel drop what no process uses.

use super::View;
use super::holds::Holds;
use crate::reactor;
use dunlin_files::control::{FileSet, Wish};
use dunlin_files::wire::{FileAnswer, FileCall, NodeAttributes};
use dunlin_sys::mutex::lock_after;
use rustix::io::{Errno, Result};
use std::collections::HashSet;
use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_secs(30);
/// How long after the first lookup the names are dropped if no period ends.
const PRUNE_AFTER: Duration = Duration::from_secs(35);
/// How many nodes a view may hold before the server has told it.
const LEAST_ROOM: usize = 1000;
/// How long forgotten nodes are collected for one call.
const FORGET_AFTER: Duration = Duration::from_millis(100);
/// The least time between the beginnings of two periods.
const FOLLOW_EVERY: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Upkeep {
    /// The nodes that the kernel has got since the names were last dropped, and still has.
    held: HashSet<u64>,
    holds: Holds,
    room: usize,
    /// When the names are dropped next.
    prune_at: Option<Instant>,
    forgotten: Vec<(u64, u64)>,
    /// Whether a thread has a period, or is about to begin one.
    has_follower: bool,
    /// Whether a thread is in [`View::keep_up`], and whether a timer will start one.
    has_thread: bool,
    has_timer: bool,
    is_unmounted: bool,
}

impl Upkeep {
    fn is_due(&self) -> bool {
        self.prune_at.is_some_and(|at| at <= Instant::now())
    }
}

impl View {
    /// Notes that the kernel holds a node once more.
    pub(super) fn count_lookup(&self, found: &NodeAttributes) {
        self.prune_later();
        let mut ledger = self.caches.ledger();
        let upkeep = &mut self.state().upkeep;
        if upkeep.holds.add(found.node, found.generation) {
            upkeep.forgotten.clear();
            ledger.prefetches.end();
            ledger.prefetches.take_unused();
        }
        if upkeep.held.insert(found.node) && upkeep.held.len() > upkeep.room.max(LEAST_ROOM) {
            upkeep.prune_at = Some(Instant::now());
            self.wake_upkeep(upkeep);
        }
    }

    /// The kernel may have a node that no process uses.
    pub(super) fn prune_later(&self) {
        let upkeep = &mut self.state().upkeep;
        if upkeep.prune_at.is_none() {
            upkeep.prune_at = Some(Instant::now() + PRUNE_AFTER);
            self.wake_upkeep(upkeep);
        }
    }

    pub(super) fn forget(&self, node: u64, times: u64) {
        self.caches.ledger().forget(node);
        let mut state = self.state();

        let times = state.upkeep.holds.forget(node, times);
        if !state.upkeep.holds.has(node) {
            state.kept.forget(node);
            state.known.forget(node);
            if !state.pinned.contains_key(&node) {
                self.caches.devices().forget(node);
            }
        }
        if times > 0 && !state.pinned.contains_key(&node) {
            state.upkeep.held.remove(&node);
            state.upkeep.forgotten.push((node, times));
            if state.upkeep.forgotten.len() == 1 {
                self.wake_upkeep(&mut state.upkeep);
            }
        }
    }

    /// See [`Order::DeviceOf`](dunlin_files::control::Order::DeviceOf).
    pub fn device_of(&self, node: u64) -> Result<u64> {
        let state = self.state();
        let is_held = state.upkeep.holds.has_present(node) || state.pinned.contains_key(&node);
        let device = self.caches.devices().of(node).next().filter(|_| is_held);
        device.map(|it| it.number).ok_or(Errno::NOENT)
    }

    /// Begins a period, if there is none. A volume is never cached.
    pub(super) fn want_caches(&self) {
        if matches!(self.set, FileSet::Root(_))
            && !self.caches.ledger().follows()
            && !std::mem::replace(&mut self.state().upkeep.has_follower, true)
        {
            self.start_after(Duration::ZERO, "follower", View::have_period);
        }
    }

    pub(super) fn end_upkeep(&self) {
        self.state().upkeep.is_unmounted = true;
    }

    fn start_after(&self, pause: Duration, name: &'static str, work: fn(&View)) {
        let view = self.this.clone();
        reactor::after(pause, name, move || view.upgrade().iter().for_each(|view| work(view)));
    }

    fn wake_upkeep(&self, upkeep: &mut Upkeep) {
        match std::mem::replace(&mut upkeep.has_thread, true) {
            true => self.has_upkeep.notify_all(),
            false => self.start_after(Duration::ZERO, "upkeep", View::keep_up),
        }
    }

    /// Whether [`View::keep_up`] goes on. If not, it is started again in time.
    fn needs_upkeep(&self) -> bool {
        let upkeep = &mut self.state().upkeep;
        if upkeep.is_unmounted {
            return false;
        }
        let left = upkeep.prune_at.map(|at| at.saturating_duration_since(Instant::now()));
        // Nothing tells when a prefetched node or a spare becomes unused. A volume has neither.
        let polls = matches!(self.set, FileSet::Root(_));
        upkeep.has_thread = !upkeep.forgotten.is_empty() || left.is_some_and(|left| polls || left <= FORGET_AFTER);
        if let Some(left) = left.filter(|_| !upkeep.has_thread && !upkeep.has_timer) {
            upkeep.has_timer = true;
            self.start_after(left, "upkeep", |view| {
                let upkeep = &mut view.state().upkeep;
                upkeep.has_timer = false;
                view.wake_upkeep(upkeep);
            });
        }
        upkeep.has_thread
    }

    fn have_period(&self) {
        let began = Instant::now();
        if let Some((channel, greeted)) = self.lanes.connect_follower() {
            let has_room = |room| self.state().upkeep.room = room as usize;
            self.caches.follow(channel, greeted, greeted + PERIOD, has_room);
            self.prune_later();
            if greeted.elapsed() > PERIOD {
                let upkeep = &mut self.state().upkeep;
                upkeep.prune_at = Some(Instant::now());
                self.wake_upkeep(upkeep);
            }
        }
        std::thread::sleep(FOLLOW_EVERY.saturating_sub(began.elapsed()));
        self.state().upkeep.has_follower = false;
    }

    /// Has unused nodes closed at the server. The kernel would keep them until it is short of memory.
    fn keep_up(&self) {
        const AT_ONCE: usize = 16 << 10;
        while self.needs_upkeep() {
            let mut state = lock_after(&self.state, &self.has_upkeep, FORGET_AFTER, |it| !it.upkeep.is_due());
            let upkeep = &mut state.upkeep;
            if upkeep.is_due() {
                upkeep.held.clear();
                // Without a daemon, it is due again soon.
                upkeep.prune_at = (!self.daemon.wish(Wish::Prune(self.set))).then(|| Instant::now() + FORGET_AFTER);
            }
            let (generation, mut forgotten) = (upkeep.holds.generation(), std::mem::take(&mut upkeep.forgotten));
            drop(state);
            forgotten.extend(self.caches.ledger().prefetches.take_unused());
            let unused = self.caches.ledger().spares.take_unused();
            for opening in unused {
                self.undo(&FileAnswer::Opened(opening, None));
            }
            for some in forgotten.chunks(AT_ONCE) {
                // It fails only if the server has lost its nodes.
                let _ = self
                    .lanes
                    .ask(None, FileCall::Forget(generation, some.to_vec()), &mut || false);
            }
        }
    }
}
