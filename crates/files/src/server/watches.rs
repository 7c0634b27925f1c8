//! Tells clients of changes to the nodes that they cache.
//!
//! A client that caches is a *follower*. Each of its nodes has an inotify(7) watch that ends with its first event. So a
//! program at home pays for one event, however often it writes.

use crate::wire::{Changes, HEARTBEAT, MAX_FRAME, Stamp, TERM};
use dunlin_proto::frame;
use dunlin_sys::mutex::{IgnorePoison, lock, lock_after};
use dunlin_transport::Channel;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::{Result, ioctl_fionread};
use std::collections::{HashMap, HashSet};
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
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// By holder.
    followers: HashMap<u64, Follower>,
    /// By watch descriptor.
    watches: HashMap<i32, Watch>,
}

struct Watch {
    is_of_directory: bool,
    /// Holders, each with its node. A file has a node for each of its mounts.
    nodes: HashSet<(u64, u64)>,
}

struct Follower {
    /// It counts the queued changes too.
    stamp: Stamp,
    queued: HashSet<u64>,
    confirmed: u64,
    /// The count at the last change of a directory.
    last_of_directory: u64,
}

impl Follower {
    fn queue(&mut self, node: u64, is_directory: bool) {
        self.queued.insert(node);
        self.stamp.changes += 1;
        if is_directory {
            self.last_of_directory = self.stamp.changes;
        }
    }
}

impl State {
    fn follower(&self, holder: u64, stamp: Stamp) -> Option<&Follower> {
        let found = self.followers.get(&holder);
        found.filter(|it| it.stamp.follower == stamp.follower)
    }

    fn fire(&mut self, watch: i32) {
        let Some(watch) = self.watches.remove(&watch) else {
            return;
        };
        for (holder, node) in watch.nodes {
            let follower = self.followers.entry(holder);
            follower.and_modify(|it| it.queue(node, watch.is_of_directory));
        }
    }

    fn fire_all(&mut self) {
        for watch in Vec::from_iter(self.watches.keys().copied()) {
            self.fire(watch);
        }
    }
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
        self.collected().followers.get(&holder).map(|it| it.stamp)
    }

    /// Whether the names that a holder has cached were right, given that it has dropped what `known` counts.
    pub(super) fn has_right_names(&self, holder: u64, known: Stamp) -> bool {
        let state = self.collected();
        let follower = state.follower(holder, known);
        follower.is_some_and(|it| it.last_of_directory <= known.changes)
    }

    /// Returns whether the holder will be told of the next change of a node. `path` leads to its file.
    pub(super) fn add(&self, holder: u64, node: u64, path: &str, is_of_directory: bool) -> bool {
        let mut state = lock(&self.state);
        if state.watches.len() >= self.most || !state.followers.contains_key(&holder) {
            return false;
        }
        let events = OF_ALL | if is_of_directory { OF_DIRECTORY } else { OF_FILE };
        let Ok(watch) = inotify::add_watch(&self.inotify, path, events) else {
            return false;
        };
        let nodes = HashSet::new();
        let watch = state.watches.entry(watch).or_insert(Watch { is_of_directory, nodes });
        watch.nodes.insert((holder, node));
        true
    }

    /// Queues the kernel's events for their followers.
    pub(super) fn collect(&self) {
        drop(self.collected());
    }

    /// Tells all followers that these files are about to change.
    pub(super) fn announce(&self, nodes: &[u64]) {
        self.change(&mut lock(&self.state), |state| {
            for follower in state.followers.values_mut() {
                nodes.iter().for_each(|node| follower.queue(*node, false));
            }
        });
    }

    /// Tells all followers that any of their nodes may have changed.
    pub(super) fn announce_all(&self) {
        self.change(&mut lock(&self.state), |state| {
            for watch in state.watches.keys() {
                let _ = inotify::remove_watch(&self.inotify, *watch);
            }
            state.fire_all();
        });
    }

    /// Waits until the followers have dropped all that has changed so far. It does not wait for the holder `except`.
    pub fn settle(&self, except: Option<u64>) {
        let state = self.collected();
        let others = state.followers.iter().filter(|(holder, _)| Some(**holder) != except);
        let due = Vec::from_iter(others.map(|(holder, follower)| (*holder, follower.stamp)));
        let is_early = |state: &mut State| {
            let is_behind = |(holder, stamp): &(u64, Stamp)| {
                let follower = state.follower(*holder, *stamp);
                follower.is_some_and(|it| it.confirmed < stamp.changes)
            };
            due.iter().any(is_behind)
        };
        drop(self.changed.wait_while(state, is_early).ignore_poison());
    }

    /// Sends a holder its changes until it stops following. `room` tells how many nodes it may keep.
    pub(super) fn serve(&self, holder: u64, mut channel: Channel, room: impl Fn() -> u32) -> io::Result<()> {
        channel.set_write_timeout(Some(TERM))?;
        let (first, mut heard, mut pause) = (self.begin(holder), Instant::now(), Duration::ZERO);
        let result = loop {
            let is_early = |state: &State| state.follower(holder, first).is_some_and(|it| it.queued.is_empty());
            let mut state = lock_after(&self.state, &self.changed, pause, is_early);
            let follower = state.followers.get_mut(&holder);
            let Some(follower) = follower.filter(|it| it.stamp.follower == first.follower) else {
                return Ok(());
            };
            let (stamp, nodes) = (follower.stamp, Vec::from_iter(follower.queued.drain()));
            drop(state);
            let room = room();
            match exchange(&mut channel, &Changes { stamp, nodes, room }, heard + GIVE_UP_AFTER) {
                Ok(true) => (heard, pause) = (Instant::now(), HEARTBEAT),
                Ok(false) => break Ok(()),
                Err(error) => {
                    // It may not have noticed, and then trusts its caches until its term ends.
                    drop(channel);
                    let left = GIVE_UP_AFTER.saturating_sub(heard.elapsed());
                    let is_there = |state: &State| state.follower(holder, first).is_some();
                    drop(lock_after(&self.state, &self.changed, left, is_there));
                    break Err(error);
                }
            }
            self.change(&mut lock(&self.state), |state| {
                let follower = state.followers.get_mut(&holder);
                if let Some(follower) = follower.filter(|it| it.stamp.follower == first.follower) {
                    follower.confirmed = stamp.changes;
                }
            });
        };
        let mut state = lock(&self.state);
        if state.follower(holder, first).is_some() {
            self.change(&mut state, |state| self.remove(state, holder));
        }
        result
    }

    /// The holder has no caches any more.
    pub(super) fn forget(&self, holder: u64) {
        self.change(&mut lock(&self.state), |state| self.remove(state, holder));
    }

    fn begin(&self, holder: u64) -> Stamp {
        let stamp = Stamp {
            follower: dunlin_sys::random(),
            changes: 0,
        };
        let follower = Follower {
            stamp,
            queued: HashSet::new(),
            confirmed: 0,
            last_of_directory: 0,
        };
        self.change(&mut lock(&self.state), |state| {
            // A client follows anew only after it has dropped its caches.
            self.remove(state, holder);
            state.followers.insert(holder, follower);
        });
        stamp
    }

    fn remove(&self, state: &mut State, holder: u64) {
        state.followers.remove(&holder);
        state.watches.retain(|number, watch| {
            watch.nodes.retain(|(other, _)| *other != holder);
            if watch.nodes.is_empty() {
                let _ = inotify::remove_watch(&self.inotify, *number);
            }
            !watch.nodes.is_empty()
        });
    }

    fn collected(&self) -> std::sync::MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        if ioctl_fionread(&self.inotify) != Ok(0) {
            self.change(&mut state, |state| _ = self.read_events(state));
        }
        state
    }

    /// Ends with EAGAIN.
    fn read_events(&self, state: &mut State) -> Result<()> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        loop {
            let event = events.next()?;
            match event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                true => state.fire_all(),
                false => state.fire(event.wd()),
            }
        }
    }

    fn change(&self, state: &mut State, change: impl FnOnce(&mut State)) {
        let _ = rustix::io::write(&self.unconfirmed, &1u64.to_ne_bytes());
        change(state);
        if state.followers.values().all(|it| it.confirmed == it.stamp.changes) {
            let _ = rustix::io::read(&self.unconfirmed, &mut [0; 8]);
        }
        self.changed.notify_all();
    }
}

/// Returns whether the follower goes on.
fn exchange(channel: &mut Channel, changes: &Changes, deadline: Instant) -> io::Result<bool> {
    channel.write_all(&frame::encode_within(changes, MAX_FRAME)?)?;
    channel.flush()?;
    crate::read_by(channel, deadline)
}
