//! Decides in which network namespace the TCP and UDP sockets of a move are.

use crate::descriptors::socket::Socket;
use crate::image::Plan;
use crate::obstacle;
use dunlin_proto::control::Obstacle;

/// The one namespace of all TCP and UDP sockets of a move, because one datapath holds and steers their packets.
#[derive(Debug, Default)]
pub struct SocketsNetwork(Option<u64>);

impl SocketsNetwork {
    /// The id of the namespace, once a socket or a private network has decided it.
    pub fn id(&self) -> Option<u64> {
        self.0
    }

    /// Whether the namespace with this id is the one. The first id decides.
    pub fn admits(&mut self, id: u64) -> bool {
        *self.0.get_or_insert(id) == id
    }

    /// Admits the private network and the sockets of these processes. Names a socket of each process that has a stray one.
    pub fn admit_all(&mut self, plans: &[&Plan]) -> Vec<Obstacle> {
        let all_traits = plans.iter().map(|plan| &plan.image.traits);
        let mut private = all_traits.filter(|traits| traits.private_address().is_some());
        self.0 = self.0.or_else(|| private.find_map(|traits| traits.own_network()));
        let mut refuse = |plan: &Plan| {
            let files = &plan.image.files;
            let (key, _) = files.sockets().find(|(_, socket)| !self.admits(socket.network))?;
            let mut numbered = files.descriptions.iter().zip(files.numbers());
            let number = numbered.find_map(|(description, number)| number.filter(|_| description.key == key));
            Some(obstacle::descriptor(
                plan.image.lineage.pid,
                number.unwrap_or(-1),
                "socket",
                "the processes of this move use TCP or UDP in two network namespaces",
                "close it, or move the sandbox by itself",
            ))
        };
        plans.iter().filter_map(|plan| refuse(plan)).collect()
    }
}

/// Whether a socket of this process is in the nest's network.
pub fn is_in_nest(plan: &Plan, socket: &Socket) -> bool {
    plan.image.traits.own_network() != Some(socket.network)
}
