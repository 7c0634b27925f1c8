//! Moves processes between nodes: drives the state machines of the move protocol (`dunlin_cluster::relocation`) with
//! real processes.
//!
//! The [`Mover`] is the source of moves, and the [`Destination`] takes processes in. What outlasts a move belongs to
//! other parts: [`crate::home`], [`crate::memory`], [`crate::relatives`] and [`crate::ends`].
//!
//! Each move has one thread at its [`source`] and one at its [`destination`], because ptrace(2) binds a process to a
//! thread. The home decides where its messages arrive ([`router`]). [`recovery`] continues the moves of an earlier
//! daemon. [`parts`] lists what follows the processes. Only the state machines decide which copy of a process may run.

mod ahead;
mod asker;
mod attempts;
mod commits;
mod destination;
mod error;
mod examiner;
mod files;
mod hints;
mod kept_images;
mod lasting;
mod leftovers;
mod links;
pub mod machine;
mod outcome;
mod parts;
mod payload;
mod records;
mod recovery;
mod requests;
mod router;
mod shared_paths;
mod source;
mod threads;
mod transfer;
mod upkeep;

pub use asker::Asker;
pub(crate) use asker::of_another_user;
pub use commits::Commits;
pub use destination::Destination;
pub use examiner::Examiner;
pub use files::SharedFiles;
pub use outcome::{MoveOutcome, Report, Reporter};
pub use recovery::Recovery;
pub use router::Router;
pub use source::Mover;
pub(crate) use upkeep::TICK;

use crate::basics::Basics;
use crate::catalog::Catalog;
use crate::ends::Ends;
use crate::memory::Arrivals;
use crate::memory::Keepers;
use crate::network::edge::Edge;
use crate::peers::Services;
use crate::relatives::Relatives;
use crate::relays::Relays;
use crate::roots::FileRoots;
use crate::segments::Sharing;
use crate::streams::{Streams, Terminals};
use crate::volumes::Volumes;
use dunlin_nest::Nest;
use std::fs::File;
use std::io;
use std::sync::Arc;

/// The number of seccomp filters that every process of the nest inherits from init.
const NEST_FILTERS: usize = 1;
/// The largest number of descriptors that the daemon has open for each process of a move.
const FILES_PER_PROCESS: usize = 8;

/// What moves need of the daemon, beside the [`Basics`]. Only constructors see this struct.
pub struct Needs {
    /// The file roots of processes.
    pub roots: Arc<FileRoots>,
    /// The directories that follow programs.
    pub volumes: Arc<Volumes>,
    /// The rows of runs.
    pub catalog: Arc<Catalog>,
    /// The pipes of runs.
    pub streams: Arc<Streams>,
    /// The terminals of runs.
    pub terminals: Arc<Terminals>,
    /// Steers the packets of sockets that move.
    pub edge: Edge,
    /// The shared memory that processes on several nodes use.
    pub segments: Arc<Sharing>,
    /// The pipes and sockets that processes on several nodes use.
    pub relays: Arc<Relays>,
    /// Takes the processes that have arrived.
    pub arrivals: Arc<Arrivals>,
    /// Takes the images of processes that have left.
    pub keepers: Arc<Keepers>,
    /// Knows which surrogates are needed.
    pub relatives: Arc<Relatives>,
    /// Passes on the ends of processes that have moved.
    pub ends: Arc<Ends>,
    /// Has the deputy's adjustments applied when their processes end.
    pub watch_deputy: Arc<dyn Fn() -> io::Result<()> + Send + Sync>,
}

/// What this module adds to a daemon. Each user takes what it needs, and none keeps this struct.
pub struct Built {
    /// Moves processes away.
    pub mover: Arc<Mover>,
    /// Takes processes in.
    pub destination: Arc<Destination>,
    /// Finds obstacles.
    pub examiner: Arc<Examiner>,
    /// Carries the messages of moves and of the home.
    pub router: Arc<Router>,
    /// Knows which moves are committed.
    pub commits: Arc<Commits>,
    /// Knows which files the nodes share.
    pub files: Arc<SharedFiles>,
    /// Continues the moves of an earlier daemon.
    pub recovery: Arc<Recovery>,
}

/// Builds the parts that move processes, and registers their requests. They send nothing before [`Recovery::recover`].
pub fn build(basics: &Basics, needs: &Needs, services: &mut Services) -> Built {
    let router = Router::new(basics, needs);
    let commits = Commits::new(basics, router.clone());
    let files = SharedFiles::new(basics, needs.roots.clone());
    let parts = Arc::new(parts::Parts::new(basics, needs, &router));
    let examiner = Examiner::new(basics, needs, files.clone());
    let leftovers = leftovers::Leftovers::new(basics, needs);
    let upkeep = upkeep::Upkeep::new(basics, needs, router.clone(), commits.clone(), parts.clone());
    let destination = Destination::new(
        basics,
        needs,
        router.clone(),
        commits.clone(),
        files.clone(),
        leftovers.clone(),
        parts.clone(),
    );
    commits.serve_peers(services);
    files.serve_peers(services);
    parts.serve_peers(services);
    destination.serve_peers(services);
    let mover = Mover::new(
        basics,
        needs,
        (router.clone(), commits.clone()),
        files.clone(),
        examiner.clone(),
        upkeep.clone(),
        parts,
    );
    let recovery = Recovery::new(
        basics,
        needs,
        router.clone(),
        leftovers,
        mover.clone(),
        destination.clone(),
        upkeep,
    );
    Built {
        mover,
        destination,
        examiner,
        router,
        commits,
        files,
        recovery,
    }
}

/// Opens a namespace of the nest, by its name in /proc.
fn namespace(nest: &Nest, name: &str) -> io::Result<File> {
    File::open(format!("/proc/{}/ns/{name}", nest.init_pid()))
}
