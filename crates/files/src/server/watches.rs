//! Tells clients of changes to the nodes that they cache.
//!
//! A client that caches is a *follower*. Each of its nodes has an inotify(7) watch that ends with its first event. So a
//! program at home pays for one event, however often it writes.

use super::followers::Followers;
use crate::wire::{Changes, HEARTBEAT, MAX_FRAME, Stamp, TERM};
use dunlin_proto::frame;
use dunlin_sys::mutex::{IgnorePoison, lock, lock_after};
use dunlin_transport::Channel;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::{Result, ioctl_fionread};
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

/// A follower that has been silent for so long has dropped its caches.
const GIVE_UP_AFTER: Duration = TERM.saturating_add(Duration::from_secs(1));
/// The service takes one in so many of root's watches.
const SHARES: usize = 4;
const OF_ALL: WatchFlags = WatchFlags::ONESHOT
    .union(WatchFlags::ATTRIB)
    .union(WatchFlags::MOVE_SELF);
const OF_DIRECTORY: WatchFlags = WatchFlags::CREATE.union(WatchFlags::DELETE).union(WatchFlags::MOVE);
/// Writes through a mapping cause no event before the close.
const OF_FILE: WatchFlags = WatchFlags::MODIFY.union(WatchFlags::CLOSE_WRITE);

pub(crate) struct Watches {
    /// Readable while there are changes that no follower has been told of.
    pub inotify: OwnedFd,
    /// An eventfd that is readable while a follower has not confirmed a change. It is set before `inotify` is emptied.
    pub unconfirmed: OwnedFd,
    most: usize,
    state: Mutex<Followers>,
    changed: Condvar,
}

impl Watches {
    pub(super) fn new() -> io::Result<Watches> {
        let most = std::fs::read_to_string("/proc/sys/fs/inotify/max_user_watches")?;
        Ok(Watches {
            inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?,
            unconfirmed: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            most: most.trim().parse().unwrap_or(0) / SHARES,
            state: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    /// The present stamp of a holder, if it follows.
    pub(super) fn stamp(&self, holder: u64) -> Option<Stamp> {
        self.collected().stamp(holder)
    }

    /// See [`Followers::has_right_names`].
    pub(super) fn has_right_names(&self, holder: u64, known: Stamp) -> bool {
        self.collected().has_right_names(holder, known)
    }

    /// Returns whether the holder will be told of the next change of a node. `path` leads to its file.
    pub(super) fn add(&self, holder: u64, node: u64, path: &str, is_of_directory: bool) -> bool {
        let mut state = lock(&self.state);
        if state.count_watches() >= self.most || state.stamp(holder).is_none() {
            return false;
        }
        let events = OF_ALL | if is_of_directory { OF_DIRECTORY } else { OF_FILE };
        let watch = inotify::add_watch(&self.inotify, path, events);
        watch
            .map(|watch| state.add(holder, node, watch, is_of_directory))
            .is_ok()
    }

    /// Queues the kernel's events for their followers.
    pub(super) fn collect(&self) {
        drop(self.collected());
    }

    /// Tells all followers that these files are about to change.
    pub(super) fn announce(&self, nodes: &[u64]) {
        self.change(&mut lock(&self.state), |state| state.announce(nodes));
    }

    /// Tells all followers that any of their nodes may have changed.
    pub(super) fn announce_all(&self) {
        self.change(&mut lock(&self.state), |state| self.unwatch(state.fire_all()));
    }

    /// Waits until the followers have dropped all that has changed so far. It does not wait for the holder `except`.
    pub fn settle(&self, except: Option<u64>) {
        let state = self.collected();
        let mut due = state.stamps();
        due.retain(|(holder, _)| Some(*holder) != except);
        let is_early = |state: &mut Followers| due.iter().any(|(holder, stamp)| state.is_behind(*holder, *stamp));
        drop(self.changed.wait_while(state, is_early).ignore_poison());
    }

    /// Sends a holder its changes until it stops following. `room` tells how many nodes it may keep.
    pub(super) fn serve(&self, holder: u64, mut channel: Channel, room: impl Fn() -> u32) -> io::Result<()> {
        channel.set_write_timeout(Some(TERM))?;
        let (first, mut heard, mut pause) = (self.begin(holder), Instant::now(), Duration::ZERO);
        let result = loop {
            let is_early = |state: &Followers| state.is_idle(holder, first);
            let queued = lock_after(&self.state, &self.changed, pause, is_early).take_queued(holder, first);
            let Some((stamp, nodes)) = queued else { return Ok(()) };
            let room = room();
            match exchange(&mut channel, &Changes { stamp, nodes, room }, heard + GIVE_UP_AFTER) {
                Ok(true) => (heard, pause) = (Instant::now(), HEARTBEAT),
                Ok(false) => break Ok(()),
                Err(error) => {
                    // It may not have noticed, and then trusts its caches until its term ends.
                    drop(channel);
                    let left = GIVE_UP_AFTER.saturating_sub(heard.elapsed());
                    let is_there = |state: &Followers| state.follows(holder, first);
                    drop(lock_after(&self.state, &self.changed, left, is_there));
                    break Err(error);
                }
            }
            self.change(&mut lock(&self.state), |state| state.confirm(holder, stamp));
        };
        let mut state = lock(&self.state);
        if state.follows(holder, first) {
            self.change(&mut state, |state| self.unwatch(state.remove(holder)));
        }
        result
    }

    /// The holder has no caches any more.
    pub(super) fn forget(&self, holder: u64) {
        self.change(&mut lock(&self.state), |state| self.unwatch(state.remove(holder)));
    }

    fn begin(&self, holder: u64) -> Stamp {
        self.change(&mut lock(&self.state), |state| {
            // A client follows anew only after it has dropped its caches.
            self.unwatch(state.remove(holder));
            state.begin(holder, dunlin_sys::random())
        })
    }

    fn unwatch(&self, watches: Vec<i32>) {
        for watch in watches {
            let _ = inotify::remove_watch(&self.inotify, watch);
        }
    }

    fn collected(&self) -> std::sync::MutexGuard<'_, Followers> {
        let mut state = lock(&self.state);
        if ioctl_fionread(&self.inotify) != Ok(0) {
            self.change(&mut state, |state| _ = self.read_events(state));
        }
        state
    }

    /// Ends with EAGAIN.
    fn read_events(&self, state: &mut Followers) -> Result<()> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        loop {
            let event = events.next()?;
            match event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                // A removed watch has an event too, which could overflow the queue again.
                true => drop(state.fire_all()),
                false => state.fire(event.wd()),
            }
        }
    }

    fn change<T>(&self, state: &mut Followers, change: impl FnOnce(&mut Followers) -> T) -> T {
        let _ = rustix::io::write(&self.unconfirmed, &1u64.to_ne_bytes());
        let result = change(state);
        if state.are_settled() {
            let _ = rustix::io::read(&self.unconfirmed, &mut [0; 8]);
        }
        self.changed.notify_all();
        result
    }
}

/// Returns whether the follower goes on.
fn exchange(channel: &mut Channel, changes: &Changes, deadline: Instant) -> io::Result<bool> {
    channel.write_all(&frame::encode_within(changes, MAX_FRAME)?)?;
    channel.flush()?;
    crate::read_by(channel, deadline)
}
