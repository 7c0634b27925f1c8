//! The state that all moves of a node share, and the parts of the daemon that they use.

use crate::basics::Basics;
use crate::config::NodeConfig;
use crate::ends::Ends;
use crate::home::Home;
use crate::home::introductions::Introductions;
use crate::memory::{Arrivals, Keepers};
use crate::moves::ahead::Ahead;
use crate::moves::links::Links;
use crate::moves::locks::Takers;
use crate::moves::run_streams::Streams;
use crate::moves::threads::MoveThread;
use crate::moves::transfer::Transfers;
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
use dunlin_cluster::relocation::Now;
use dunlin_nest::{Nest, Response};
use dunlin_pager::server::ImageStore;
use dunlin_pager::spaces::Pager;
use dunlin_process::files::NestFiles;
use dunlin_process::tracee::install::{Installer, Verdict};
use dunlin_proto::ids::{Modulus, MoveId, Pid, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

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
    pub(super) here: Slot,
    pub(super) config: Arc<NodeConfig>,
    pub(super) nest: Nest,
    pub(super) peers: Arc<Peers>,
    pub(super) exits: Arc<Exits>,
    pub(super) hidden: Arc<Hidden>,
    pub(super) residents: Arc<Residents>,
    pub(super) surrogates: Arc<Surrogates>,
    pub(super) job_control: Arc<JobControl>,
    pub(super) home: Arc<Home>,
    pub(super) introductions: Arc<Introductions>,
    pub(super) busy: Arc<Busy>,
    pub(super) images: ImageStore,
    pub(super) pager: Pager,
    pub(super) installer: Arc<Installer>,
    pub(super) streams: Arc<dyn Streams>,
    pub(super) edge: Edge,
    pub(super) segments: Arc<Sharing>,
    pub(super) relays: Arc<Relays>,
    pub(super) arrivals: Arc<Arrivals>,
    pub(super) keepers: Keepers,
    pub(super) relatives: Arc<Relatives>,
    pub(super) ends: Arc<Ends>,

    pub(super) ahead: Ahead,
    pub(super) links: Links,
    pub(super) transfers: Transfers,
    pub(super) takers: Takers,
    /// The threads of the moves away from this node.
    pub(super) sources: Mutex<BTreeMap<MoveId, MoveThread>>,
    /// The threads of the moves to this node.
    pub(super) destinations: Mutex<BTreeMap<MoveId, MoveThread>>,
    /// Whether this node takes no processes in.
    is_closed: AtomicBool,
    /// The moves from and to this node that are known to be committed.
    pub(super) commits: Mutex<BTreeSet<MoveId>>,
    started: Instant,
    pub(super) me: Weak<Mover>,
}

/// The number of seccomp filters that every process of the nest inherits from init.
pub(super) const NEST_FILTERS: usize = 1;
/// The largest number of descriptors that the daemon has open for each process of a move.
pub(super) const FILES_PER_PROCESS: usize = 8;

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
            takers: Takers::default(),
            sources: Mutex::default(),
            destinations: Mutex::default(),
            is_closed: AtomicBool::default(),
            commits: Mutex::default(),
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

    /// Whether a task that init has reaped was only a surrogate that a move has replaced. Its process lives on.
    pub fn has_replaced(&self, pid: Pid) -> bool {
        self.surrogates.was_replaced(pid)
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
    pub(super) fn now(&self) -> Now {
        self.started.elapsed()
    }

    /// The cluster's modulus.
    pub(super) fn modulus(&self) -> Modulus {
        Modulus(self.config.modulus)
    }

    pub(super) fn nest_files(&self) -> NestFiles<'_> {
        NestFiles::new(self.nest.root(), &self.config.shared)
    }

    /// Opens a namespace of the nest, by its name in /proc.
    pub(super) fn namespace(&self, name: &str) -> std::io::Result<std::fs::File> {
        std::fs::File::open(format!("/proc/{}/ns/{name}", self.nest.init_pid()))
    }

    pub(super) fn arc(&self) -> Arc<Mover> {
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
