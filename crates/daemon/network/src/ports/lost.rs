//! Finds the programs that nobody reaches, because their ports were given to others while this node was cut off.

use super::{Ports, bound};
use dunlin_cluster::ports::Arbiter;
use dunlin_peers::events::{Program, What};
use dunlin_peers::request;
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::{LAST_OWN_PID, Pid, Slot};
use dunlin_sys::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;

/// A port that the node which has reported it has lost.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LostPort {
    port: Endpoint,
    /// The node that has the port. The name is on the wire.
    holder: Slot,
}

/// Asks a node which program has a port.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct GetOwner {
    pub port: Endpoint,
}

request!(GetOwner, "owner of a port", Option<Program>);

/// The ports that a node has bound and that were given to others.
pub(super) fn ports_of(node: Slot, arbiter: &Arbiter) -> Vec<LostPort> {
    let lost = arbiter.contested().filter(|(_, _, others)| others.contains(&node));
    lost.map(|(port, holder, _)| LostPort { port, holder }).collect()
}

impl Ports {
    /// The programs here that have some of these ports.
    pub(super) fn owners(&self, wanted: &[Endpoint]) -> io::Result<Vec<(Endpoint, Program)>> {
        let mut ports = bound::sockets(&self.datapath).map_err(io::Error::other)?;
        ports.retain(|port, _| wanted.contains(port));
        let mut owners = Vec::new();
        // Init has copies of sockets.
        for pid in self.proc.pids()?.into_iter().filter(|pid| pid.0 > LAST_OWN_PID) {
            let sockets = self.proc.sockets(pid)?;
            for (port, _) in ports.iter().filter(|(_, inodes)| !inodes.is_disjoint(&sockets)) {
                owners.extend(self.proc.program(pid)?.map(|program| (*port, program)));
            }
        }
        Ok(owners)
    }

    /// Names the programs that have these ports, once for each.
    ///
    /// The arbiter's table lags behind moves. So a port counts as lost only if the other node confirms that another program has it
    /// there. During a move, the same program has it on both nodes.
    pub(super) fn name_deaf(&self, lost: &[LostPort]) {
        let known = lock(&self.lost_ports).clone();
        if lost.is_empty() && known.is_empty() {
            return;
        }
        let nodes: BTreeMap<Endpoint, Slot> = lost.iter().map(|lost| (lost.port, lost.holder)).collect();
        let wanted: Vec<Endpoint> = nodes.keys().copied().collect();
        let owners = self.owners(&wanted).unwrap_or_else(|error| {
            tracing::warn!(%error, ports = ?wanted, "nobody reaches programs here at these ports");
            Vec::new()
        });
        let mut deaf = BTreeMap::<Pid, BTreeMap<String, String>>::new();
        // Each answer costs the other node a search of all its processes, and each worker of a moving server has its port.
        let mut answers = BTreeMap::new();
        for (port, program) in owners.iter().cloned() {
            let (name, node) = (format!("{} port {}", port.proto, port.port), nodes[&port]);
            let is_known = known.get(&program.pid).is_some_and(|ports| ports.contains_key(&name));
            let ports = deaf.entry(program.pid).or_default();
            // A socket of both families has two ports.
            if ports.insert(name.clone(), self.peers.name(node)).is_some() || is_known {
                continue;
            }
            let ask = || self.peers.ask(node, &GetOwner { port }).ok().flatten();
            match answers.entry(port).or_insert_with(ask).clone() {
                Some(mut by) if !owners.iter().any(|(its, owner)| *its == port && owner.pid == by.pid) => {
                    // The user of the deaf program reads this event, and must not learn what others run.
                    if by.uid != program.uid {
                        by.name.clear();
                    }
                    let (port, node) = (name, self.peers.name(node));
                    self.events.record(&What::Deaf {
                        program,
                        port,
                        node,
                        by,
                    });
                }
                // The next report asks again.
                _ => drop(ports.remove(&name)),
            }
        }
        *lock(&self.lost_ports) = deaf;
    }
}
