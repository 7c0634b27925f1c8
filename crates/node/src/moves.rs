//! Moves processes between nodes: drives the state machines of the move protocol (`dunlin_cluster::relocation`) with
//! real processes.
//!
//! A [`Mover`] is the source of some moves and the destination of others, and the home of the processes that were made
//! here. It also holds the images that moves have left on this node, and serves the missing pages of processes that
//! have arrived.
//!
//! Each move has one thread at its [`source`] and one at its [`destination`], because ptrace(2) binds a process to a
//! thread. The home decides where its messages arrive ([`decisions`]). [`recovery`] continues the moves of an earlier
//! daemon. Only the state machines decide which copy of a process may run.

pub mod advice;
mod ahead;
mod arrivals;
mod decisions;
mod destination;
mod fence;
mod files;
mod heirs;
mod image_claims;
mod keepers;
mod kept_images;
mod links;
mod locks;
mod losses;
pub mod machine;
mod messages;
mod orphans;
mod outcome;
mod outsider;
mod payload;
mod rebirth;
mod records;
mod recovery;
mod relatives;
mod requests;
mod run_streams;
mod shared_memory;
mod shared_paths;
mod source;
mod transfer;
mod upkeep;
mod userfaultfds;
mod withdrawn;

pub use outcome::{MoveOutcome, Report, Reporter};
pub use run_streams::{RunStreams, Streams};

use crate::config::NodeConfig;
use crate::events::Events;
use crate::home::Home;
use crate::network::edge::{Edge, EdgeError};
use crate::peers::Peers;
use crate::processes::SegmentsOf;
use crate::processes::exits::Exits;
use crate::relays::Relays;
use crate::segments::Sharing;
use crate::surrogates::event_queues::EventQueues;
use crate::surrogates::job_control::JobControl;
use crate::surrogates::registry::{Hidden, Residents};
use crate::surrogates::tasks::Surrogates;
use ahead::Ahead;
use arrivals::Arrivals;
use decisions::EarlyEnd;
use dunlin_cluster::relocation::Now;
use dunlin_nest::{Nest, Response};
use dunlin_pager::server::ImageStore;
use dunlin_pager::spaces::Pager;
use dunlin_process::tracee::install::{Installer, Verdict};
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::{Modulus, MoveId, Pid, Slot};
use dunlin_sys::mutex::lock;
use dunlin_sys::random;
use dunlin_sys::sockdiag::InetSocket;
use heirs::Following;
use keepers::Spent;
use links::Links;
use messages::{MoveEvent, MoveThread};
use orphans::Commits;
use rebirth::Introductions;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;
use transfer::Transfers;
use upkeep::TICK;

/// Moves processes to this node and away from it.
pub struct Mover {
    /// The configuration of this node.
    pub config: Arc<NodeConfig>,
    /// The nest whose processes move.
    pub nest: Nest,
    /// The connections to the other nodes.
    pub peers: Arc<Peers>,
    /// The tasks of the nest that are no ordinary programs.
    pub hidden: Arc<Hidden>,
    /// The processes here that came from other nodes.
    pub residents: Arc<Residents>,
    /// Makes and ends the surrogates of the nest.
    pub surrogates: Arc<Surrogates>,
    /// The job signals from other nodes that the processes here have applied.
    pub job_control: Arc<JobControl>,
    /// The events of processes and surrogates that have not been passed on yet.
    pub event_queues: Arc<EventQueues>,
    /// The home of the processes that were made here.
    pub home: Arc<Home>,
    /// The images that moves have left on this node.
    pub images: ImageStore,

    here: Slot,
    exits: Arc<Exits>,
    streams: Arc<dyn Streams>,
    edge: Edge,
    events: Arc<Events>,
    /// Fetches the missing pages of processes that have arrived.
    pager: Pager,
    installer: Arc<Installer>,
    /// The shared memory that processes on several nodes use.
    pub segments: Arc<Sharing>,
    /// The shared memory that each process has in common with others elsewhere.
    pub segments_of: Arc<SegmentsOf>,
    /// The pipes and sockets that processes on several nodes use.
    pub relays: Arc<Relays>,
    arrivals: Arrivals,
    ahead: Ahead,
    links: Links,
    transfers: Transfers,
    takers: locks::Takers,
    /// The threads of the moves away from this node.
    sources: Mutex<BTreeMap<MoveId, MoveThread>>,
    /// The threads of the moves to this node.
    destinations: Mutex<BTreeMap<MoveId, MoveThread>>,
    /// The processes that a move on this node is dealing with.
    busy: Arc<Mutex<BTreeMap<Pid, MoveId>>>,
    /// Processes that have arrived and ended before the table here knew of their arrival.
    early_ends: Mutex<BTreeMap<Pid, EarlyEnd>>,
    /// Processes that have ended elsewhere before their surrogates here were ready.
    ends: Mutex<BTreeMap<Pid, ExitStatus>>,
    /// Processes that are ended because a part of their memory is lost.
    ending: Mutex<BTreeSet<Pid>>,
    /// Keepers that still have to be ended.
    spent: Mutex<Vec<Spent>>,
    /// Whether this node takes no processes in.
    is_closed: AtomicBool,
    /// Set if init has the journal of an address space that this daemon cannot read.
    has_unread_journals: AtomicBool,
    /// Set if a surrogate may not be needed any more, or must continue. The next tick looks.
    is_to_sweep: AtomicBool,
    introductions: Introductions,
    following: Following,
    commits: Commits,
    started: Instant,
    me: Weak<Mover>,
}

/// The number of seccomp filters that every process of the nest inherits from init.
const NEST_FILTERS: usize = 1;
/// The largest number of descriptors that the daemon has open for each process of a move.
const FILES_PER_PROCESS: usize = 8;

impl Mover {
    /// Makes the mover of a node. It sends nothing and moves nothing before [`Mover::recover`].
    ///
    /// Fails if the decisions that an earlier daemon has stored in the nest cannot be read.
    pub fn new(
        config: Arc<NodeConfig>,
        nest: Nest,
        peers: Arc<Peers>,
        exits: Arc<Exits>,
        streams: Arc<dyn Streams>,
        edge: Edge,
        events: Arc<Events>,
    ) -> io::Result<Arc<Mover>> {
        if let Err(why) = machine::furnish(&config, &nest) {
            tracing::warn!("/proc/cpuinfo in the nest shows all features of the CPU: {why}");
        }
        let here = Slot(config.slot);
        let modulus = Modulus(config.modulus);
        let hidden = Arc::<Hidden>::default();
        let installer = Arc::new(Installer::new(modulus, here));
        let surrogates = Surrogates::new(nest.clone(), hidden.clone(), installer.clone(), peers.boot());
        let home = Arc::new(Home::recover(nest.clone(), modulus, here)?);
        let busy = Arc::<Mutex<BTreeMap<Pid, MoveId>>>::default();
        let (tasks, moving) = (hidden.clone(), busy.clone());
        let is_unsettled = move |pid| {
            let is_moving = lock(&moving).contains_key(&pid);
            is_moving || tasks.kind(pid).is_some()
        };
        let relays = Relays::restore(nest.clone(), peers.clone(), is_unsettled)?;
        let segments = Sharing::start(
            nest.clone(),
            peers.clone(),
            installer.clone(),
            hidden.clone(),
            events.clone(),
            relays.clone(),
        )?;
        let segments_of = segments.segments_of.clone();
        Ok(Arc::new_cyclic(|me| Mover {
            links: Links::new(peers.clone()),
            takers: locks::Takers::default(),
            config,
            nest,
            peers,
            hidden,
            residents: Arc::default(),
            surrogates: Arc::new(surrogates),
            job_control: Arc::default(),
            event_queues: Arc::default(),
            home,
            images: ImageStore::new(),
            here,
            exits,
            streams,
            edge,
            events,
            pager: Pager::new(),
            installer,
            segments,
            segments_of,
            relays,
            arrivals: Arrivals::default(),
            ahead: Ahead::default(),
            transfers: Transfers::default(),
            sources: Mutex::default(),
            destinations: Mutex::default(),
            busy,
            early_ends: Mutex::default(),
            ends: Mutex::default(),
            ending: Mutex::default(),
            spent: Mutex::default(),
            is_closed: AtomicBool::default(),
            has_unread_journals: AtomicBool::default(),
            is_to_sweep: AtomicBool::default(),
            introductions: Introductions::default(),
            following: Following::default(),
            commits: Commits::default(),
            started: Instant::now(),
            me: me.clone(),
        }))
    }

    /// Answers a system call that the nest's filter has reported, if a traced thread has made it for the mover.
    /// Otherwise returns `false`.
    pub fn notified(&self, id: u64, tid: Pid, number: i64, arguments: &[u64; 6]) -> bool {
        let listener = self.nest.listener().as_fd();
        let response = match self.installer.notified(listener, id, tid, number, arguments) {
            None => return false,
            Some(Verdict::Return(value)) => Response::Value(value),
            Some(Verdict::Fail(errno)) => Response::Errno(errno),
        };
        if let Err(error) = self.nest.respond(id, response) {
            tracing::warn!(%error, "a call of a traced process could not be answered");
        }
        true
    }

    /// Has this node refuse all processes that want to come, or take them again.
    pub fn close(&self, is_closed: bool) {
        self.is_closed.store(is_closed, Ordering::Relaxed);
    }

    /// The TCP connections of the nest.
    pub fn connections(&self) -> Result<Vec<InetSocket>, EdgeError> {
        self.edge.connections()
    }

    /// Whether this node refuses all processes that want to come.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// The monotonic time since the start, which the state machines count in.
    fn now(&self) -> Now {
        self.started.elapsed()
    }

    /// The cluster's modulus.
    pub fn modulus(&self) -> Modulus {
        Modulus(self.config.modulus)
    }

    fn arc(&self) -> Arc<Mover> {
        // A mover exists only inside an Arc.
        self.me.upgrade().expect("a mover that is used is alive")
    }
}

/// The tracing span of a move. Every log line in it has the move's ID, on all nodes. A thread that works for a move
/// enters it.
pub(crate) fn span_of(id: MoveId) -> tracing::Span {
    // The span has the highest level, so that no filter removes the ID from lines that it lets through.
    tracing::error_span!("move", %id)
}
