//! The daemon of a node, `dunlin node`: its start, its end, and the threads in between.
//!
//! It uses plain threads and blocking calls (docs/design/daemon.md), because ptrace(2) binds a process to a thread,
//! page faults need low latency, and peers are few.
//!
//! At most one daemon serves a state directory. However a daemon ends, the nest and all programs in it stay as they
//! are, and the next daemon takes them over. A daemon is ready when its control socket answers.

pub mod applied;
mod ending;
pub(crate) mod events;
mod inbound;
mod place;
pub mod review;
mod shutdown;
mod witness;

pub use crate::node::Node;
pub use shutdown::shut_down;

use crate::balance::{Balance, mark};
use crate::containers::Containers;
use crate::control::draining;
use crate::launcher::Launcher;
use crate::supervisor::Supervisor;
use dunlin_ipc::Ipc;
use dunlin_ipc::queues::Queues;
use dunlin_moves::ends::ExitForwarder;
use dunlin_moves::failover::Failover;
use dunlin_moves::memory::{Arrivals, Keepers, advice};
use dunlin_moves::relatives::Relatives;
use dunlin_moves::{Built, Needs, Recovery, machine};
use dunlin_nest::{Nest, NestError, NestEvent};
use dunlin_network::datapath::{Datapath, EdgeError, announce, gateway};
use dunlin_network::names;
use dunlin_network::ports::{self, Ports};
use dunlin_peers::config::NodeConfig;
use dunlin_peers::config::make_private;
use dunlin_peers::consensus::{Consensus, HeartbeatThread};
use dunlin_peers::events::Events;
use dunlin_peers::exports::Exports;
use dunlin_peers::members::{MembersError, Membership};
use dunlin_peers::timers;
use dunlin_peers::{Peers, RequestHandlers};
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::members::Members;
use dunlin_relays::Relays;
use dunlin_relays::streams;
use dunlin_runs::catalog::Catalog;
use dunlin_runs::locator::Locator;
use dunlin_runs::names::RunNames;
use dunlin_runs::signals::{self, Signals};
use dunlin_shm::SharedMemory;
use dunlin_storage::roots::FileRoots;
use dunlin_storage::volumes::Volumes;
use dunlin_sys::{open_files, termination};
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Calls;
use dunlin_tasks::home::Home;
use dunlin_tasks::processes::exits::Exits;
use dunlin_tasks::processes::{LostPorts, NestProc, fence};
use dunlin_transport::Identity;
use events::Workers;
use place::{Acceptor, StateDir};
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use std::io;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// When the connections of a node that has left the cluster are closed.
const CLOSE_AFTER: Duration = Duration::from_millis(500);
/// How often a node on which the others do not count tries to change that.
const ENTER_EVERY: Duration = Duration::from_millis(500);
/// The pause after the register could not be told whether this node is drained.
const PUBLISH_AGAIN_AFTER: Duration = Duration::from_secs(3);
/// How long to wait for the exit status, from PID 1, of a run that ended while there was no daemon.
const WORD_WITHIN: Duration = Duration::from_secs(3);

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
    daemon.node.supervisor.begin().map_err(io_error("watching services"))?;
    daemon.node.run_names.begin().map_err(io_error("watching names"))?;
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
        let place_in_cluster = (members, identity);
        let node = assemble(
            config,
            place_in_cluster,
            (nest, exe),
            datapath,
            nest_events,
            nest_gone.clone(),
        );
        let node = node.map_err(io_error("the nest"))?;
        let peers = listener.map(|listener| serve_peers(listener, &node)).transpose();
        let peers = peers.map_err(io_error("serving peers"))?;
        enter(&node);
        timers::every("enter", &node, ENTER_EVERY, |node| enter(node)).map_err(io_error("entering the cluster"))?;
        let publish = |node: &Arc<Node>| {
            let has_failed = !node.consensus.is_away() && draining::follow_mark(node).is_err();
            Some(if has_failed { PUBLISH_AGAIN_AFTER } else { ENTER_EVERY })
        };
        timers::repeat("mark", &node, ENTER_EVERY, publish).map_err(io_error("entering the cluster"))?;
        // `dunlin status` names a disk that fails.
        let settle = |node: &Arc<Node>| drop(mark::settle(&node.config));
        timers::every("store mark", &node, PUBLISH_AGAIN_AFTER, settle).map_err(io_error("the node's disk"))?;
        let served = node.clone();
        let control = Acceptor::control(place.control_socket()?, move |visit| {
            crate::control::serve(&served, visit)
        });
        let control = control.map_err(io_error("serving control.sock"))?;
        tracing::info!("node {} serves on {}", node.config.name, node.config.listen);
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
    let (peers, node) = (node.peers.clone(), node.clone());
    Acceptor::peers(listener, peers, move |stream, place| {
        inbound::serve(&node, stream, place)
    })
}

/// Connects the parts of the daemon, and takes over what an earlier daemon has left.
fn assemble(
    config: NodeConfig,
    (members, identity): (Arc<Membership>, Identity),
    (nest, exe): (Nest, &Path),
    datapath: Datapath,
    nest_events: Receiver<NestEvent>,
    nest_gone: Arc<OwnedFd>,
) -> io::Result<Arc<Node>> {
    let config = Arc::new(config);
    let proc = || NestProc::open(nest.root());
    let events = Events::open(&config, &members);
    let peers = Arc::new(Peers::new(&config, members, &identity, dunlin_sys::random()));
    // The ends wait in this channel until the workers start.
    let (ended, watched_ends) = channel();
    let exits = Exits::start(proc()?, move |pid, status| {
        let _ = ended.send((pid, status));
    })?;
    if let Err(why) = machine::furnish(&config, &nest) {
        tracing::warn!("/proc/cpuinfo in the nest shows all features of the CPU: {why}");
    }
    let tasks = Tasks::new(config.clone(), nest.clone(), peers.clone(), events.clone(), exits)?;
    let exports = Exports::new(nest.clone(), peers.clone());
    let queues = Queues::start(&tasks, exports.clone())?;
    let custody = queues.custody.clone();
    let roots = FileRoots::restore(&tasks, exe)?;
    let relays = Relays::restore(&tasks, exports.clone(), queues.clone(), roots.clone())?;
    let segments = SharedMemory::start(&tasks, exe, relays.barriers())?;
    let arrivals = Arrivals::new(&tasks);
    let relatives = Relatives::new(&tasks, arrivals.clone());
    let catalog = Catalog::open(&tasks)?;
    let ends = ExitForwarder::new(&tasks, catalog.clone(), arrivals.clone(), relatives.clone());
    let mut handlers = RequestHandlers::default();
    catalog.serve_peers(&mut handlers);
    tasks.quotas.serve_peers(&mut handlers);
    roots.serve_peers(&mut handlers);
    let streams::Built {
        logs,
        runs,
        streams,
        terminals,
    } = streams::build(&tasks, relays.clone(), catalog.clone(), &mut handlers)?;
    let consensus = Consensus::new(
        config.clone(),
        peers.clone(),
        HeartbeatThread::Init(nest.clone()),
        events.clone(),
    )?;
    let volumes = Volumes::new(
        &tasks,
        consensus.clone(),
        (catalog.clone(), roots.clone()),
        &mut handlers,
    );
    let lost_ports = Arc::<LostPorts>::default();
    let locator = Locator::new(&tasks, runs.clone(), catalog.clone(), lost_ports.clone());
    let counted = segments.clone();
    let ipc = Ipc::new(
        &tasks,
        &locator,
        exports,
        &queues,
        consensus.clone(),
        Box::new(move |ids| counted.attachments(ids)),
    );
    let clients = ipc.clients.clone();
    let needs = Needs {
        custody: custody.clone(),
        watch_deputy: Arc::new(move || clients.export()),
        volumes: volumes.clone(),
        roots: roots.clone(),
        catalog: catalog.clone(),
        streams: streams.clone(),
        terminals: terminals.clone(),
        datapath: datapath.clone(),
        segments: segments.clone(),
        relays: relays.clone(),
        arrivals: arrivals.clone(),
        keepers: Arc::new(Keepers::new(&tasks, arrivals.clone())),
        relatives: relatives.clone(),
        ends: ends.clone(),
    };
    let Built {
        mover,
        destination,
        preflight,
        router,
        commits,
        files,
        recovery,
    } = dunlin_moves::build(&tasks, &needs, &mut handlers);
    let failover = Failover::new(
        &tasks,
        arrivals.clone(),
        relatives.clone(),
        router.clone(),
        commits.clone(),
    );
    let gateways = config.network.as_ref().map(|network| network.gateway.clone());
    let ports = Ports::start(
        peers.clone(),
        datapath.clone(),
        gateways.unwrap_or_default(),
        events.clone(),
        proc()?,
        lost_ports,
    )?;
    let signals = Signals::new(&tasks, locator.clone(), runs.clone());
    let answerers = [
        Some(signals::notified::handler(signals.clone())),
        Some(dunlin_tasks::calls::escorts::handler(nest.clone())),
        Some(advice::handler(&tasks, segments.clone())),
        Some(dunlin_shm::notified::handler(segments.clone())),
        Some(dunlin_moves::memory::copies::handler(&tasks)),
        Some(relays.watch_handler()),
        Some(dunlin_storage::syncs::handler(&roots)),
        Some(dunlin_storage::locks::handler(&nest, &roots)?),
        ports.clone().map(ports::notified::handler),
    ];
    let answerers = answerers.into_iter().flatten().chain(ipc.handlers()).collect();
    let balance = Balance::new(
        &tasks,
        locator.clone(),
        segments.clone(),
        datapath.clone(),
        (mover.clone(), preflight.clone()),
        destination.clone(),
        roots.clone(),
    )?;
    let containers = Containers::new(&tasks, (catalog.clone(), roots.clone()), volumes.clone(), &mut handlers);
    let launcher = Launcher::new(
        &tasks,
        runs.clone(),
        catalog.clone(),
        volumes.clone(),
        containers.clone(),
        destination.clone(),
    );
    let run_names = RunNames::new(tasks.peers.clone(), consensus.clone(), catalog.clone(), locator.clone());
    run_names.serve_peers(&mut handlers);
    let supervisor = Supervisor::new(
        &tasks,
        consensus.clone(),
        (catalog.clone(), locator.clone()),
        launcher.clone(),
        (roots.clone(), files.clone()),
    );
    supervisor.serve_peers(&mut handlers);
    let proc = proc()?;
    let node = Arc::new(Node {
        awaits_reboot: applied::keys_awaiting_reboot(&config),
        catalog,
        launcher,
        supervisor,
        run_names,
        consensus,
        config,
        calls: Calls::new(&tasks, answerers),
        ipc,
        locator,
        signals,
        datapath,
        ports,
        logs,
        nest,
        peers,
        runs,
        streams,
        terminals,
        proc,
        surrogates: tasks.surrogates,
        exits: tasks.exits,
        hidden: tasks.hidden,
        residents: tasks.residents,
        event_queues: tasks.event_queues,
        images: tasks.images,
        custody,
        segments,
        relays,
        queues,
        arrivals,
        relatives,
        ends,
        failover,
        mover,
        destination,
        preflight,
        router,
        files,
        roots,
        volumes,
        containers,
        balance,
        events,
    });
    let weak = Arc::downgrade(&node);
    node.locator.find_dependencies_by(Box::new(move |rows| {
        if let Some(node) = weak.upgrade() {
            crate::control::dependencies::fill_in(&node, rows);
        }
    }));
    // The move of an earlier daemon may wait for a volume.
    node.volumes.begin()?;
    node.peers.serve(inbound::handlers(&node, handlers));
    node.consensus.catch_up();
    commits.restore()?;
    recover(&node, &tasks.home, &recovery)?;
    node.failover.introduce()?;
    announce::start(&node.datapath, &node.peers)?;
    let (datapath, nest, peers) = (&node.datapath, &node.nest, &node.peers);
    gateway::start(&node.config, datapath, nest, peers, &node.events)?;
    names::watch(nest, Arc::downgrade(&node), |node| {
        furnish_names(node, &node.peers.members.table());
    })?;
    follow_members(&node);
    node.consensus.start()?;
    let runs = node.runs.restore()?;
    node.locator.adopt_runs(&runs)?;
    node.terminals.start()?;
    let workers = Workers::start(&node, watched_ends)?;
    let untold = node.signals.child_ends.restore()?;
    node.balance.begin()?;
    node.ipc.start()?;
    settle_ended_runs(&node, runs)?;
    let weak = Arc::downgrade(&node);
    dunlin_sys::threads::spawn("nest", move || {
        if events::take(&weak, &workers, untold.into_iter().chain(nest_events)) {
            // The write fails only if the daemon is ending anyway.
            let _ = rustix::io::write(&*nest_gone, &1u64.to_ne_bytes());
        }
    })?;
    Ok(node)
}

/// Has the parts restore their records. Only then do their threads start and the home's messages go out, so that
/// answers find their moves.
fn recover(node: &Node, home: &Home, moves: &Recovery) -> io::Result<()> {
    node.segments.restore(&node.config.state_dir)?;
    moves.recover()?;
    node.segments.follow()?;
    node.relays.resume()?;
    moves.finish()?;
    node.relatives.start()?;
    node.failover.start()?;
    home.carry_out(&*node.router);
    home.send_notices(&*node.router);
    Ok(())
}

/// Has all parts of the daemon follow when nodes join or leave. Some may have done so while this daemon started.
fn follow_members(node: &Arc<Node>) {
    let weak = Arc::downgrade(node);
    let members = &node.peers.members;
    members.watch(move |members| {
        if let Some(node) = weak.upgrade() {
            adapt(&node, members);
            close_others(&node.peers);
        }
    });
    adapt(node, &members.table());
}

fn furnish_names(node: &Node, members: &Members) {
    if let Err(why) = names::furnish(&node.config, members, &node.nest) {
        tracing::warn!("programs in the nest cannot look up all names: {why}");
    }
}

fn adapt(node: &Node, members: &Members) {
    let peers = &node.peers;
    furnish_names(node, members);
    node.roots.follow_members();
    let steered = node.datapath.follow_members().map_err(|error| error.to_string());
    let told = announce::follow_members(&node.datapath, peers).map_err(|error| error.to_string());
    let introduced = node.failover.follow_members().map_err(|error| error.to_string());
    let claimed = node.ports.as_ref().map_or(Ok(()), Ports::follow_members);
    let claimed = claimed.map_err(|error| error.to_string());
    for error in [steered, told, introduced, claimed].into_iter().filter_map(Result::err) {
        tracing::warn!("a part of this node does not know the new members: {error}");
    }
}

/// If the others do not count on this node, has them do so. First, what they have called dead must end.
fn enter(node: &Node) {
    if !node.consensus.is_away() {
        return;
    }
    if let Err(error) = fence::end_fenced(&node.nest, &node.hidden, &node.events) {
        return tracing::error!(%error, "this node cannot return: processes that were called dead have not ended");
    }
    if let Err(error) = node.failover.forget_decisions() {
        return tracing::error!(%error, "this node cannot return: the nest does not store what it has to");
    }
    if let Err(error) = node.consensus.enter() {
        tracing::warn!(error = error.message, "the other nodes do not count on this one yet");
    }
}

/// Closes the connections of nodes that have left. They still get the answer to that.
fn close_others(peers: &Arc<Peers>) {
    let close = |peers: &Arc<Peers>| {
        peers.close_others();
        None
    };
    if let Err(error) = timers::repeat("close", peers, CLOSE_AFTER, close) {
        tracing::warn!(%error, "connections of nodes that have left stay open");
    }
}

/// Settles the runs that have ended while there was no daemon. PID 1 reports their exit status as soon as a daemon
/// listens. If there is no report within [`WORD_WITHIN`], the status is unknown.
fn settle_ended_runs(node: &Arc<Node>, runs: Vec<Pid>) -> io::Result<()> {
    let gone = |node: &Node, pid: &Pid| node.nest.host_pid(*pid).is_ok_and(|found| found.is_none());
    let silent: Vec<Pid> = runs.into_iter().filter(|pid| gone(node, pid)).collect();
    timers::repeat("settle", node, WORD_WITHIN, move |node| {
        for pid in &silent {
            if let Some(run) = node.runs.of(*pid).filter(|_| gone(node, pid)) {
                node.launcher.ended(&run, *pid, ExitStatus::Unknown);
            }
        }
        None
    })
}

fn io_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> DaemonError {
    let what = what.into();
    move |source| DaemonError::Io { what, source }
}
