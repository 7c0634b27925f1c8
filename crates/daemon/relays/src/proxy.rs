//! The pipe or socket that a moved process has in place of the original.
//!
//! Programs have the *near* end, and the daemon has the *far* end. Only the proxy's pump reads and writes there. Other
//! threads ask the pump for a *flush*, and get a ticket by which they see when it is done.

pub(super) mod stand_ins;

use super::Relays;
use super::buffers::Buffers;
use super::messages::CloseRelay;
use super::openers::Opener;
use dunlin_cluster::relay::Update;
use dunlin_nest::{Entry, Nest, Record};
use dunlin_peers::watcher::{Watcher, readiness, reopen};
use dunlin_process::files::{identify, proc_fd};
use dunlin_process::relaying::{Holder, Inode, Original, Role};
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_proto::stream::StreamRef;
use dunlin_sys::mutex::{IgnorePoison, lock};
use dunlin_sys::socket::tcp;
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use stand_ins::{StandIn, StandIns, StandsFor};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::time::Instant;

/// Why a proxy cannot be left after a flush.
#[derive(Debug, Clone, Copy)]
pub(super) enum FlushError {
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

/// Whether an acceptor fetches callers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Intake {
    /// Not before a program is seen to have it. It may belong to a blank, or to a process that has left.
    Unknown,
    Open,
    /// The processes with these PIDs on this machine are about to leave with it.
    Held(Vec<i32>),
    Left,
}

/// What init keeps of a proxy. The descriptors are those of [`Buffers::parts`], and then [`Proxy::local_watches`] or
/// [`StandIns::parts`].
#[derive(Debug, Serialize, Deserialize)]
struct ProxyRecord {
    id: u64,
    original: Original,
    near: Inode,
    segments: BTreeSet<SegmentId>,
    #[serde(default)]
    stream: Option<StreamRef>,
    /// See [`Proxy::far_node`].
    #[serde(default)]
    logger: Option<Slot>,
    #[serde(default)]
    openers: Vec<Opener>,
    #[serde(default)]
    stand_ins: Option<Vec<StandsFor>>,
}

impl Record for ProxyRecord {
    const KIND: &'static str = "relay-proxy";
    const VERSION: u16 = 2;
}

pub(super) struct Proxy {
    pub id: u64,
    pub original: Original,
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
    pub is_full: AtomicBool,
    /// Whether a freeze may have captured it.
    pub may_have_left: AtomicBool,
    /// Whether an earlier daemon has made it.
    pub is_restored: bool,
    /// The relay through which a program has got it (SCM_RIGHTS).
    pub passed_by: OnceLock<u64>,
    /// The user who has moved it or passed it on, unless that is its owner. Each such pair of users has a limit of its own.
    pub courier: OnceLock<u32>,
    /// Whether its run is spread, so that the output is to be logged on this node.
    pub is_spread: AtomicBool,
    /// This node, once that is so.
    logger: OnceLock<Slot>,
    pub intake: Mutex<Intake>,
    /// The device and the inode of its named pipe. `near` then names nothing.
    pub fifo: Option<(u64, u64)>,
    /// Of a door: the threads that may be in an open(2) of the pipe.
    pub openers: Mutex<Vec<Opener>>,
    /// Of a door: whether the last readers have closed the pipe before the end of its input.
    pub is_abandoned: AtomicBool,
    /// Of a door: whether the pipe may have a user that no search has seen.
    pub has_newcomer: AtomicBool,
    /// An inotify instance of this node, whose events join those of the original.
    pub local_watches: OnceLock<OwnedFd>,
    /// Only a datagram socket that had no peer at first has them.
    pub stand_ins: Mutex<Option<StandIns>>,
    /// The highest number of a watch so far, once that is known. It is locked while a watch is added.
    pub last_watch: Mutex<Option<i32>>,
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
        let record = ProxyRecord {
            id,
            original,
            near,
            segments: BTreeSet::new(),
            stream,
            logger: None,
            openers: Vec::new(),
            stand_ins: None,
        };
        let proxy = Proxy::of(record, (Buffers::new()?, far), false)?;
        if original.role == Role::Terminal {
            super::agreed::prepare(proxy.far.as_fd(), proxy.buffers.notes())?;
        }
        proxy.keep(nest)?;
        Ok(proxy)
    }

    pub fn restore_all(nest: &Nest) -> io::Result<BTreeMap<u64, Arc<Proxy>>> {
        let all = nest.shelf::<ProxyRecord>().all()?.into_iter();
        all.map(|Entry { record, mut fds, .. }| {
            let (mut more, names) = (fds.split_off(Buffers::PARTS.min(fds.len())), record.stand_ins.clone());
            let proxy = Proxy::of(record, Buffers::from_parts(fds)?, true)?;
            match names {
                Some(names) => proxy.set_stand_ins(nest, StandIns::from_parts(names, more)),
                None => more.pop().map_or(Ok(()), |local| proxy.set_local_watches(nest, local)),
            }?;
            Ok((proxy.id, proxy))
        })
        .collect()
    }

    pub fn set_local_watches(&self, nest: &Nest, instance: OwnedFd) -> io::Result<()> {
        self.watcher.add(self.local_watches.get_or_init(|| instance))?;
        self.keep(nest)
    }

    fn of(record: ProxyRecord, (buffers, far): (Buffers, OwnedFd), is_restored: bool) -> io::Result<Arc<Proxy>> {
        Ok(Arc::new(Proxy {
            id: record.id,
            original: record.original,
            stream: record.stream,
            near: record.near,
            watcher: Watcher::new((!matches!(record.original.role, Role::Acceptor | Role::Door)).then_some(&far))?,
            fifo: record
                .original
                .role
                .is_of_fifo()
                .then(|| identify(proc_fd(&far)))
                .flatten(),
            openers: Mutex::new(record.openers),
            is_abandoned: AtomicBool::new(false),
            has_newcomer: AtomicBool::new(true),
            intake: Mutex::new(Intake::Unknown),
            local_watches: OnceLock::new(),
            last_watch: Mutex::default(),
            stand_ins: Mutex::default(),
            far,
            buffers,
            has_news: AtomicBool::new(false),
            update: Mutex::default(),
            is_sending: AtomicBool::new(true),
            is_full: AtomicBool::new(false),
            may_have_left: AtomicBool::new(is_restored),
            is_restored,
            passed_by: OnceLock::new(),
            courier: OnceLock::new(),
            is_spread: AtomicBool::new(false),
            logger: record.logger.map_or_else(OnceLock::new, OnceLock::from),
            segments: Mutex::new(record.segments),
            flushes: Mutex::default(),
            flushed: Condvar::new(),
            is_closed: Mutex::new(false),
        }))
    }

    pub fn keep(&self, nest: &Nest) -> io::Result<()> {
        let is_closed = lock(&self.is_closed);
        let stand_ins = lock(&self.stand_ins);
        let (names, more) = stand_ins.as_ref().map(StandIns::parts).unzip();
        let record = ProxyRecord {
            id: self.id,
            stand_ins: names,
            original: self.original,
            near: self.near,
            segments: lock(&self.segments).clone(),
            stream: self.stream,
            logger: self.logger.get().copied(),
            openers: lock(&self.openers).clone(),
        };
        let mut fds = self.buffers.parts(&self.far);
        fds.extend(self.local_watches.get().map(AsFd::as_fd));
        fds.extend(more.into_iter().flatten());
        match *is_closed {
            true => Ok(()),
            false => nest.shelf().keep(self.id, &record, &fds),
        }
    }

    /// The node that has the other side of the relay.
    pub fn far_node(&self) -> Slot {
        self.logger.get().copied().unwrap_or(self.original.origin)
    }

    /// Ends the relay to the origin, which has all that was sent. The next exchange opens one to this node.
    pub fn turn_here(&self, relays: &Relays) {
        let origin = self.far_node();
        if self.logger.set(relays.peers.own()).is_ok() {
            dunlin_peers::failure::log("recording a spread run", self.keep(&relays.nest));
            self.tell_closed(relays, origin);
        }
    }

    /// If this is lost, the node finds out by its next check.
    fn tell_closed(&self, relays: &Relays, node: Slot) {
        if !relays.peers.is_dead(node) {
            // The close of a socket with unread bytes gives its peer an error.
            let is_clean = |ready: PollFlags| ready & (PollFlags::HUP | PollFlags::ERR) == PollFlags::HUP;
            let has_read_all = matches!(self.original.role, Role::Peer | Role::Packets)
                && !self.may_have_left.load(SeqCst)
                && readiness(&self.far).is_ok_and(is_clean);
            let _ = relays.peers.ask(
                node,
                &CloseRelay {
                    id: self.id,
                    has_read_all,
                    is_reset: self.is_reset(),
                },
            );
        }
    }

    /// See [`CloseRelay::is_reset`]. No call shows the SO_LINGER of the programs' end.
    fn is_reset(&self) -> Option<bool> {
        if self.original.role != Role::Loopback || self.may_have_left.load(SeqCst) {
            return None;
        }
        match rustix::net::sockopt::socket_error(&self.far).ok()? {
            Ok(()) => (tcp::info(self.far.as_fd()).ok()?.state == tcp::State::CloseWait).then_some(false),
            Err(error) => (error == rustix::io::Errno::CONNRESET).then_some(true),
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
        relays.parcels.release_all(self.id);
    }

    /// Whether a lookup by the inode number could take this proxy for one of another user. Those numbers wrap around.
    pub fn passes_for(&self, other: &Proxy) -> bool {
        let has_number = |it: &Proxy| it.fifo.is_none() && (1..=u64::from(u32::MAX)).contains(&it.near.number);
        let may_be_foreign = self.near != other.near || self.original.role == Role::Watcher;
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

    /// Whether a pipe has no user, and no output. If so, no user is added any more.
    pub fn retire(&self, door: Option<&Proxy>) -> io::Result<bool> {
        let mut is_closed = lock(&self.is_closed);
        let may_join = |it: &Opener| it.access()[usize::from(self.original.role.writes())] && it.may_be_opening();
        if door.is_some_and(|door| lock(&door.openers).iter().any(may_join)) {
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
        let is_empty = match self.original.role {
            Role::Reader | Role::Watcher | Role::Listener | Role::Acceptor | Role::Door | Role::FifoReader => {
                return false;
            }
            // Its settings may have changed.
            Role::Terminal => false,
            Role::Writer | Role::FifoWriter | Role::Datagrams | Role::Packets => {
                readiness(&self.far).is_ok_and(|ready| !ready.contains(PollFlags::IN))
            }
            Role::Peer | Role::Loopback => rustix::io::ioctl_fionread(&self.far) == Ok(0),
        };
        // The pump sets the flag before it takes bytes out.
        !is_empty || self.stand_in(StandIn::has_output).is_some() || self.is_sending.load(SeqCst)
    }

    /// Whether a datagram or a packet of the relay is unread. The count is 1 while the kernel frees one.
    pub fn has_message(&self) -> io::Result<bool> {
        Ok(tcp::unacknowledged(self.far.as_fd())? > 1 || self.stand_in(StandIn::is_unread).is_some())
    }

    /// Makes the pump ask the origin.
    pub fn wake(&self) {
        self.has_news.store(true, SeqCst);
        self.watcher.wake();
    }

    pub fn set_intake(&self, intake: Intake) {
        *lock(&self.intake) = intake;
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
        (flushes.done, flushes.obstacle) = (ticket, obstacle);
        flushes.open_since = (flushes.asked > ticket).then(Instant::now);
        self.flushed.notify_all();
    }

    /// Since when a flush has waited for the origin. `None` if it waits for a reader there, who may never come.
    pub fn unanswered_since(&self) -> Option<Instant> {
        lock(&self.flushes).open_since.filter(|_| !self.is_full.load(SeqCst))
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
