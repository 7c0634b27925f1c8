//! Passes mapped files from client to client. Each node has its own copy of a mapped page.
//!
//! [`turns`](super::turns) has the rules. No call waits here for long, because it holds a lane, and keeps a volume from
//! changing its owner. Its client asks again.

use super::lockouts::Lockouts;
use super::natives::NativeCalls;
use super::sizes::Sizes;
use super::table::{Table, stat_of};
use super::turns::{ClientInode, Turn, Turns};
use crate::daemon::Daemon;
use dunlin_files::local::Inode;
use dunlin_files::wire::{FileAnswer, FileCall, TERM};
use dunlin_sys::mutex::{IgnorePoison, lock, lock_after};

use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::{Duration, Instant};

/// How long one call waits for its turn.
const PATIENCE: Duration = Duration::from_millis(20);
/// How long one call waits for a recall.
const LISTENS_FOR: Duration = Duration::from_secs(2);
/// How long a process of this node waits for its pages to come home.
const HOME_WITHIN: Duration = Duration::from_secs(3);
/// The party that stands for the processes of this node. No client has the node 0.
const NATIVE: ClientInode = (0, 0);

/// The oplocks of a node's file root and of its volumes.
pub(super) struct Oplocks {
    pub lockouts: Arc<Lockouts>,
    natives: Arc<NativeCalls>,
    files: Mutex<HashMap<Inode, Turns>>,
    /// It may be locked after `files`.
    sizes: Mutex<Sizes>,
    has_sizes: Condvar,
    has_ended: Condvar,
    has_recalls: Condvar,
}

/// The turn of a call that is being carried out.
pub(super) struct CallTurn<'a>(&'a Oplocks, Inode, Turn);

impl Oplocks {
    pub fn new(daemon: Arc<Daemon>) -> Arc<Oplocks> {
        let on_open = |this: Weak<Oplocks>| move |file| this.upgrade().iter().for_each(|it| _ = it.recall(file, false));
        let on_call =
            |this: Weak<Oplocks>| move |file, size| this.upgrade().iter().for_each(|it| it.follow(file, size));
        Arc::new_cyclic(|this| Oplocks {
            lockouts: Lockouts::new(daemon, on_open(this.clone())),
            natives: NativeCalls::new(on_call(this.clone())),
            files: Mutex::default(),
            sizes: Mutex::default(),
            has_sizes: Condvar::new(),
            has_ended: Condvar::new(),
            has_recalls: Condvar::new(),
        })
    }

    /// Fails with EBUSY while a process here can map the file, and with EAGAIN while other clients have their turns.
    pub fn take(&self, table: &Table, party: ClientInode, opened: &OwnedFd, writes: bool) -> Result<()> {
        let (file, is_oplock) = (table.any_node(party.1)?.key.inode(), true);
        if writes {
            self.lockouts.join(table, party, opened)?;
        }
        let taken = self.await_turn(
            file,
            Turn {
                party,
                writes,
                is_oplock,
            },
        );
        if !table.has_holder(party.0) {
            self.give_back(|it| it == party, true);
        }
        taken
    }

    /// A party is about to map a file. From now on, it hears of what the processes of this node write to that.
    pub fn watch(&self, table: &Table, party: ClientInode, opened: &OwnedFd) -> Result<()> {
        if let Err(error) = self.natives.watch(table.any_node(party.1)?.key.inode(), party, opened) {
            tracing::warn!(%error, "without an inotify watch, another node's mapping misses the writes of this node");
        }
        Ok(())
    }

    /// Waits until no other client has pages that a call would miss or outdate. `None` if it uses no content.
    pub fn admit(&self, table: &Table, holder: u64, call: &FileCall) -> Result<Option<CallTurn<'_>>> {
        use FileCall::{Allocate, Change, Patch, Read, Seek, Sync, Write};
        let node_of = |opening| table.opening(opening).map(|it| it.node);
        let (node, writes) = match *call {
            Read { opening, .. } | Seek { opening, .. } | Sync { opening, .. } => (node_of(opening), false),
            Write { opening, .. } | Patch { opening, .. } | Allocate { opening, .. } => (node_of(opening), true),
            Change { node, change, .. } if change.size.is_some() => (Ok(node), true),

            _ => return Ok(None),
        };
        match node.and_then(|node| Ok((node, table.any_node(node)?.key.inode()))) {
            Ok((node, file)) => self.call_turn(file, (holder, node), writes).map(Some),
            // The call has its own error.
            Err(_) => Ok(None),
        }
    }

    fn call_turn(&self, file: Inode, party: ClientInode, writes: bool) -> Result<CallTurn<'_>> {
        let turn = Turn {
            party,
            writes,
            is_oplock: false,
        };
        self.await_turn(file, turn).map(|()| CallTurn(self, file, turn))
    }

    fn await_turn(&self, file: Inode, turn: Turn) -> Result<()> {
        let must_wait = |files: &mut HashMap<Inode, Turns>| {
            let turns = files.entry(file).or_default();
            let is_given = turns.ask(turn, Instant::now());
            if turns.untold().next().is_some() {
                self.has_recalls.notify_all();
            }
            !is_given
        };
        let waited = self
            .has_ended
            .wait_timeout_while(lock(&self.files), PATIENCE, must_wait);
        (!waited.ignore_poison().1.timed_out())
            .then_some(())
            .ok_or(Errno::AGAIN)
    }

    /// Ends the oplocks of these parties. With `leaves`, also their lockouts.
    pub fn give_back(&self, is_one: impl Fn(ClientInode) -> bool, leaves: bool) {
        lock(&self.files).retain(|_, turns| {
            turns.give_back(&is_one, leaves);
            !turns.is_unused()
        });
        self.has_ended.notify_all();
        if leaves {
            self.lockouts.leave(is_one);
            self.has_recalls.notify_all();
        }
    }

    /// A party hears of the growth of its file from now on.
    pub fn send_sizes(&self, file: Inode, party: ClientInode) {
        lock(&self.sizes).add(file, party);
    }

    /// Ends that, and the [watch](Oplocks::watch).
    pub fn end_sizes(&self, is_one: impl Fn(ClientInode) -> bool) {
        self.natives.leave(&is_one);
        lock(&self.sizes).remove(is_one);
        self.has_sizes.notify_all();
    }

    /// The holders that hear of the growth of a node.
    pub fn mappers(&self, file: Inode, node: u64) -> Vec<u64> {
        lock(&self.sizes).holders(file, node)
    }

    /// Waits a moment for a recall or a new size, unless the holder is gone. Returns whether there is a new size.
    pub fn await_recall(&self, table: &Table, holder: u64) -> bool {
        lock(&self.sizes).confirm(holder);
        self.has_sizes.notify_all();
        let has_grown = || lock(&self.sizes).has_news(holder);
        drop(lock_after(&self.files, &self.has_recalls, LISTENS_FOR, |files| {
            table.has_holder(holder)
                && !has_grown()
                && files.values().flat_map(Turns::untold).all(|party| party.0 != holder)
        }));
        has_grown()
    }

    /// The answer to [`FileCall::AwaitRecalls`].
    pub fn tell(&self, holder: u64) -> FileAnswer {
        let grown = lock(&self.sizes).tell(holder);
        match grown.is_empty() {
            true => FileAnswer::Recalled(lock(&self.files).values_mut().flat_map(|it| it.tell(holder)).collect()),
            false => FileAnswer::Grown(grown),
        }
    }

    /// The nodes for which a holder has an oplock, and whether that is for writing.
    pub fn nodes_of(&self, holder: u64) -> Vec<(u64, bool)> {
        let files = lock(&self.files);
        let own = files
            .values()
            .flat_map(Turns::oplocks)
            .filter(|it| it.party.0 == holder);
        own.map(|it| (it.party.1, it.writes)).collect()
    }

    /// See [`Order::TakeHome`](dunlin_files::control::Order::TakeHome). `from` is the holder of the node that the process leaves.
    pub fn take_home(&self, table: &Table, node: u64, from: Option<u64>) -> Result<()> {
        let node = table.any_node(node)?;
        match self.lockouts.doubt(&node.file, from)? {
            true => self.recall(node.key.inode(), true),
            false => Ok(()),
        }
    }

    /// A process of this node has read a file, or has written it and left it with this size.
    fn follow(&self, file: Inode, size: Option<u64>) {
        let Some(size) = size else {
            let _ = self.recall(file, false);
            return;
        };
        lock(&self.sizes).change(file, NATIVE, 0, size);
        // A listener looks at the sizes under this lock.
        drop(lock(&self.files));
        self.has_recalls.notify_all();
        let _ = self.recall(file, true);
    }

    /// Ends the oplocks that are in the way of a reader or a writer of this node.
    fn recall(&self, file: Inode, writes: bool) -> Result<()> {
        let deadline = Instant::now() + HOME_WITHIN;
        while self.call_turn(file, NATIVE, writes).is_err() {
            if Instant::now() > deadline {
                return Err(Errno::TIMEDOUT);
            }
        }
        Ok(())
    }
}

impl CallTurn<'_> {
    /// Carries out the call. If that adds pages, this returns when the clients that have mapped the file know of them.
    pub fn take<T>(self, table: &Table, call: impl FnOnce() -> T) -> T {
        let (oplocks, file, own) = (self.0, self.1, self.2.party);
        let call = || oplocks.natives.overlook(file, self.2.writes, call);
        if !self.2.writes || !lock(&oplocks.sizes).has_others(file, own) {
            return call();
        }
        let size = || Some(stat_of(&table.any_node(own.1).ok()?.file).ok()?.stx_size);
        let (before, result, after) = (size(), call(), size());
        let Some((before, after)) = before.zip(after).filter(|it| it.0 != it.1) else {
            return result;
        };
        lock(&oplocks.sizes).change(file, own, before, after);
        drop(self);
        oplocks.has_recalls.notify_all();
        let waited = oplocks
            .has_sizes
            .wait_timeout_while(lock(&oplocks.sizes), TERM, |it| it.is_awaited(file, own));
        waited.ignore_poison().0.end_wait(file, own);
        result
    }
}

impl Drop for CallTurn<'_> {
    fn drop(&mut self) {
        let CallTurn(oplocks, file, turn) = *self;
        let mut files = lock(&oplocks.files);
        let turns = files.entry(file).or_default();
        turns.end_call(turn);
        if turns.is_awaited() {
            oplocks.has_ended.notify_all();
        } else if turns.is_unused() {
            files.remove(&file);
        }
    }
}
