//! Shared memory that processes on several nodes use at the same time: *segments*.
//!
//! `dunlin_cluster::segment` decides which node has a page. This module carries that out: it answers the page faults of
//! the processes, takes pages out of the memory, and sends them to other nodes.
//!
//! One thread serves all segments and all connections. So a page fault wakes one thread on each node.

mod barriers;
mod connection;
mod journal;
mod link;
mod local;
mod message;
mod pins;
mod priority;
mod space;
mod threads;
mod traffic;

pub use barriers::Barrier;
pub use journal::Journal;
pub use message::SegmentMsg;
pub use space::{Faults, Window};

use crate::bell::Bell;
use dunlin_cluster::segment::{Access, Manager, Now, Origin};
use dunlin_proto::control::SegmentTraffic;
use dunlin_proto::ids::{SegmentId, Slot};
use dunlin_sys::mutex::lock;
use dunlin_sys::segment::SegmentMemory;
use dunlin_sys::uffd::Uffd;
use dunlin_transport::Channel;
use link::Links;
use local::{Local, Twins};
use rustix::event::epoll;
use rustix::fd::{AsFd, OwnedFd};
use space::Space;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// The most runs of pages that are listed at once.
const MAX_RUNS: usize = 1024;
/// How long a confirmation waits for another message to the same node.
const CONFIRM_WITHIN: Duration = Duration::from_micros(200);

/// What a node knows of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentState {
    /// The segment.
    pub id: SegmentId,
    /// Its length in pages.
    pub pages: u64,
    /// The node that manages it.
    pub manager: Slot,
    /// Whether that is this node, and it has begun to.
    pub is_managed_here: bool,
    /// How many address spaces of this node have shared mappings of it.
    pub processes: usize,
    /// The length of all its private mappings that are served.
    pub private_bytes: u64,
    /// Whether this node waits for a page, or for the confirmation of one that it has sent.
    pub is_waiting: bool,
    /// Whether this node has writes that it has not released.
    pub has_twins: bool,
    /// What has come to this node lately.
    pub traffic: SegmentTraffic,
}

/// What segments need of their daemon.
pub trait Outside: Send + Sync {
    /// Opens a connection for the messages to a node.
    fn connect(&self, to: Slot) -> io::Result<Channel>;
    /// An address space is new, or has other windows. Gives another process a copy of its userfaultfd under this label, so
    /// that its threads wait if this daemon dies. Must not block.
    fn keep(&self, label: &str, segment: SegmentId, windows: &[Window], uffd: &Uffd);
    /// The address space with this copy has ended.
    fn ended(&self, label: &str);
    /// Pages have left this node because another one writes them. Threads here may sleep until such a page changes.
    fn pages_left(&self);
    /// What a page of a segment must wait for before it is sent. `None` if it need not wait. This must not block.
    fn barrier(&self, _segment: SegmentId) -> Option<Barrier> {
        None
    }
}

/// What all segments of this node use.
struct Common {
    here: Slot,
    outside: Arc<dyn Outside>,
    epoll: OwnedFd,
    keys: AtomicU64,
    /// Pages have left since [`Outside::pages_left`] was called.
    have_left: AtomicBool,
    twins: Twins,
}

/// The key of the bell in the epoll set.
const BELL: u64 = 0;

impl Common {
    /// Reports the messages of a userfaultfd or a connection from now on. Returns its key.
    fn watch(&self, fd: impl AsFd) -> io::Result<u64> {
        let key = self.keys.fetch_add(1, Ordering::Relaxed);
        epoll::add(&self.epoll, fd, epoll::EventData::new_u64(key), epoll::EventFlags::IN)?;
        Ok(key)
    }

    fn forget(&self, space: &Space) {
        let _ = epoll::delete(&self.epoll, &space.uffd);
        self.outside.ended(&space.label);
    }
}

/// All segments of this node.
pub struct Segments {
    common: Arc<Common>,
    state: Mutex<State>,
    bell: Bell,
    started: Instant,
    me: Weak<Segments>,
}

#[derive(Default)]
struct State {
    segments: BTreeMap<SegmentId, Local>,
    links: Links,
    barriers: barriers::Barriers,
    /// When the thread that waits for page faults wakes up by itself.
    wakes_at: Now,
}

impl Segments {
    /// Starts the thread that answers page faults.
    pub fn start(here: Slot, outside: Arc<dyn Outside>) -> io::Result<Arc<Segments>> {
        let (epoll, bell) = (epoll::create(epoll::CreateFlags::CLOEXEC)?, Bell::new()?);
        epoll::add(&epoll, &bell, epoll::EventData::new_u64(BELL), epoll::EventFlags::IN)?;
        let common = Arc::new(Common {
            here,
            outside,
            epoll,
            keys: AtomicU64::new(BELL + 1),
            have_left: AtomicBool::new(false),
            twins: Twins::default(),
        });
        let this = Arc::new_cyclic(|me| Segments {
            common,
            state: Mutex::default(),
            bell,
            started: Instant::now(),
            me: me.clone(),
        });
        let served = Arc::downgrade(&this);
        dunlin_sys::threads::spawn("segments", move || threads::run(&served))?;
        Ok(this)
    }

    /// Begins to serve a segment, or continues from the journal of an earlier daemon.
    pub fn add(&self, id: SegmentId, memory: SegmentMemory, journal: Journal) -> io::Result<()> {
        let local = Local::new(self.now(), id, memory, journal, self.common.clone())?;
        let mut state = lock(&self.state);
        state.segments.insert(id, local);
        self.finish(&mut state);
        // The checks for ended processes begin with the first segment.
        self.bell.ring();
        Ok(())
    }

    /// Gives a segment more bytes, which its file must have. The node that has made it must grow first.
    pub fn grow(&self, id: SegmentId, bytes: u64) -> io::Result<()> {
        let mut state = lock(&self.state);
        let segment = state.segments.get_mut(&id).ok_or(io::ErrorKind::NotFound)?;
        segment.memory = segment.memory.grown(bytes)?;
        segment.member.grow(segment.memory.pages());
        Ok(())
    }

    /// What this node knows of its segments.
    pub fn states(&self) -> Vec<SegmentState> {
        let (now, mut state) = (self.now(), lock(&self.state));
        let state_of = |(id, segment): (&SegmentId, &mut Local)| {
            let (manager, is_managed_here) = segment.manager();
            let windows = segment.spaces.iter().flat_map(|space| &space.windows);
            SegmentState {
                id: *id,
                pages: segment.memory.pages(),
                manager,
                is_managed_here,
                processes: segment.spaces.iter().filter(|space| !space.is_private()).count(),
                private_bytes: windows.filter(|it| it.is_private).map(|it| it.bytes).sum(),
                has_twins: !segment.journal.known().twins.is_empty(),
                is_waiting: segment.member.unanswered() > 0,
                traffic: segment.traffic.read(now),
            }
        };
        state.segments.iter_mut().map(state_of).collect()
    }

    /// A node has died. `heir` manages from now on what it has managed.
    pub fn lose(&self, node: Slot, heir: Slot) {
        let (now, mut state) = (self.now(), lock(&self.state));
        for (id, segment) in &mut state.segments {
            report(*id, segment.lose(now, node, heir));
        }
        self.finish(&mut state);
    }

    /// A node has lost a segment in a reboot. If it has managed the segment, it must take it over again.
    pub fn lose_nest(&self, id: SegmentId, node: Slot) {
        self.with_segment(id, |segment, now| {
            segment.lose(now, node, node).map(|()| segment.forgive(node))
        });
    }

    /// The greatest turn of any page in which this node has taken part.
    pub fn last_turn(&self, id: SegmentId) -> u64 {
        let last = |segment: &Local| segment.journal.known().held.iter().map(|(_, held)| held.turn).max();
        lock(&self.state).segments.get(&id).and_then(last).unwrap_or(0)
    }

    /// Whether a segment was made in this nest, which then has the pages that were never sent.
    pub fn is_maker(&self, id: SegmentId) -> bool {
        let is_made_here = |segment: &Local| matches!(segment.journal.known().origin, Some(Origin::Maker(_)));
        lock(&self.state).segments.get(&id).is_some_and(is_made_here)
    }

    /// These nodes live. Those that had died are back, and have lost everything.
    pub fn forgive(&self, living: impl Iterator<Item = Slot>) {
        let mut state = lock(&self.state);
        for node in living {
            state.segments.values_mut().for_each(|segment| segment.forgive(node));
        }
    }

    /// Manages a segment from now on, because its manager has died. `members` are all living nodes that have it. `turn` is
    /// greater than that of earlier managers.
    pub fn take_over(&self, id: SegmentId, turn: u64, members: BTreeSet<Slot>) {
        self.with_segment(id, |segment, now| segment.take_over(now, turn, members));
    }

    /// Pauses or resumes the manager of a segment, or has it admit a node. `None` if another node manages it.
    pub fn with_manager<T>(&self, id: SegmentId, work: impl FnOnce(&mut Manager) -> T) -> Option<T> {
        lock(&self.state).segments.get_mut(&id)?.manager.as_mut().map(work)
    }

    /// Begins to fetch these pages for writing, in place of those of an earlier call.
    pub fn fetch(&self, id: SegmentId, runs: Vec<Range<u64>>) {
        self.with_segment(id, |segment, now| segment.fetch(now, runs));
    }

    /// The first runs of the pages that this node has.
    pub fn held(&self, id: SegmentId) -> Vec<Range<u64>> {
        let runs = self.with_segment(id, |segment, _| {
            Ok(segment.member.runs(MAX_RUNS, |access| access.is_some()))
        });
        runs.unwrap_or_default()
    }

    /// The first runs of the pages that this node cannot write.
    pub fn lacking(&self, id: SegmentId) -> Vec<Range<u64>> {
        let lacks = |access| access != Some(Access::Write);
        self.with_segment(id, |segment, _| Ok(segment.member.runs(MAX_RUNS, lacks)))
            .unwrap_or_default()
    }

    /// Whether all pages of a segment are on this node, and on no other.
    pub fn is_whole(&self, id: SegmentId) -> bool {
        lock(&self.state).segments.get(&id).is_some_and(Local::is_whole)
    }

    /// Waits until all nodes see what threads here have written to relaxed segments. Returns `false` after the deadline.
    pub fn release(&self, deadline: Instant) -> bool {
        let Some(pending) = self.common.twins.release() else {
            return true;
        };
        self.bell.ring();
        while self.common.twins.release() == Some(pending) {
            if Instant::now() > deadline {
                return false;
            }
            std::thread::sleep(Duration::from_micros(100));
        }
        true
    }

    /// Stops to serve a segment. All its pages must be here: the programs have it as ordinary memory from now on.
    pub fn remove(&self, id: SegmentId) {
        if let Some(segment) = lock(&self.state).segments.remove(&id) {
            segment.spaces.iter().for_each(|space| self.common.forget(space));
        }
    }

    /// Serves the page faults of a process that uses a segment. `windows` must be registered with `uffd` for missing pages
    /// and for write protection. `label` names the copy of `uffd` that another process has.
    pub fn attach(&self, id: SegmentId, uffd: Uffd, windows: Vec<Window>, label: String) -> io::Result<()> {
        let (now, mut state) = (self.now(), lock(&self.state));
        let segment = state.segments.get_mut(&id).ok_or(io::ErrorKind::NotFound)?;
        segment.attach(now, uffd, windows, label)?;
        self.finish(&mut state);
        Ok(())
    }

    /// Reports a thread of this node that sleeps in futex(2) on the word at this offset, and expects `value`. Each such
    /// thread must be reported again and again, see [`Sleepers`](dunlin_cluster::segment::Sleepers).
    pub fn sleeps(&self, id: SegmentId, word: u64, value: u32) {
        self.with_segment(id, |segment, now| segment.sleeps(now, word, value));
    }

    /// The held robust mutexes that the kernel might not release: each one's offset, and the TID of its owner.
    pub fn robust_owners(&self, id: SegmentId) -> Vec<(u64, u32)> {
        self.with_segment(id, Local::robust_owners).unwrap_or_default()
    }

    /// Gives EOWNERDEAD to the next thread that takes a robust mutex, if the dead thread `owner` still holds it. Must be
    /// repeated for as long as [`Segments::robust_owners`] names that owner.
    pub fn owner_died(&self, id: SegmentId, word: u64, owner: u32) {
        self.with_segment(id, |segment, now| segment.owner_died(now, word, owner));
    }

    /// Works on a segment and sends what follows. `None` if this node does not have it, or after an error, which is logged.
    fn with_segment<T>(&self, id: SegmentId, work: impl FnOnce(&mut Local, Now) -> io::Result<T>) -> Option<T> {
        let (mut state, now) = (lock(&self.state), self.now());
        let done = report(id, work(state.segments.get_mut(&id)?, now));
        self.finish(&mut state);
        done
    }

    /// Calls `look` with the memory of a segment. `None` if this node does not have it.
    pub fn with_memory<T>(&self, id: SegmentId, look: impl FnOnce(&SegmentMemory) -> T) -> Option<T> {
        lock(&self.state).segments.get(&id).map(|segment| look(&segment.memory))
    }

    /// Sends what the segments have to say, and makes the other thread wake up in time.
    fn finish(&self, state: &mut State) {
        let now = self.now();
        for segment in state.segments.values_mut() {
            for (to, message) in segment.confirmations.drain(..) {
                state.links.queue(to, &message, now + CONFIRM_WITHIN);
            }
        }
        let new = state.segments.values_mut().flat_map(|segment| segment.outbox.drain(..));
        for (to, message) in state.barriers.pass(now, new, |id| self.common.outside.barrier(id)) {
            state.links.queue(to, &message, now);
        }
        state.links.flush(self, now);
        if self.common.have_left.swap(false, Ordering::Relaxed) {
            self.common.outside.pages_left();
        }
        if let Some(at) = state.next_timeout().filter(|at| *at < state.wakes_at) {
            state.wakes_at = at;
            self.bell.ring();
        }
    }

    fn now(&self) -> Now {
        self.started.elapsed()
    }
}

impl State {
    fn next_timeout(&self) -> Option<Now> {
        let timeouts = self.segments.values().filter_map(Local::next_timeout);
        timeouts
            .chain(self.barriers.next_timeout())
            .chain(self.links.next_timeout())
            .min()
    }
}

fn report<T>(segment: SegmentId, done: io::Result<T>) -> Option<T> {
    done.inspect_err(|error| tracing::error!(%segment, %error, "shared memory cannot be served: its programs wait"))
        .ok()
}

/// A label for [`Outside::keep`] that no other address space has.
pub fn new_label() -> String {
    format!("{:016x}", dunlin_sys::random())
}
