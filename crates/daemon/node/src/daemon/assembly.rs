//! Builds the subsystems, and has the one list of them.

use super::applied;
use crate::drain::Drain;
use crate::node::Node;
use crate::policy::Policy;
use dunlin_ipc::IpcSubsystem;
use dunlin_ipc::queues::Queues;
use dunlin_moves::{MovesSubsystem, machine};
use dunlin_nest::Nest;
use dunlin_network::datapath::Datapath;
use dunlin_network::{Listener, NetworkSubsystem};
use dunlin_peers::Peers;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::events::Events;
use dunlin_peers::members::Membership;
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use dunlin_relays::RelaysSubsystem;
use dunlin_runs::RunsSubsystem;
use dunlin_shm::ShmSubsystem;
use dunlin_storage::StorageSubsystem;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::{Calls, escorts};
use dunlin_tasks::lifecycle::Subsystem;
use dunlin_tasks::processes::NestProc;
use dunlin_tasks::processes::exits::Exits;
use dunlin_transport::Identity;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

/// The ends of watched processes wait here until the workers start.
type WatchedEnds = Receiver<(Pid, ExitStatus)>;

/// Builds what all subsystems share.
pub(super) fn tasks(
    config: NodeConfig,
    members: Arc<Membership>,
    identity: &Identity,
    nest: Nest,
) -> io::Result<(Arc<Tasks>, WatchedEnds)> {
    let config = Arc::new(config);
    let events = Events::open(&config, &members);
    let peers = Arc::new(Peers::new(&config, members, identity, dunlin_sys::random()));
    let (ended, watched_ends) = channel();
    let exits = Exits::start(NestProc::open(nest.root())?, move |pid, status| {
        let _ = ended.send((pid, status));
    })?;
    if let Err(why) = machine::furnish(&config, &nest) {
        tracing::warn!("/proc/cpuinfo in the nest shows all features of the CPU: {why}");
    }
    Ok((Tasks::new(config, nest, peers, events, exits)?, watched_ends))
}

/// `exe` is the program that starts the file service and the shm service.
pub(super) fn assemble(tasks: Arc<Tasks>, datapath: Datapath, exe: &Path) -> io::Result<Arc<Node>> {
    // Relays pass queues on, and the rest of `ipc` comes after them.
    let queues = Queues::start(&tasks, tasks.exports.clone())?;
    let runs = RunsSubsystem::new(&tasks)?;
    let storage = StorageSubsystem::new(&tasks, &runs, exe)?;
    let relays = RelaysSubsystem::new(&tasks, &runs, &storage, queues.clone())?;
    let shm = ShmSubsystem::new(&tasks, exe, relays.relays.barriers())?;
    let segments = shm.segments.clone();
    let ipc = IpcSubsystem::new(&tasks, &runs, queues, Box::new(move |ids| segments.attachments(ids)));
    let forwarder = relays.relays.clone();
    let before_listen = Arc::new(move |listener| match listener {
        Listener::Tcp(address, v6_only) => forwarder.yield_to_listener(address, v6_only),
        Listener::Unix(inode) => forwarder.before_unix_listen(inode),
    });
    let network = NetworkSubsystem::new(&tasks, datapath, before_listen)?;
    let moves = MovesSubsystem::new(&tasks, &runs, &storage, &relays, &shm, &ipc, &network);
    let policy = Policy::new(&tasks, &runs, &storage, &network, &moves)?;

    // A restored move needs those before `moves`. Those after it read the memory of processes, or ask where they are.
    let subsystems: Vec<Arc<dyn Subsystem>> = vec![
        storage.clone(),
        shm.clone(),
        relays.clone(),
        network.clone(),
        moves.clone(),
        runs.clone(),
        ipc,
        policy.clone(),
    ];

    let mut answerers = vec![escorts::handler(tasks.nest.clone())];
    for subsystem in &subsystems {
        answerers.extend(subsystem.call_handlers()?);
    }
    let drain = Drain::new(tasks.clone(), moves.clone(), policy.balance.clone(), subsystems.clone())?;
    let weak = Arc::downgrade(&drain);
    runs.locator.find_dependencies_by(Box::new(move |rows| {
        if let Some(drain) = weak.upgrade() {
            drain.fill_in(rows);
        }
    }));
    Ok(Arc::new(Node {
        awaits_reboot: applied::keys_awaiting_reboot(&tasks.config),
        calls: Calls::new(&tasks, answerers),
        tasks,
        subsystems,
        drain,
        storage,
        shm,
        relays,
        network,
        moves,
        runs,
        policy,
    }))
}
