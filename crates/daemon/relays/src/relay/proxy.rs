//! The pipe or socket that a moved process has in place of the original.
//!
//! Programs have the *near* end, and the daemon has the *far* end. Only the proxy's pump reads and writes there. Other
//! threads ask the pump for a *flush*, and get a ticket by which they see when it is done.

use super::Kind;
use super::buffers::Buffers;
use super::record::ProxyRecord;
use super::writers::Writers;
use crate::messages::CloseRelay;
use crate::{Relays, kind_of};
use dunlin_cluster::relay::{Near, Update};
use dunlin_nest::{Entry, Nest};
use dunlin_peers::watcher::{Watcher, readiness, reopen};
use dunlin_process::relaying::{Holder, Inode, Original, Role};
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_proto::stream::StreamRef;
use dunlin_sys::mutex::{IgnorePoison, lock};
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::io::ioctl_fionread;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::time::Instant;

/// Why a proxy cannot be left after a flush.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FlushError {
    Ended,
    OwnsInput,
    OwnsCaller,
    Late,
}

impl FlushError {
    pub fn in_words(self) -> &'static str {
        match self {
            FlushError::Ended => "its relay has just ended",
            FlushError::OwnsInput => "it is relayed, and the process has not read the bytes that it has waited for",
            FlushError::OwnsCaller => "a connection from another node waits that the program has not accepted",
            FlushError::Late => "it is relayed, and the other node does not answer or nobody reads there",
        }
    }
}

pub(crate) struct Proxy {
    pub id: u64,
    pub original: Original,
    pub kind: Arc<dyn Kind>,
    /// The stream of a run that it carries. The inode of its original is then not known.
    pub stream: Option<StreamRef>,
    pub near: Inode,
    pub far: OwnedFd,
    pub buffers: Buffers,
    pub watcher: Watcher,
    /// Whether the original may have changed since the last exchange.
    pub has_news: AtomicBool,
    pub update: Mutex<Option<Update>>,
    /// Whether output may have left the proxy that has not reached the original.
    pub is_sending: AtomicBool,
    /// Whether the original could not be enlarged for the last exchange.
    is_full: AtomicBool,
    pub writers: Writers,
    /// Whether a freeze may have captured it.
    pub may_have_left: AtomicBool,
    /// Whether an earlier daemon has made it.
    pub is_restored: bool,
    /// The relay through which a program has got it (SCM_RIGHTS).
    pub passed_by: OnceLock<u64>,
    /// The user who has moved it or passed it on, unless that is its owner. Each such pair of users has a limit of its own.
    pub courier: OnceLock<u32>,
    /// The segments whose pages wait for the output.
    segments: Mutex<BTreeSet<SegmentId>>,
    flushes: Mutex<Flushes>,
    flushed: Condvar,
    /// Locked while the shelf is changed, or a user is added.
    is_closed: Mutex<bool>,
}

#[derive(Default)]
struct Flushes {
    asked: u64,
    done: u64,
    /// Since when flushes have been open without the end of one.
    open_since: Option<Instant>,
    /// Whether the original has been full since the last flush.
    was_full: bool,
    /// Why the proxy could not be left at the last flush.
    obstacle: Option<FlushError>,
}

impl Proxy {
    pub fn new(
        nest: &Nest,
        id: u64,
        (mut original, stream): (Original, Option<StreamRef>),
        near: Inode,
        far: OwnedFd,
    ) -> io::Result<Arc<Proxy>> {
        original.holder = Holder::Relay(id);
        let record = ProxyRecord::new(id, (original, stream), near);
        let proxy = Proxy::of(record, (Buffers::new()?, far), None)?;
        proxy.keep(nest).map(|()| proxy)
    }

    pub fn restore_all(nest: &Nest) -> io::Result<BTreeMap<u64, Arc<Proxy>>> {
        let all = nest.shelf::<ProxyRecord>().all()?.into_iter();
        all.map(|Entry { record, mut fds, .. }| {
            let saved = fds.split_off(Buffers::PARTS.min(fds.len()));
            Ok((record.id, Proxy::of(record, Buffers::from_parts(fds)?, Some(saved))?))
        })
        .collect()
    }

    /// `saved` has the descriptors of the kind, if an earlier daemon has made the proxy.
    fn of(
        record: ProxyRecord,
        (buffers, far): (Buffers, OwnedFd),
        saved: Option<Vec<OwnedFd>>,
    ) -> io::Result<Arc<Proxy>> {
        let proxy = Arc::new(Proxy {
            id: record.id,
            original: record.original,
            kind: kind_of(record.original.role, record.stream.is_some()),
            stream: record.stream,
            near: record.near,
            far,
            buffers,
            watcher: Watcher::new(None::<OwnedFd>)?,
            has_news: AtomicBool::new(false),
            update: Mutex::default(),
            is_sending: AtomicBool::new(true),
            is_full: AtomicBool::new(false),
            writers: Writers::of(&record.writers),
            may_have_left: AtomicBool::new(saved.is_some()),
            is_restored: saved.is_some(),
            passed_by: OnceLock::new(),
            courier: OnceLock::new(),
            segments: Mutex::new(record.segments.clone()),
            flushes: Mutex::default(),
            flushed: Condvar::new(),
            is_closed: Mutex::new(false),
        });
        proxy.kind.attach(&proxy, record, saved.unwrap_or_default())?;
        Ok(proxy)
    }

    pub fn keep(&self, nest: &Nest) -> io::Result<()> {
        let is_closed = lock(&self.is_closed);
        if *is_closed {
            return Ok(());
        }
        let mut record = ProxyRecord::new(self.id, (self.original, self.stream), self.near);
        record.segments = lock(&self.segments).clone();
        record.writers = self.writers.all();
        self.kind.save(record, &|record, more| {
            let fds = [&self.buffers.parts(&self.far)[..], more].concat();
            nest.shelf().keep(self.id, &record, &fds)
        })
    }

    /// The state of its kind. `None` if it is of another one.
    pub fn kind_as<K: Kind>(&self) -> Option<&K> {
        let kind: &dyn Any = &*self.kind;
        kind.downcast_ref()
    }

    pub fn is<K: Kind>(&self) -> bool {
        self.kind_as::<K>().is_some()
    }

    /// The node that has the other side of the relay.
    pub fn far_node(&self) -> Slot {
        self.kind.other_node().unwrap_or(self.original.origin)
    }

    /// If this is lost, the node finds out by its next check.
    pub fn tell_closed(&self, relays: &Relays, node: Slot) {
        if !relays.peers.is_dead(node) {
            let mut request = CloseRelay {
                id: self.id,
                has_read_all: false,
                is_reset: None,
            };
            if !self.may_have_left.load(SeqCst) {
                self.kind.describe_close(self, &mut request);
            }
            let _ = relays.peers.ask(node, &request);
        }
    }

    /// Ends the relay. Programs that still have the near end see the end of the input, and get SIGPIPE.
    pub fn close(&self, relays: &Relays) {
        *lock(&self.is_closed) = true;
        if let Err(error) = relays.nest.shelf::<ProxyRecord>().forget(self.id) {
            tracing::error!(%error, "init keeps a relayed descriptor open");
        }
        self.tell_closed(relays, self.far_node());
        lock(&relays.proxies).remove(&self.id);
        self.end_flush(u64::MAX, Some(FlushError::Ended));
        relays.passed_fds.release_all(self.id);
    }

    /// Whether a lookup by the inode number could take this proxy for one of another user. Those numbers wrap around.
    pub fn passes_for(&self, other: &Proxy) -> bool {
        let has_number = |it: &Proxy| (1..=u64::from(u32::MAX)).contains(&it.near.number);
        let may_be_foreign = self.near != other.near || !self.kind.shows_owner();
        self.near.number == other.near.number && has_number(self) && has_number(other) && may_be_foreign
    }

    /// Opens another near end of a pipe. `None` if the relay is ending.
    pub fn add_user(&self) -> io::Result<Option<OwnedFd>> {
        let is_closed = lock(&self.is_closed);
        let reads = self.original.role.reads();
        // What a pipe without readers holds may have been read elsewhere.
        if *is_closed || reads && readiness(&self.far)?.contains(PollFlags::ERR) {
            return Ok(None);
        }
        reopen(&self.far, if reads { OFlags::RDONLY } else { OFlags::WRONLY }).map(Some)
    }

    /// The state of the programs' end of a pipe. `None` if it is closed.
    pub fn near_pipe(&self) -> io::Result<Option<Near>> {
        let (unread, closed) = match self.original.role.reads() {
            true => (ioctl_fionread(&self.far)?, PollFlags::ERR),
            false => (0, PollFlags::HUP),
        };
        let shutdown = (false, false);
        Ok((!readiness(&self.far)?.contains(closed)).then_some(Near { unread, shutdown }))
    }

    /// Whether a pipe has no user, and no output. If so, no user is added any more.
    pub fn retire(&self, expects_user: impl FnOnce() -> bool) -> io::Result<bool> {
        let mut is_closed = lock(&self.is_closed);
        if expects_user() {
            return Ok(false);
        }
        let ready = readiness(&self.far)?;
        *is_closed = ready == PollFlags::HUP || ready.contains(PollFlags::ERR);
        Ok(*is_closed)
    }

    pub fn is_closed(&self) -> bool {
        *lock(&self.is_closed)
    }

    pub fn writes_to(&self, other: &Original) -> bool {
        let own = &self.original;
        self.stream.is_none()
            && own.role.writes()
            && (own.origin, own.inode, own.role) == (other.origin, other.inode, other.role)
    }

    pub fn add_segments(&self, nest: &Nest, more: &BTreeSet<SegmentId>) -> io::Result<()> {
        if lock(&self.segments).is_superset(more) {
            return Ok(());
        }
        lock(&self.segments).extend(more);
        self.keep(nest)
    }

    pub fn has_segment(&self, segment: SegmentId) -> bool {
        lock(&self.segments).contains(&segment)
    }

    /// Whether something may have been written that has not reached the original. No program can block this.
    pub fn has_output(&self) -> bool {
        // The pump sets the flag before it takes bytes out.
        self.original.role.writes() && (self.kind.has_output(self) || self.is_sending.load(SeqCst))
    }

    /// Makes the pump ask the origin.
    pub fn wake(&self) {
        self.has_news.store(true, SeqCst);
        self.watcher.wake();
    }

    /// Passes news of the origin to the pump, which has to ask if it misses an update.
    pub fn hear(&self, update: Option<Update>) {
        match update.is_some_and(|update| lock(&self.update).replace(update).is_none()) {
            true => self.watcher.wake(),
            false => self.wake(),
        }
    }

    /// Asks for a flush, and returns its ticket.
    pub fn begin_flush(&self) -> u64 {
        let mut flushes = lock(&self.flushes);
        flushes.asked += 1;
        flushes.open_since.get_or_insert_with(Instant::now);
        self.watcher.wake();
        flushes.asked
    }

    /// The last ticket, unless its flush is done.
    pub fn open_ticket(&self) -> Option<u64> {
        let flushes = lock(&self.flushes);
        (flushes.asked > flushes.done).then_some(flushes.asked)
    }

    pub fn end_flush(&self, ticket: u64, obstacle: Option<FlushError>) {
        let mut flushes = lock(&self.flushes);
        (flushes.done, flushes.obstacle, flushes.was_full) = (ticket, obstacle, false);
        flushes.open_since = (flushes.asked > ticket).then(Instant::now);
        self.flushed.notify_all();
    }

    /// Since when a flush has waited for the origin. `None` if it waits for a reader there, who may never come.
    pub fn unanswered_since(&self) -> Option<Instant> {
        lock(&self.flushes).open_since.filter(|_| !self.is_full.load(SeqCst))
    }

    /// Whether a parent can read a child's output from it. The caller of a run reads to the end.
    pub fn carries_output(&self) -> bool {
        self.stream.is_none() && matches!(self.original.role, Role::Writer | Role::FifoWriter | Role::Peer)
    }

    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, SeqCst);
        if is_full {
            lock(&self.flushes).was_full = true;
        }
    }

    /// Whether the open flush has had to wait for a reader at the origin.
    pub fn awaits_reader(&self) -> bool {
        lock(&self.flushes).was_full
    }

    pub fn is_flushed(&self, ticket: u64) -> bool {
        lock(&self.flushes).done >= ticket
    }

    /// Waits for a flush. The error says why the proxy cannot be left.
    pub fn await_flush(&self, ticket: u64, deadline: Instant) -> Result<(), FlushError> {
        let left = deadline.saturating_duration_since(Instant::now());
        let waited = self
            .flushed
            .wait_timeout_while(lock(&self.flushes), left, |flushes| flushes.done < ticket);
        let (flushes, _) = waited.ignore_poison();
        match flushes.done >= ticket {
            true => flushes.obstacle.map_or(Ok(()), Err),
            false => Err(FlushError::Late),
        }
    }
}
