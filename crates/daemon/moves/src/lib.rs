//! Moves processes between nodes: drives the state machines of the move protocol (`dunlin_cluster::relocation`) with
//! real processes.
//!
//! The [`Mover`] is the source of moves, and the [`Destination`] takes processes in. What outlasts a move belongs to
//! other parts: [`dunlin_tasks::home`], [`crate::memory`], [`crate::relatives`] and [`crate::ends`].
//!
//! Each move has one thread at its [`source`] and one at its [`destination`], because ptrace(2) binds a process to a
//! thread. The home decides where its messages arrive ([`router`]). [`recovery`] continues the moves of an earlier
//! daemon. [`parts`] lists what follows the processes. Only the state machines decide which copy of a process may run.
//!
//! A program that sleeps has one node as its source and its destination, with one of the [`checkpoints`] in between. See [`sleepers`].
//! One that runs on after its checkpoint can be restored on any node. See [`points`].

mod asker;
mod attempts;
mod binds;
mod checkpoints;
mod commits;
mod destination;
pub mod ends;
mod error;
mod failover;
mod files;
mod kept_images;
mod leftovers;
mod lifecycle;
mod links;
pub mod machine;
mod memory;
mod outcome;
mod own_files;
mod parts;
mod payload;
mod points;
mod precopy;
mod preflight;
mod records;
mod recovery;
mod relatives;
mod requests;
mod router;
mod shared_paths;
mod sleepers;
mod source;
mod threads;
mod turns;
mod upkeep;

pub use asker::Asker;
pub use asker::of_another_user;
pub use checkpoints::{no_checkpoint, remove_checkpoints};
pub(crate) use commits::Commits;
pub use destination::Destination;
pub use files::SharedFiles;
pub use lifecycle::MovesSubsystem;
pub use memory::borrowing::{GetShortfalls, Shortfall};
pub use outcome::{MoveOutcome, Report, Reporter};
pub use own_files::OwnFiles;
pub use points::{Restoration, RestorePoints, Saved};
pub use preflight::{Group, Preflight};
pub use router::Router;
pub use sleepers::Sleepers;
pub use source::{Bedfellows, Mover};
pub(crate) use upkeep::TICK;

use crate::ends::ExitForwarder;
use crate::memory::Arrivals;
use crate::memory::Keepers;
use crate::relatives::Relatives;
use dunlin_nest::Nest;
use dunlin_network::NetworkSubsystem;
use dunlin_peers::transfer;
use dunlin_relays::Relays;
use dunlin_relays::streams::{Streams, Terminals};
use dunlin_runs::catalog::Catalog;
use dunlin_shm::SharedMemory;
use dunlin_storage::roots::FileRoots;
use dunlin_storage::volumes::Volumes;
use std::fs::File;
use std::io;
use std::sync::Arc;

/// The number of seccomp filters that every process of the nest inherits from init.
const NEST_FILTERS: usize = 1;
/// The largest number of descriptors that the daemon has open for each process of a move.
const FILES_PER_PROCESS: usize = 8;

/// What moves need of the daemon, beside the [`dunlin_tasks::Tasks`]. Only constructors see this struct.
pub(crate) struct Needs {
    /// The file roots of processes.
    pub roots: Arc<FileRoots>,
    /// The directories that follow programs.
    pub volumes: Arc<Volumes>,
    /// The small files that follow runs in a drain.
    pub own_files: Arc<OwnFiles>,
    /// The rows of runs.
    pub catalog: Arc<Catalog>,
    /// The pipes of runs.
    pub streams: Arc<Streams>,
    /// The terminals of runs.
    pub terminals: Arc<Terminals>,
    /// Steers the packets of sockets that move, and has the private networks of containers.
    pub network: Arc<NetworkSubsystem>,
    /// The shared memory that processes on several nodes use.
    pub segments: Arc<SharedMemory>,
    /// The pipes and sockets that processes on several nodes use.
    pub relays: Arc<Relays>,
    /// Takes the processes that have arrived.
    pub arrivals: Arc<Arrivals>,
    /// Takes the images of processes that have left.
    pub keepers: Arc<Keepers>,
    /// Knows which surrogates are needed.
    pub relatives: Arc<Relatives>,
    /// Passes on the ends of processes that have moved.
    pub ends: Arc<ExitForwarder>,
    /// The programs that sleep here.
    pub checkpoints: Arc<checkpoints::Checkpoints>,
    /// The semaphore sets and message queues.
    pub ipc: Arc<dunlin_ipc::IpcSubsystem>,
}

/// Opens a namespace of the nest, by its name in /proc.
fn namespace(nest: &Nest, name: &str) -> io::Result<File> {
    File::open(format!("/proc/{}/ns/{name}", nest.init_pid()))
}
