//! Moves processes between nodes: drives the state machines of the move protocol (`dunlin_cluster::relocation`) with
//! real processes.
//!
//! A [`Mover`] is the source of some moves and the destination of others. What outlasts a move belongs to other parts:
//! [`crate::home`], [`crate::memory`], [`crate::relatives`] and [`crate::ends`].
//!
//! Each move has one thread at its [`source`] and one at its [`destination`], because ptrace(2) binds a process to a
//! thread. The home decides where its messages arrive ([`messages`]). [`recovery`] continues the moves of an earlier
//! daemon. Only the state machines decide which copy of a process may run.

mod ahead;
mod asker;
mod destination;
mod files;
mod kept_images;
mod links;
mod locks;
pub mod machine;
mod messages;
mod orphans;
mod outcome;
mod outsider;
mod payload;
mod records;
mod recovery;
mod requests;
mod run_streams;
mod shared_paths;
mod source;
mod transfer;
mod upkeep;

pub use asker::Asker;
pub(crate) use asker::of_another_user;
pub use outcome::{MoveOutcome, Report, Reporter};
pub use run_streams::{RunStreams, Streams};
pub(crate) use upkeep::TICK;

use crate::basics::Basics;
use crate::config::NodeConfig;
use crate::ends::Ends;
use crate::home::Home;
use crate::home::introductions::Introductions;
use crate::memory::{Arrivals, Keepers};
use crate::network::edge::Edge;
use crate::peers::Peers;
use crate::processes::Busy;
use crate::processes::exits::Exits;
use crate::relatives::Relatives;
use crate::relays::Relays;
use crate::segments::Sharing;
use crate::surrogates::job_control::JobControl;
use crate::surrogates::registry::{Hidden, Residents};
use crate::surrogates::tasks::Surrogates;
use ahead::Ahead;
use dunlin_cluster::relocation::Now;
use dunlin_nest::{Nest, Response};
use dunlin_pager::server::ImageStore;
use dunlin_pager::spaces::Pager;
use dunlin_process::files::NestFiles;
use dunlin_process::tracee::install::{Installer, Verdict};
use dunlin_proto::ids::{Modulus, MoveId, Pid, Slot};
use links::Links;
use messages::{MoveEvent, MoveThread};
use orphans::Commits;
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;
use transfer::Transfers;

/// The parts that a [`Mover`] uses, beside the [`Basics`].
pub struct Parts {
    /// The streams and terminals of runs.
    pub streams: Arc<dyn Streams>,
    /// Steers the packets of sockets that move.
    pub edge: Edge,
    /// The shared memory that processes on several nodes use.
    pub segments: Arc<Sharing>,
    /// The pipes and sockets that processes on several nodes use.
    pub relays: Arc<Relays>,
    /// Takes the processes that have arrived.
    pub arrivals: Arc<Arrivals>,
    /// Takes the images of processes that have left.
    pub keepers: Keepers,
    /// Knows which surrogates are needed.
    pub relatives: Arc<Relatives>,
    /// Passes on the ends of processes that have moved.
    pub ends: Arc<Ends>,
}

/// Moves processes to this node and away from it.
pub struct Mover {
    here: Slot,
    config: Arc<NodeConfig>,
    nest: Nest,
    peers: Arc<Peers>,
    exits: Arc<Exits>,
    hidden: Arc<Hidden>,
    residents: Arc<Residents>,
    surrogates: Arc<Surrogates>,
    job_control: Arc<JobControl>,
    home: Arc<Home>,
    introductions: Arc<Introductions>,
    busy: Arc<Busy>,
    images: ImageStore,
    pager: Pager,
    installer: Arc<Installer>,
    streams: Arc<dyn Streams>,
    edge: Edge,
    segments: Arc<Sharing>,
    relays: Arc<Relays>,
    arrivals: Arc<Arrivals>,
    keepers: Keepers,
    relatives: Arc<Relatives>,
    ends: Arc<Ends>,

    ahead: Ahead,
    links: Links,
    transfers: Transfers,
    takers: locks::Takers,
    /// The threads of the moves away from this node.
    sources: Mutex<BTreeMap<MoveId, MoveThread>>,
    /// The threads of the moves to this node.
    destinations: Mutex<BTreeMap<MoveId, MoveThread>>,
    /// Whether this node takes no processes in.
    is_closed: AtomicBool,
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
    pub fn new(basics: &Basics, parts: Parts) -> Arc<Mover> {
        Arc::new_cyclic(|me| Mover {
            here: Slot(basics.config.slot),
            config: basics.config.clone(),
            nest: basics.nest.clone(),
            peers: basics.peers.clone(),
            exits: basics.exits.clone(),
            hidden: basics.hidden.clone(),
            residents: basics.residents.clone(),
            surrogates: basics.surrogates.clone(),
            job_control: basics.job_control.clone(),
            home: basics.home.clone(),
            introductions: basics.introductions.clone(),
            busy: basics.busy.clone(),
            images: basics.images.clone(),
            pager: basics.pager.clone(),
            installer: basics.installer.clone(),
            streams: parts.streams,
            edge: parts.edge,
            segments: parts.segments,
            relays: parts.relays,
            arrivals: parts.arrivals,
            keepers: parts.keepers,
            relatives: parts.relatives,
            ends: parts.ends,
            ahead: Ahead::default(),
            links: Links::new(basics.peers.clone()),
            transfers: Transfers::default(),
            takers: locks::Takers::default(),
            sources: Mutex::default(),
            destinations: Mutex::default(),
            is_closed: AtomicBool::default(),
            commits: Commits::default(),
            started: Instant::now(),
            me: me.clone(),
        })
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

    /// Whether this node refuses all processes that want to come.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// The monotonic time since the start, which the state machines count in.
    fn now(&self) -> Now {
        self.started.elapsed()
    }

    /// The cluster's modulus.
    fn modulus(&self) -> Modulus {
        Modulus(self.config.modulus)
    }

    fn nest_files(&self) -> NestFiles<'_> {
        NestFiles::new(self.nest.root(), &self.config.shared)
    }

    /// Opens a namespace of the nest, by its name in /proc.
    fn namespace(&self, name: &str) -> std::io::Result<std::fs::File> {
        std::fs::File::open(format!("/proc/{}/ns/{name}", self.nest.init_pid()))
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
