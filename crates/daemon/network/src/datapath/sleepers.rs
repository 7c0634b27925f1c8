//! Steers the packets of sleeping programs to their node, also while that is off. They are lost then, and TCP sends them again.
//! Any other node would reset their connections.

use crate::datapath::{Datapath, EdgeError, OLDEST};
use dunlin_proto::endpoint::Endpoint;
use std::collections::BTreeSet;

/// How many entries the register gets for one checkpoint. Each vote stores and sends them.
const MAX_ENTRIES: usize = 256;

impl Datapath {
    /// The entries that a node needs to steer these endpoints here. A connection follows its port, or the slice of its port.
    pub fn entries_for(&self, endpoints: &[Endpoint]) -> BTreeSet<Endpoint> {
        let Some(inner) = &self.0 else { return BTreeSet::new() };
        let ports = BTreeSet::from_iter(endpoints.iter().copied().filter(|end| end.peer().is_none()));
        let follows_port = |end: &Endpoint| {
            ports.contains(&Endpoint::port(end.proto, end.family, end.port))
                || inner.slices.node(end.port) == Some(inner.own)
        };
        let mut connections = Vec::from_iter(endpoints.iter().filter(|end| !follows_port(end)));
        // The entries of a private address have the port 0, and all its connections need them.
        connections.sort_by_key(|end| end.port);
        ports.iter().chain(connections).copied().take(MAX_ENTRIES).collect()
    }

    /// Adds the entries that this node has lost by a reboot.
    pub(super) fn follow_sleepers(&self) -> Result<(), EdgeError> {
        let Some(inner) = &self.0 else { return Ok(()) };
        let table = inner.members.table();
        for run in table.register.sleeping.iter().filter(|run| run.node() != inner.own) {
            for endpoint in &run.endpoints {
                self.assign(*endpoint, run.node(), OLDEST)?;
            }
        }
        Ok(())
    }
}
