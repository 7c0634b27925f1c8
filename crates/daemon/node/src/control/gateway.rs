//! Shows the gateway's table for `dunlin gateway`, and sets the outside address.
//!
//! Every user may see the table. It tells only which node has a socket, and everybody can find out open ports by connecting.

use crate::control::balancing::only_root;
use crate::node::Node;
use dunlin_network::datapath::{Entry, outside};
use dunlin_peers::failure::{failure, named_node};
use dunlin_proto::control::{Failure, FailureKind, GatewayRow, OutsideRequest, Reply};
use dunlin_proto::endpoint::Family;
use dunlin_proto::ids::Slot;
use dunlin_proto::peer::Caller;

/// How many entries are shown, in the order of their endpoints. More do not fit into an answer.
const MAX_ROWS: usize = 20_000;

/// The node whose table is shown: the gateway. Without one, that is this node if clients come in at every node.
pub fn holder(node: &Node) -> Result<Slot, Failure> {
    let here = node.network.datapath.has_portals().then_some(node.slot());
    node.network.datapath.gateway().or(here).ok_or_else(|| {
        failure(
            FailureKind::Invalid,
            "this cluster has no gateway",
            Some("`dunlin gateway set ADDRESS` gives it an outside address"),
        )
    })
}

/// Gives the cluster an outside address, or takes it away.
pub fn set(node: &Node, caller: Caller, wanted: &OutsideRequest) -> Result<Reply, Failure> {
    only_root(caller, "the outside address leads to the programs of all users")?;
    let peers = &node.tasks.peers;
    for name in &wanted.gateways {
        named_node(peers, name)?;
    }
    outside::set(&node.network.datapath, peers, wanted)?;
    Ok(node
        .network
        .datapath
        .gateway()
        .map_or(Reply::Done, |gateway| Reply::Gateway {
            node: peers.name(gateway),
            outside: addresses(node),
            rows: Vec::new(),
        }))
}

fn addresses(node: &Node) -> Vec<String> {
    node.network
        .datapath
        .outside_addresses()
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// The table of this node, as a reply.
pub fn table(node: &Node) -> Result<Reply, Failure> {
    let mut entries = node
        .network
        .datapath
        .entries()
        .map_err(|e| failure(FailureKind::Other, e.to_string(), None))?;
    entries.sort_by_key(|entry| entry.endpoint);
    entries.truncate(MAX_ROWS);
    Ok(Reply::Gateway {
        node: node.tasks.config.name.clone(),
        outside: addresses(node),
        rows: entries.into_iter().map(|entry| row(node, &entry)).collect(),
    })
}

fn row(node: &Node, entry: &Entry) -> GatewayRow {
    GatewayRow {
        proto: entry.endpoint.proto.to_string(),
        ip: match entry.endpoint.family {
            Family::V4 => 4,
            Family::V6 => 6,
        },
        port: entry.endpoint.port,
        peer: entry.endpoint.peer().map(|peer| peer.to_string()),
        node: node.tasks.peers.name(entry.node),
        held: entry.held,
        learned: entry.learned,
        epoch: entry.epoch,
        packets: entry.packets,
        bytes: entry.bytes,
        idle_ms: entry.idle.map(|idle| idle.as_millis() as u64),
    }
}
