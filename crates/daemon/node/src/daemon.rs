//! The daemon of a node, `dunlin node`: its start, its end, and the threads in between.
//!
//! It uses plain threads and blocking calls (docs/design/daemon.md), because ptrace(2) binds a process to a thread,
//! page faults need low latency, and peers are few.
//!
//! At most one daemon serves a state directory. However a daemon ends, the nest and all programs in it stay as they
//! are, and the next daemon takes them over. A daemon is ready when its control socket answers.

pub mod applied;
mod assembly;
mod ending;
pub(crate) mod events;
mod inbound;
mod membership;
mod place;
pub mod review;
mod shutdown;
mod startup;
mod witness;

pub use shutdown::shut_down;

use crate::node::Node;
use dunlin_nest::{Nest, NestError};
use dunlin_network::datapath::{Datapath, EdgeError};
use dunlin_peers::config::NodeConfig;
use dunlin_peers::config::make_private;
use dunlin_peers::members::{MembersError, Membership};
use dunlin_proto::ids::Slot;
use dunlin_sys::{open_files, termination};
use place::{Acceptor, StateDir};
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use std::io;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Why a daemon did not start, or has ended.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// Another daemon serves this state directory.
    #[error("a daemon already serves {state_dir}; hint: `dunlin lab status`, or see daemon.pid there")]
    Busy {
        /// The state directory.
        state_dir: PathBuf,
    },
    /// A system call failed at the start. The nest may have been started, and stays.
    #[error("{what}: {source}")]
    Io {
        /// What the daemon tried to do.
        what: String,
        /// The error of the system call.
        source: io::Error,
    },
    /// The node does not know its cluster.
    #[error(transparent)]
    Members(#[from] MembersError),
    /// The nest could not be started or reached.
    #[error(transparent)]
    Nest(#[from] NestError),
    /// The nest's network could not be set up. The nest stays.
    #[error("{0}; hint: `dunlin doctor` tells what is missing")]
    Datapath(#[from] EdgeError),
    /// The nest has ended, and with it every program in it.
    #[error("the nest has ended, and all programs in it; hint: see init.log in {state_dir}")]
    NestGone {
        /// The node's state directory.
        state_dir: PathBuf,
    },
}

/// The environment variable that makes the daemon kill itself after a number of steps, for tests. See
/// [`dunlin_sys::fuse`].
pub const FUSE: &str = "DUNLIN_FUSE";

/// Whether a daemon can do without the network, and its port for other nodes.
enum Network {
    Needed(TcpListener),
    /// The machine shuts down. Its programs must end in order, also if devices and addresses are gone.
    Optional(Option<TcpListener>),
}

/// A running daemon. [`Daemon::stop`] ends it.
struct Daemon {
    node: Arc<Node>,
    place: StateDir,
    control: Acceptor,
    /// `None` if the daemon has no network.
    peers: Option<Acceptor>,
    /// An eventfd that is readable when the nest has ended.
    nest_gone: Arc<OwnedFd>,
}

/// Runs a daemon until SIGTERM, SIGINT, or the end of the nest. After a signal the nest stays.
pub fn run(config: NodeConfig) -> Result<(), DaemonError> {
    if Slot(config.slot).is_witness() {
        return witness::run(config);
    }
    let state_dir = config.state_dir.clone();
    let exe = std::env::current_exe().map_err(io_error("this program's own file"))?;
    if let Some(steps) = std::env::var(FUSE).ok().and_then(|steps| steps.parse().ok()) {
        dunlin_sys::fuse::light(steps);
    }
    let place = StateDir::claim(&state_dir)?;
    let listener = place::await_address(config.listen)?;
    let terminated = termination::watch().map_err(io_error("catching SIGTERM"))?;
    let daemon = Daemon::start(config, &exe, place, Network::Needed(listener))?;
    daemon
        .node
        .policy
        .supervisor
        .begin()
        .map_err(io_error("watching services"))?;
    daemon.node.runs.names.begin().map_err(io_error("watching names"))?;
    crate::control::reboots::begin(&daemon.node).map_err(io_error("watching reboots"))?;
    daemon
        .node
        .moves
        .sleepers
        .begin()
        .map_err(io_error("waking programs"))?;
    let mut polled = [
        PollFd::new(&terminated, PollFlags::IN),
        PollFd::new(&*daemon.nest_gone, PollFlags::IN),
    ];
    while poll(&mut polled, None).is_err() {}
    let nest_gone = polled[1].revents().contains(PollFlags::IN);
    if nest_gone {
        daemon.stop(ending::finish_output);
        Err(DaemonError::NestGone { state_dir })
    } else {
        daemon.stop(ending::finish_all);
        Ok(())
    }
}

/// The limit for malloc arenas. Each move has threads of its own, which need a few MiB each, but few allocate at the
/// same time.
const MAX_ARENAS: i32 = 4;

impl Daemon {
    /// Starts the daemon. When this returns, peers and callers are answered. If there is no nest, `exe init` is run to
    /// make one.
    fn start(config: NodeConfig, exe: &Path, place: StateDir, network: Network) -> Result<Daemon, DaemonError> {
        dunlin_sys::allocator::limit_arenas(MAX_ARENAS);
        make_private("disk_dir", &config.disk_dir).map_err(io_error("the node's disk"))?;
        let (members, identity) = Membership::load(&config)?;
        let members = Arc::new(members);
        let mut blueprint = config.blueprint();
        if blueprint.has_shm_service
            && let Err(error) = dunlin_files::shm::service::probe()
        {
            tracing::warn!(%error, "/dev/shm has no shm service");
            blueprint.has_shm_service = false;
        }
        let (nest, nest_events) = Nest::open(&blueprint, exe)?;
        if let Err(error) = applied::note(&config, nest.init_pid()) {
            tracing::warn!(%error, "`dunlin doctor` will not know which settings are in effect");
        }
        // Raise the limit only now: programs of a new nest inherit the limit that this daemon was started with.
        open_files::raise_limit();
        open_files::grow_table();
        if let Err(error) = dunlin_sys::holders::prepare() {
            tracing::warn!(%error, "moves will miss the holders of a file that /proc does not show");
        }
        let nest_gone = eventfd(0, EventfdFlags::CLOEXEC).map_err(|e| io_error("an eventfd")(e.into()))?;
        let nest_gone = Arc::new(nest_gone);
        let (datapath, listener) = match (Datapath::open(&config, &members, &nest), network) {
            (datapath, Network::Needed(listener)) => (datapath?, Some(listener)),
            (Ok(datapath), Network::Optional(listener)) => (datapath, listener),
            (Err(error), Network::Optional(_)) => {
                tracing::warn!(%error, "the nest's network stays as it is");
                (Datapath::none(), None)
            }
        };
        let build = || {
            let (tasks, watched_ends) = assembly::tasks(config, members, &identity, nest)?;
            let node = assembly::assemble(tasks, datapath, exe)?;
            startup::start(&node, watched_ends, nest_events, nest_gone.clone()).map(|()| node)
        };
        let node = build().map_err(io_error("the nest"))?;
        let peers = listener.map(|listener| serve_peers(listener, &node)).transpose();
        let peers = peers.map_err(io_error("serving peers"))?;
        membership::keep_entering(&node).map_err(io_error("entering the cluster"))?;
        node.drain.start().map_err(io_error("entering the cluster"))?;
        let served = node.clone();
        let control = Acceptor::control(place.control_socket()?, move |visit| {
            crate::control::serve(&served, visit)
        });
        let control = control.map_err(io_error("serving control.sock"))?;
        tracing::info!("node {} serves on {}", node.tasks.config.name, node.tasks.config.listen);
        Ok(Daemon {
            node,
            place,
            control,
            peers,
            nest_gone,
        })
    }

    /// The parts of the daemon.
    fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Ends the daemon after `finish`, during which other nodes are still served. The nest stays.
    fn stop(self, finish: fn(&Node)) {
        self.control.stop();
        finish(&self.node);
        self.peers.into_iter().for_each(Acceptor::stop);
        // Dropping the parts would take their locks, which stopped threads may hold.
        std::mem::forget(self.node);
        self.place.leave();
    }
}

fn serve_peers(listener: TcpListener, node: &Arc<Node>) -> io::Result<Acceptor> {
    let (peers, node) = (node.tasks.peers.clone(), node.clone());
    Acceptor::peers(listener, peers, move |stream, place| {
        inbound::serve(&node, stream, place)
    })
}

fn io_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> DaemonError {
    let what = what.into();
    move |source| DaemonError::Io { what, source }
}
