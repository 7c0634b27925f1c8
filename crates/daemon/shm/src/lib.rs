//! Shared memory that processes on several nodes use: *segments*.
//!
//! Shared memory begins as the kernel has made it: anonymous memory, a memfd, a file in /dev/shm, or System V shared memory.
//! When another node needs it, this node [adopts](lifetime) it as a segment, and manages that. The other node [joins](joining)
//! with a *replica*: memory of the same size and [name](nest_shm), without pages. [`upkeep`] makes ordinary memory of a segment
//! again when one node is left.
//!
//! [`SharedMemory`] owns the segments. It uses [`Names`], which finds the memory of other nodes, and [`Programs`], which attaches
//! processes. Neither uses `SharedMemory`. The calls of the shm service are [`served`] from the [`Union`] of all stores. A nest
//! without that service is *native*. It shares no file of /dev/shm that has a name, because it does not see write(2).
//!
//! Init has copies of all descriptors. If this daemon dies, programs wait at the next page that is elsewhere, and the
//! next daemon goes on.

mod deaths;
mod departure;
mod forecast;
mod handover;
mod joining;
mod lifecycle;
mod lifetime;
mod names;
mod nest_shm;
mod notified;
mod programs;
mod records;
mod served;
mod table;
mod union;
mod upkeep;

pub use departure::Departure;
pub use forecast::WriteRate;
pub use lifecycle::ShmSubsystem;
pub use programs::obstacles::Candidate;
pub use served::{GrowSegment, SetExtent};
pub use union::{ListShm, ProbeShm, changes::ChangeShm};

use dunlin_files::shm::store;
use dunlin_nest::Nest;
use dunlin_pager::segments::{Barrier, Outside, SegmentState, Segments, Window};
use dunlin_peers::timers::{Timer, Trigger};
use dunlin_peers::{PeerError, Peers, Request, RequestHandlers};
use dunlin_process::error::CaptureError;
use dunlin_process::memory::shared::{Memory, Place};
use dunlin_proto::ids::{Pid, SegmentId, Slot};
use dunlin_proto::peer::Purpose;
use dunlin_sys::stall::Turns;
use dunlin_sys::uffd::Uffd;
use dunlin_sys::{PAGE, shared};
use dunlin_tasks::Tasks;
use dunlin_tasks::home::introductions::Introductions;
use dunlin_tasks::processes::Attached;
use dunlin_transport::Channel;
use names::Names;
use nest_shm::NestShm;
use programs::Programs;
use programs::futexes::Alarm;
use records::SpaceRecord;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use table::Table;
use union::Union;

/// How long a call waits for memory that cannot be shared yet, and for nodes that do not answer. The voters call a silent
/// node dead before that.
const PATIENCE: Duration = Duration::from_secs(10);

/// How long another node may take to answer a question that needs no work.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The segments of this node, and how memory becomes one.
pub struct SharedMemory {
    here: Slot,
    nest: Nest,
    peers: Arc<Peers>,
    introductions: Arc<Introductions>,
    engine: Arc<Segments>,
    shm: Arc<NestShm>,
    table: Arc<Table>,
    programs: Arc<Programs>,
    names: Arc<Names>,
    /// `None` in a nest without the shm service.
    union: Option<Arc<Union>>,
    /// Held while the processes of a segment are attached or detached.
    adopting: Turns<Memory>,
    upkeep: Trigger,
    tickets: served::Tickets,
}

/// What the engine needs of this daemon.
struct Daemon {
    /// Flushes what the users of a segment have written to relays.
    flush_output: Box<dyn Fn(SegmentId) -> Option<Barrier> + Send + Sync>,
    nest: Nest,
    peers: Arc<Peers>,
    alarm: Arc<Alarm>,
}

impl Outside for Daemon {
    fn connect(&self, to: Slot) -> io::Result<Channel> {
        self.peers.open(to, Purpose::Segments).map_err(io::Error::other)
    }

    fn keep(&self, label: &str, segment: SegmentId, windows: &[Window], uffd: &Uffd) {
        let kept = SpaceRecord {
            segment,
            windows: windows.to_vec(),
        };
        if let Err(error) = self.nest.shelf().keep_soon(label, &kept, &[uffd.as_fd()]) {
            tracing::error!(%segment, %error, "init could not take a copy of a userfaultfd");
        }
        self.alarm.processes_changed();
    }

    fn ended(&self, label: &str) {
        if let Err(error) = self.nest.shelf::<SpaceRecord>().forget_soon(label) {
            tracing::warn!(%error, "init did not give up its copy of a userfaultfd");
        }
        self.alarm.processes_changed();
    }

    fn barrier(&self, segment: SegmentId) -> Option<Barrier> {
        let (output, peers) = ((self.flush_output)(segment), self.peers.clone());
        // A lock in shared memory may guard an offset.
        let pass = move || peers.await_caches();
        let offsets = self
            .peers
            .barrier
            .has_offsets()
            .then(|| std::thread::Builder::new().spawn(pass).ok())
            .flatten();
        if output.is_none() && offsets.is_none() {
            return None;
        }
        Some(Box::new(move || {
            output.as_ref().is_none_or(|is_done| is_done()) && offsets.as_ref().is_none_or(|it| it.is_finished())
        }))
    }

    fn pages_left(&self) {
        self.alarm.ring();
    }
}

impl SharedMemory {
    /// Starts to serve segments. [`SharedMemory::restore`] must be called before programs run on.
    pub fn start(
        tasks: &Arc<Tasks>,
        exe: &Path,
        flush_output: impl Fn(SegmentId) -> Option<Barrier> + Send + Sync + 'static,
    ) -> io::Result<Arc<SharedMemory>> {
        let (nest, peers) = (tasks.nest.clone(), tasks.peers.clone());
        let (here, alarm) = (peers.own(), Arc::<Alarm>::default());
        let daemon = Daemon {
            flush_output: Box::new(flush_output),
            nest: nest.clone(),
            peers: peers.clone(),
            alarm: alarm.clone(),
        };
        let engine = Segments::start(here, Arc::new(daemon))?;
        let (shm, table) = (
            Arc::new(NestShm::of(&nest, exe, &tasks.config.state_dir)?),
            Arc::<Table>::default(),
        );
        let programs = Arc::new(Programs::new(tasks, engine.clone(), shm.clone(), table.clone(), alarm));
        let names = Arc::new(Names::new(peers.clone(), table.clone()));
        let union = || Union::new(peers.clone(), shm.clone(), names.clone(), table.clone(), engine.clone());
        Ok(Arc::new(SharedMemory {
            union: shm.is_served().then(union).map(Arc::new),
            names,
            introductions: tasks.introductions.clone(),
            here,
            nest,
            peers,
            engine,
            shm,
            table,
            programs,
            adopting: Turns::new(),
            upkeep: Trigger::default(),
            tickets: Default::default(),
        }))
    }

    /// Registers the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        self.serve_joins(handlers);
        self.serve_upkeep(handlers);
        handover::serve(self, handlers);
        handlers.add(self, |sharing, _, wanted| Ok(sharing.offer(&wanted)));
        self.programs.serve_mutexes(handlers);
        if let Some(union) = &self.union {
            union.serve_peers(handlers);
            served::serve_peers(self, handlers);
        }
    }

    /// Starts the timers that look after the segments.
    pub fn follow(self: &Arc<Self>) -> io::Result<()> {
        self.programs.follow()?;
        self.table
            .repeat(Timer::new("segment heirs"), self, |it| deaths::follow(it))?;
        let upkeep = Timer::new("segment upkeep").woken_by(&self.upkeep);
        self.table.repeat(upkeep, self, SharedMemory::tidy)?;
        self.union.iter().try_for_each(Union::follow)
    }

    /// The segment that memory of this node is: its id, the node that manages it, and its length in bytes.
    pub fn segment_of(&self, memory: Memory) -> Option<(SegmentId, Slot, u64)> {
        let record = self.table.shared(memory)?;
        Some((record.segment, self.state_of(record.segment)?.manager, record.bytes))
    }

    /// Whether a process has a segment mapped in this range of addresses.
    pub fn has_at(&self, host: i32, address: u64, length: u64) -> bool {
        let end = address.saturating_add(length);
        let used = self.programs.segments_in(host);
        used.iter().any(|(_, w)| w.start < end && address < w.start + w.bytes)
    }

    /// The memory of these processes that other nodes will reach by paging: what is a segment already, what processes that
    /// stay have mapped, too, large files and System V memory, and relaxed memory, whose mark a copy would lose.
    /// With `tree`, children that were forked since the process set was listed move, too.
    pub fn candidates(&self, process_set: &[(Pid, i32)], tree: bool) -> Vec<Candidate> {
        self.programs.candidates(process_set, tree)
    }

    /// Serves the page faults of a process that arrives and does not run yet.
    pub fn attach(&self, segment: SegmentId, uffd: Uffd, windows: Vec<Window>) -> io::Result<()> {
        self.programs.attach(segment, uffd, windows)
    }

    /// Counts the attachments of these System V segments on this node.
    pub fn attachments(&self, ids: &BTreeSet<i32>) -> BTreeMap<i32, Attached> {
        self.programs.attachments(ids)
    }

    /// Relaxes the memory that a task has mapped in this range, for madvise(2) with
    /// [`MADV_RELEASE_CONSISTENCY`](shared::MADV_RELEASE_CONSISTENCY). `docs/reference/shared-memory.md` says what the program promises.
    ///
    /// # Errors
    ///
    /// EINVAL unless the range is all of one anonymous shared memory. EBUSY if other nodes use the memory already.
    pub fn relax(&self, host: i32, address: u64, length: u64) -> Result<(), Errno> {
        let is_it = |place: &Place| place.start == address && matches!(place.memory, Memory::Anonymous(_));
        let place = self.programs.places(host).into_iter().find(is_it).ok_or(Errno::INVAL)?;
        let file = place.open(host).map_err(|_| Errno::INVAL)?;
        let bytes = place.end - place.start;
        if length.checked_next_multiple_of(PAGE) != Some(bytes) || rustix::fs::fstat(&file)?.st_size as u64 != bytes {
            return Err(Errno::INVAL);
        }
        let _changing = self.names.changing();
        match self.table.of_memory(place.memory) {
            Some(_) if !shared::is_relaxed(&file) => Err(Errno::BUSY),
            Some(_) | None => shared::relax(&file).map_err(|_| Errno::INVAL),
        }
    }

    /// Lets all nodes see what was written here, so that a stopped process finds its own writes on its next node.
    pub fn release_writes(&self) -> Result<(), CaptureError> {
        match self.engine.release(Instant::now() + Duration::from_secs(1)) {
            true => Ok(()),
            false => Err(CaptureError::Changed("a node that shares its memory has not answered")),
        }
    }

    /// Handles the messages of another node until the connection ends.
    pub fn serve(&self, from: Slot, channel: Channel) -> io::Result<()> {
        self.engine.serve(from, channel)
    }

    /// Whether memory is a segment, or is becoming one.
    pub fn has(&self, memory: Memory) -> bool {
        self.table.of_memory(memory).is_some()
    }

    /// Gives this node a directory that an arriving process needs, if that is in /dev/shm. The move names one that is missing.
    pub fn fetch_directory(&self, path: &[u8]) {
        if let Some((union, path)) = self.union.as_ref().zip(nest_shm::below(path))
            && let Err(error) = union.fetch(path)
        {
            tracing::debug!(path = %path.escape_ascii(), %error, "a directory of /dev/shm is not copied");
        }
    }

    /// Shows other nodes a file that is about to arrive in /dev/shm under a hidden path.
    pub fn expect_file(&self, path: &[u8], hidden: &[u8]) {
        if let (Some(union), Some(path), Some(hidden)) = (&self.union, nest_shm::below(path), nest_shm::below(hidden)) {
            union.expect(path.to_vec(), hidden.to_vec());
        }
    }

    /// Has the shm service ask before it makes a name again. This does not wait.
    fn close_monopoly(&self) {
        self.union.iter().for_each(|union| union.close_monopoly());
    }

    /// Whether the shm service has a descriptor of a segment.
    fn is_open(&self, segment: SegmentId) -> bool {
        self.file_of(segment)
            .is_ok_and(|file| store::extent_of(&file).is_some() && store::is_open(&file))
    }

    fn state_of(&self, segment: SegmentId) -> Option<SegmentState> {
        self.engine.states().into_iter().find(|state| state.id == segment)
    }
}

/// The replies of the other nodes, except those that are away, or native and without this request. `None` stands for a silent node.
fn ask_all<R: Request<Reply: Send> + Sync>(peers: &Peers, request: &R) -> Vec<(Slot, Option<R::Reply>)> {
    let mut replies = peers.ask_others(request, ANSWER_WITHIN);
    replies.retain(|(_, reply)| !matches!(reply, Err(PeerError::Away(_) | PeerError::NotUnderstood { .. })));
    replies.into_iter().map(|(node, reply)| (node, reply.ok())).collect()
}
