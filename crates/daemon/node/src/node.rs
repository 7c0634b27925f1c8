//! [`Node`], the struct that holds all parts of a daemon. Only `control` and `daemon` may name it.

use crate::drain::Drain;
use crate::policy::Policy;
use dunlin_moves::MovesSubsystem;
use dunlin_network::NetworkSubsystem;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_proto::control::NodeStatus;
use dunlin_proto::ids::{Modulus, Slot};
use dunlin_relays::RelaysSubsystem;
use dunlin_runs::RunsSubsystem;
use dunlin_shm::ShmSubsystem;
use dunlin_storage::StorageSubsystem;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Calls;
use dunlin_tasks::lifecycle::Subsystem;
use dunlin_tasks::processes::programs;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;

/// Asks a node for its state.
#[derive(Debug, Serialize, Deserialize)]
struct GetStatus;

request!(GetStatus, "status", NodeStatus);

/// A daemon. A subsystem needs a field here only if a command or an event of the nest calls it by name.
pub struct Node {
    pub tasks: Arc<Tasks>,
    /// In the order in which they are called.
    pub subsystems: Vec<Arc<dyn Subsystem>>,
    /// Answers the system calls that the nest's seccomp filter passes to the daemon.
    pub calls: Arc<Calls>,
    pub drain: Arc<Drain>,
    pub storage: Arc<StorageSubsystem>,
    pub shm: Arc<ShmSubsystem>,
    pub relays: Arc<RelaysSubsystem>,
    pub network: Arc<NetworkSubsystem>,
    pub moves: Arc<MovesSubsystem>,
    pub runs: Arc<RunsSubsystem>,
    pub policy: Arc<Policy>,
    /// The keys of the configuration that the nest has not taken up.
    pub awaits_reboot: Vec<String>,
}

impl Node {
    pub(crate) fn slot(&self) -> Slot {
        Slot(self.tasks.config.slot)
    }

    pub(crate) fn modulus(&self) -> Modulus {
        Modulus(self.tasks.config.modulus)
    }

    /// Registers the requests of other nodes that this module answers.
    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |node, _, GetStatus| node.status(false).map_err(nest_failure));
    }

    /// The state of this node. With `peers`, it asks all other nodes and says which of them answered.
    pub fn status(&self, peers: bool) -> io::Result<NodeStatus> {
        let answers = if peers {
            self.tasks.peers.ask_others(&GetStatus, LOOK_WITHIN)
        } else {
            Vec::new()
        };
        let programs = programs(&self.tasks.proc, &self.tasks.hidden)?;
        Ok(NodeStatus {
            name: self.tasks.config.name.clone(),
            slot: self.slot(),
            modulus: self.tasks.config.modulus,
            version: env!("CARGO_PKG_VERSION").into(),
            daemon_pid: std::process::id() as i32,
            init_pid: self.tasks.nest.init_pid(),
            processes: programs.len() as u32,
            peers: answers
                .into_iter()
                .map(|(slot, reply)| (self.tasks.peers.name(slot), reply.is_ok()))
                .collect(),
            awaits_reboot: self.awaits_reboot.clone(),
        })
    }

    /// The states of all nodes that answer, and the names of the others.
    pub(crate) fn statuses(&self) -> (Vec<NodeStatus>, Vec<String>) {
        let (mut all, silent) = self.tasks.peers.survey(&GetStatus);
        all.extend(self.status(false));
        (all, silent)
    }
}
