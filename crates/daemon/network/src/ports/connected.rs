//! Keeps a program from binding the port of another node's connection. Its own to the same server would reset that one.

use super::Ports;
use crate::datapath::{EdgeError, announce};
use dunlin_peers::request;
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_proto::ids::Slot;
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;
use std::time::Duration;

const ANSWER_WITHIN: Duration = Duration::from_millis(300);

/// Asks whether a program of a node has a TCP connection from one of these ports.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct IsConnected {
    pub ports: Vec<Endpoint>,
}

request!(IsConnected, "ports connected", bool);

impl Ports {
    pub(super) fn is_connected(&self, ports: &[Endpoint]) -> Result<bool, EdgeError> {
        let all = self.datapath.connections()?.into_iter().filter(|it| it.inode != 0);
        let mut used = all.flat_map(|it| announce::answers_for(Proto::Tcp, it.local, it.v6_only));
        Ok(used.any(|port| ports.iter().take(2).any(|it| *it == port)))
    }

    /// Another node with such a connection. No claim waits for an arbiter that is known to be away.
    pub(super) fn connected_elsewhere(&self, ports: &[Endpoint]) -> Option<Slot> {
        let mut nodes = self.peers.others();
        nodes.retain(|node| !self.is_away.load(Ordering::Relaxed) || *node != self.arbiter_slot());
        let replies = self
            .peers
            .ask_each(&nodes, &IsConnected { ports: ports.to_vec() }, ANSWER_WITHIN);
        replies.into_iter().find(|it| matches!(it.1, Ok(true))).map(|it| it.0)
    }
}
