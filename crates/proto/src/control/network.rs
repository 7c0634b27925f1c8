//! What commands say and ask about the network of the nests.

use super::Failure;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The outside address that a cluster shall have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutsideRequest {
    /// At most one address of each family. Without any, the cluster has no gateway.
    pub addresses: Vec<IpAddr>,
    /// The names of the nodes that may be the gateway, the preferred one first. Without any, all nodes may.
    pub gateways: Vec<String>,
    /// The name of their device to the world. Without it, each takes the one that leads to the address.
    pub device: Option<String>,
    /// The path of a program that each new gateway runs, to have the addresses routed to it.
    #[serde(default)]
    pub hook: Option<String>,
}

/// How packets travel from the nest of one node to that of another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathRow {
    /// The name of the node that sends.
    pub from: String,
    /// The name of the node that receives.
    pub to: String,
    /// Whether they travel in a tunnel.
    pub is_tunnel: bool,
    /// What is wrong with the path.
    pub failure: Option<Failure>,
}
