//! Lets the only node that writes a file cache what it reads of it. Its writes still come here at once.
//!
//! A *delegation* begins when a search has found no other writer. An open(2) for writing then waits until it is recalled.
//! The file's watch reports the changes that need no open(2), and is muted for the delegate's own writes.

use super::followers::Interest;
use super::openers::{Identity, flags_of, has_open, identify, reopen, start_gate};
use super::table::Table;
use super::truncations::BeforeWrite;
use super::turns::ClientInode;
use super::watches::Watches;
use dunlin_files::local::{self, awaited_call, link_of};
use dunlin_files::wire::Stamp;
use dunlin_sys::fanotify::{AccessWatch, FileAccess};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::{self, ProcDir};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{Mode, OFlags, fcntl_getfl};
use rustix::io::{Errno, Result};
use std::collections::{BTreeSet, HashMap};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// How many files may be delegated.
const MOST: usize = 1024;
/// Each writer that is taken from the gate costs a descriptor.
const MOST_WAITING: usize = 64;
/// The pause after a search is this many times as long as the search, up to a limit.
const PAUSE_FACTOR: u32 = 50;
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

pub(super) struct Delegations {
    watches: Arc<Watches>,
    /// `None` if the kernel cannot make an open(2) wait.
    gate: OnceLock<Option<Arc<AccessWatch>>>,
    all: Mutex<HashMap<Identity, Delegation>>,
    /// When the next search may begin. It is locked during a search.
    next_search: Mutex<Instant>,
}

struct Delegation {
    party: ClientInode,
    /// It ends with the last of these.
    openings: BTreeSet<u64>,
    /// A description of its own, because that of an opening has locks.
    file: Arc<OwnedFd>,
    /// The follower that has last got it.
    follower: Option<u64>,
    phase: Phase,
    /// It is locked during a write.
    watch: Arc<Mutex<Option<i32>>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Searching,
    Stands,
    Recalled,
}

impl Delegations {
    pub fn new(watches: Arc<Watches>) -> Arc<Delegations> {
        Arc::new(Delegations {
            watches,
            gate: OnceLock::new(),
            all: Mutex::default(),
            next_search: Mutex::new(Instant::now()),
        })
    }

    /// See [`FileCall::Delegate`](dunlin_files::wire::FileCall::Delegate).
    pub fn grant(self: &Arc<Self>, table: &Table, holder: u64, number: u64) -> Result<Stamp> {
        let opening = table.held_opening(holder, number)?;
        local::file_system(&opening.file).ok_or(Errno::OPNOTSUPP)?;
        let (party, identity) = ((holder, opening.node), identify(&opening.file, "")?);
        if !lock(&self.all).contains_key(&identity) {
            self.begin(table, (party, number), identity, &opening.file)?;
        }
        // The stamp comes before the look at the delegation, so that a later recall overtakes it.
        let (stamp, mut all) = (self.watches.stamp(holder), lock(&self.all));
        let own = all
            .get_mut(&identity)
            .filter(|it| (it.party, it.phase) == (party, Phase::Stands))
            .ok_or(Errno::BUSY)?;
        own.openings.insert(number);
        own.follower = stamp.map(|it| it.follower);
        let watch = own.watch.clone();
        drop(all);
        table
            .held_opening(holder, number)
            .inspect_err(|_| self.release(holder, Some(number)))?;
        let mut watch = lock(&watch);
        *watch = self.watches.add(party, &link_of(&opening.file), Interest::File);
        watch.and(stamp).ok_or(Errno::AGAIN)
    }

    /// Runs `write`, which writes up to `length` bytes. A delegate is not told of it. It appends without an `offset`.
    pub fn write(
        &self,
        party: ClientInode,
        file: &OwnedFd,
        offset: Option<u64>,
        length: usize,
        write: impl FnOnce() -> Result<usize>,
    ) -> Result<usize> {
        let own = |identity| {
            lock(&self.all)
                .get(&identity)
                .filter(|it| it.party == party)
                .map(|it| (it.watch.clone(), it.file.clone()))
        };
        let Some((watch, readable)) = self.identify(file).and_then(own) else {
            return write();
        };
        let watch = lock(&watch);
        let (Some(watch), Ok(before)) = (*watch, BeforeWrite::read(&readable, offset, length)) else {
            return write();
        };
        let written = self.watches.muted(watch, &link_of(file), write);
        if !written.is_ok_and(|length| before.rules_out_truncation(length)) {
            self.watches.announce(&[party.1]);
        }
        written
    }

    /// A party, or else a process of this node, gets a description. This waits until no other party caches its file.
    pub fn admit(&self, party: Option<ClientInode>, description: &OwnedFd) {
        if let Some(identity) = self.identify(description).filter(|_| can_write(description)) {
            self.recall(identity, party);
        }
    }

    /// A holder has closed an opening, or else all of them.
    pub fn release(&self, holder: u64, opening: Option<u64>) {
        self.end(|_, it| {
            it.openings
                .retain(|kept| it.party.0 != holder || opening.is_some_and(|closed| closed != *kept));
            it.openings.is_empty()
        });
    }

    /// `None` if no file is delegated.
    fn identify(&self, file: impl AsFd) -> Option<Identity> {
        let has_any = !lock(&self.all).is_empty();
        has_any.then(|| identify(file, "").ok())?
    }

    fn begin(
        self: &Arc<Self>,
        table: &Table,
        (party, opening): (ClientInode, u64),
        identity: Identity,
        opened: &OwnedFd,
    ) -> Result<()> {
        let began = Instant::now();
        let mut next_search = self
            .next_search
            .try_lock()
            .ok()
            .filter(|it| **it <= began)
            .ok_or(Errno::AGAIN)?;
        if lock(&self.all).len() >= MOST {
            self.end(|_, it| {
                self.watches
                    .stamp(it.party.0)
                    .is_none_or(|now| Some(now.follower) != it.follower)
            });
        }
        let (file, this) = (Arc::new(reopen(opened)?), self.clone());
        let gate = self
            .gate
            .get_or_init(|| start_gate("delegations", &file, move |gate| this.keep_gate(gate)))
            .as_ref()
            .ok_or(Errno::OPNOTSUPP)?;
        let mut all = lock(&self.all);
        if all.len() >= MOST || all.contains_key(&identity) {
            return Err(Errno::BUSY);
        }
        // The gate closes first, so that a writer is either found or held up.
        gate.hold_opens(&file, true).map_err(dunlin_files::errno)?;
        all.insert(
            identity,
            Delegation {
                party,
                openings: [opening].into(),
                file,
                follower: None,
                phase: Phase::Searching,
                watch: Arc::default(),
            },
        );
        drop(all);
        let writes =
            |process| process != std::process::id() as i32 && has_open(process, identity, Mode::WUSR) != Some(false);
        let is_alone = !table.openings_of_others(party).iter().any(|it| can_write(&it.file))
            && procfs::pids().is_ok_and(|mut all| !all.any(writes));
        *next_search = Instant::now() + LONGEST_PAUSE.min(began.elapsed() * PAUSE_FACTOR);
        self.end(|_, it| {
            if it.phase == Phase::Searching && is_alone {
                it.phase = Phase::Stands;
            }
            it.phase == Phase::Searching
        });
        Ok(())
    }

    fn recall(&self, identity: Identity, unless_of: Option<ClientInode>) {
        let mut all = lock(&self.all);
        let Some(found) = all.get_mut(&identity).filter(|it| Some(it.party) != unless_of) else {
            return;
        };
        found.phase = Phase::Recalled;
        let ((delegate, node), watch) = (found.party, found.watch.clone());
        drop(all);
        self.watches.announce(&[node]);
        self.watches.settle_those(|holder| holder == delegate);
        self.end(|_, it| Arc::ptr_eq(&it.watch, &watch));
    }

    fn end(&self, is_one: impl FnMut(&Identity, &mut Delegation) -> bool) {
        let Some(Some(gate)) = self.gate.get() else { return };
        let mut all = lock(&self.all);
        let ended = Vec::from_iter(
            all.extract_if(is_one)
                .inspect(|(_, it)| drop(gate.hold_opens(&it.file, false))),
        );
        // Closing may block.
        drop((all, ended));
    }

    /// Writers wait for a second thread, so that a silent delegate holds up no reader.
    fn keep_gate(&self, gate: &AccessWatch) {
        let (hold_up, writers) = std::sync::mpsc::sync_channel::<FileAccess>(MOST_WAITING);
        let only_reads = |flags: OFlags| !flags.intersects(OFlags::ACCMODE | OFlags::TRUNC);
        std::thread::scope(|scope| {
            let _ = std::thread::Builder::new().spawn_scoped(scope, || {
                for access in writers {
                    self.identify(&access.file)
                        .inspect(|identity| self.recall(*identity, None));
                    gate.answer(&access, true);
                }
            });
            loop {
                let _ = poll(&mut [PollFd::new(gate, PollFlags::IN)], None);
                let Some(access) = gate.take_any() else { continue };
                let is_ours = ProcDir::own().path(&format!("task/{}", access.tid)).exists();
                if is_ours || awaited_call(access.tid).and_then(flags_of).is_some_and(only_reads) {
                    gate.answer(&access, true);
                } else if let Err(unsent) = hold_up.send(access) {
                    gate.answer(&unsent.0, true);
                }
            }
        });
    }
}

fn can_write(description: &OwnedFd) -> bool {
    fcntl_getfl(description).map_or(true, |flags| flags.intersects(OFlags::ACCMODE))
}
