//! Reads which ports of the inside address the nest has bound, from the kernel (sock_diag(7)).
//!
//! Datagram ports that the kernel has chosen itself are left out: the number alone tells their node.

use crate::datapath::{Datapath, EdgeError, announce};
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_sys::sockdiag::{CLOSED, LISTENING};
use std::collections::{BTreeMap, BTreeSet};

/// TCP_BOUND_INACTIVE: bound, but neither listening nor connected. Before Linux 6.8 the kernel does not list such
/// sockets. There, the port belongs to the node only for as long as its claim stands.
const BOUND: u8 = 13;

/// The ports that are bound now.
pub fn look(datapath: &Datapath) -> Result<BTreeSet<Endpoint>, EdgeError> {
    sockets(datapath).map(|ports| ports.into_keys().collect())
}

/// The ports that are bound now, with the inodes of their sockets.
pub(super) fn sockets(datapath: &Datapath) -> Result<BTreeMap<Endpoint, BTreeSet<u32>>, EdgeError> {
    // One question for both states can miss a socket that begins to listen meanwhile.
    let states: [(Proto, &[u8]); 3] = [
        (Proto::Tcp, &[BOUND]),
        (Proto::Tcp, &[LISTENING]),
        (Proto::Udp, &[CLOSED]),
    ];
    announce::ports(datapath, &states)
}
