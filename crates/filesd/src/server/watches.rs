//! Tells clients of changes to the nodes that they cache.
//!
//! A client that caches is a *follower*. Each of its nodes has an inotify(7) watch that ends with the first change by
//! somebody else. So a program at home pays only for its first changes, however often it writes.

use super::followers::{Followers, Interest};
use super::turns::ClientInode;
use dunlin_files::wire::{Changes, EntryName, HEARTBEAT, MAX_FRAME, Stamp, TERM};
use dunlin_proto::frame;
use dunlin_sys::mutex::{IgnorePoison, lock, lock_after};
use dunlin_transport::Channel;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::{Result, ioctl_fionread};
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A follower that has been silent for so long has dropped its caches.
const GIVE_UP_AFTER: Duration = TERM.saturating_add(Duration::from_secs(1));
/// The service takes one in so many of root's watches.
const SHARES: usize = 4;
/// A call ends within this time after its event.
const DECIDED_WITHIN: Duration = Duration::from_millis(20);
const OF_ALL: WatchFlags = WatchFlags::ATTRIB.union(WatchFlags::MOVE_SELF);
const OF_DIRECTORY: WatchFlags = WatchFlags::CREATE.union(WatchFlags::DELETE).union(WatchFlags::MOVE);
/// Writes through a mapping cause no event before the close.
const OF_FILE: WatchFlags = WatchFlags::ONESHOT
    .union(WatchFlags::MODIFY)
    .union(WatchFlags::CLOSE_WRITE);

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
        self.decided().has_right_names(holder, known)
    }

    /// Returns the watch by which a party will be told of the next change of its node. `path` leads to its file.
    pub(super) fn add(&self, party: ClientInode, path: &str, interest: Interest) -> Option<i32> {
        let mut state = lock(&self.state);
        state.stamp(party.0).filter(|_| state.count_watches() < self.most)?;
        let events = OF_ALL
            | if interest == Interest::File {
                OF_FILE
            } else {
                OF_DIRECTORY
            };
        let watch = inotify::add_watch(&self.inotify, path, events | WatchFlags::MASK_ADD).ok()?;
        state.add(party, watch, interest);
        Some(watch)
    }

    /// See [`Followers::expect`].
    pub(super) fn expect(&self, holder: u64, at: &EntryName) {
        self.collected().expect(holder, at.clone());
    }

    /// Ends that. `ctimes` are those of the directory before and after the call, if that has changed just this name.
    pub(super) fn decide(&self, holder: u64, at: &EntryName, ctimes: Option<(Duration, Duration)>) {
        self.change(&mut self.collected(), |state| {
            match (state.decide(holder, at), ctimes) {
                (_, Some((before, after))) => state.note_author((holder, at.parent), before, after),
                (seen_by, None) => self.fire(state, seen_by),
            }
        });
    }

    /// See [`Followers::changed_by_others`].
    pub(super) fn changed_by_others(&self, party: ClientInode, changed: Duration) -> Duration {
        lock(&self.state).changed_by_others(party, changed)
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
        let state = self.decided();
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
            let room = room();
            let queued = lock_after(&self.state, &self.changed, pause, is_early).take_queued(holder, first, room);
            let Some(changes) = queued else { return Ok(()) };
            match exchange(&mut channel, &changes, heard + GIVE_UP_AFTER) {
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
            self.change(&mut lock(&self.state), |state| state.confirm(holder, changes.stamp));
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

    fn fire(&self, state: &mut Followers, watches: impl IntoIterator<Item = i32>) {
        for watch in watches {
            state.fire(watch);
            let _ = inotify::remove_watch(&self.inotify, watch);
        }
    }

    /// The state in which each event so far is queued, or known to be a follower's own.
    fn decided(&self) -> MutexGuard<'_, Followers> {
        let is_early = |state: &mut Followers| !state.undecided().is_empty();
        let (mut state, _) = self
            .changed
            .wait_timeout_while(self.collected(), DECIDED_WITHIN, is_early)
            .ignore_poison();
        let late = state.undecided();
        if !late.is_empty() {
            self.change(&mut state, |state| self.fire(state, late));
        }
        state
    }

    fn collected(&self) -> MutexGuard<'_, Followers> {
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
            let (watch, is) = (event.wd(), |kind| event.events().contains(kind));
            if is(ReadFlags::QUEUE_OVERFLOW) {
                // A removed watch has an event too, which could overflow the queue again.
                drop(state.fire_all());
                continue;
            }
            let goes_on = event.file_name().is_some_and(|name| match is(ReadFlags::ATTRIB) {
                true => state.overlooks(watch),
                false => state.takes_for_own(watch, name.to_bytes()),
            });
            self.fire(state, (!goes_on).then_some(watch));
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
