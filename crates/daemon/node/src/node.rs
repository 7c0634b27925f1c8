//! [`Node`], the struct that holds all parts of a daemon. Only `control` and `daemon` may name it.

use crate::balance::Balance;
use crate::containers::Containers;
use crate::launcher::Launcher;
use crate::supervisor::Supervisor;
use dunlin_ipc::Ipc;
use dunlin_ipc::custody::Custody;
use dunlin_ipc::queues::Queues;
use dunlin_moves::ends::ExitForwarder;
use dunlin_moves::failover::Failover;
use dunlin_moves::memory::Arrivals;
use dunlin_moves::relatives::Relatives;
use dunlin_moves::{Destination, Mover, Preflight, Router, SharedFiles};
use dunlin_nest::Nest;
use dunlin_network::datapath::Datapath;
use dunlin_network::ports::Ports;
use dunlin_pager::server::ImageStore;
use dunlin_peers::config::NodeConfig;
use dunlin_peers::consensus::Consensus;
use dunlin_peers::events::Events;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::{LOOK_WITHIN, Peers, RequestHandlers, request};
use dunlin_proto::control::NodeStatus;
use dunlin_proto::ids::{Modulus, Slot};
use dunlin_relays::Relays;
use dunlin_relays::streams::{Streams, Terminals};
use dunlin_runs::Runs;
use dunlin_runs::catalog::Catalog;
use dunlin_runs::locator::Locator;
use dunlin_runs::logs::Logs;
use dunlin_runs::names::RunNames;
use dunlin_runs::signals::Signals;
use dunlin_shm::SharedMemory;
use dunlin_storage::roots::FileRoots;
use dunlin_storage::volumes::Volumes;
use dunlin_tasks::calls::Calls;
use dunlin_tasks::processes::exits::Exits;
use dunlin_tasks::processes::{NestProc, programs};
use dunlin_tasks::surrogates::event_queues::EventQueues;
use dunlin_tasks::surrogates::registry::{HiddenTasks, Residents};
use dunlin_tasks::surrogates::tasks::Surrogates;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;

/// Asks a node for its state.
#[derive(Debug, Serialize, Deserialize)]
struct GetStatus;

request!(GetStatus, "status", NodeStatus);

/// All parts of a daemon.
pub struct Node {
    /// The configuration, as it was read when the daemon started.
    pub config: Arc<NodeConfig>,
    /// Finds the node on which a process runs.
    pub locator: Arc<Locator>,
    /// Sends signals to processes on any node.
    pub signals: Arc<Signals>,
    /// Answers the system calls that the nest's seccomp filter passes to the daemon.
    pub calls: Arc<Calls>,
    /// Lets programs use the System V objects of all nodes.
    pub(crate) ipc: Ipc,
    pub(crate) custody: Arc<Custody>,
    /// Steers packets into the nest and out of it.
    pub datapath: Datapath,
    /// The ports that programs have bound. `None` if the configuration has no network for nests.
    pub ports: Option<Arc<Ports>>,
    /// The output of detached runs.
    pub logs: Arc<Logs>,
    pub(crate) nest: Nest,
    pub(crate) peers: Arc<Peers>,
    pub(crate) roots: Arc<FileRoots>,
    /// The directories that follow programs.
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) containers: Arc<Containers>,
    pub(crate) runs: Arc<Runs>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) launcher: Arc<Launcher>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) run_names: Arc<RunNames>,
    /// The keys of the configuration that the nest has not taken up.
    pub(crate) awaits_reboot: Vec<String>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) terminals: Arc<Terminals>,
    pub(crate) exits: Arc<Exits>,
    pub(crate) hidden: Arc<HiddenTasks>,
    pub(crate) residents: Arc<Residents>,
    pub(crate) event_queues: Arc<EventQueues>,
    pub(crate) images: ImageStore,
    pub(crate) segments: Arc<SharedMemory>,
    pub(crate) relays: Arc<Relays>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) arrivals: Arc<Arrivals>,
    pub(crate) relatives: Arc<Relatives>,
    pub(crate) ends: Arc<ExitForwarder>,
    pub(crate) failover: Arc<Failover>,
    pub(crate) proc: NestProc,
    pub(crate) surrogates: Arc<Surrogates>,
    pub(crate) destination: Arc<Destination>,
    pub(crate) preflight: Arc<Preflight>,
    pub(crate) router: Arc<Router>,
    pub(crate) files: Arc<SharedFiles>,
    /// Moves processes away from this node.
    pub mover: Arc<Mover>,
    /// Lets nodes join and leave.
    pub consensus: Arc<Consensus>,
    /// Decides which programs leave and may come.
    pub balance: Arc<Balance>,
    /// What has happened to this node.
    pub events: Arc<Events>,
}

impl Node {
    pub(crate) fn slot(&self) -> Slot {
        Slot(self.config.slot)
    }

    pub(crate) fn modulus(&self) -> Modulus {
        Modulus(self.config.modulus)
    }

    /// Registers the requests of other nodes that this module answers.
    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |node, _, GetStatus| node.status(false).map_err(nest_failure));
    }

    /// The state of this node. With `peers`, it asks all other nodes and says which of them answered.
    pub fn status(&self, peers: bool) -> io::Result<NodeStatus> {
        let answers = if peers {
            self.peers.ask_others(&GetStatus, LOOK_WITHIN)
        } else {
            Vec::new()
        };
        let programs = programs(&self.proc, &self.hidden)?;
        Ok(NodeStatus {
            name: self.config.name.clone(),
            slot: self.slot(),
            modulus: self.config.modulus,
            version: env!("CARGO_PKG_VERSION").into(),
            daemon_pid: std::process::id() as i32,
            init_pid: self.nest.init_pid(),
            processes: programs.len() as u32,
            peers: answers
                .into_iter()
                .map(|(slot, reply)| (self.peers.name(slot), reply.is_ok()))
                .collect(),
            awaits_reboot: self.awaits_reboot.clone(),
        })
    }

    /// The states of all nodes that answer, and the names of the others.
    pub(crate) fn statuses(&self) -> (Vec<NodeStatus>, Vec<String>) {
        let (mut all, silent) = self.peers.survey(&GetStatus);
        all.extend(self.status(false));
        (all, silent)
    }
}
