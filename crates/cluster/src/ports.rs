//! Decides which node may bind which port of the inside address.
//!
//! All nests have the same inside address. If two nodes bound the same port, the connections would reach only one of
//! them. So one node, the arbiter, grants each port to one node at a time.
//!
//! The arbiter stores nothing. Nodes report what is bound in their nests, and its table follows the reports
//! ([`Arbiter::truth`]), so a lost message is repaired by the next report. A report never takes a port from a node that
//! still holds it. A claim alone, for a call that is still under way, yields to a node that has really bound the port.

use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::Slot;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The most ports that we accept from one node: all of two protocols and two address families.
pub const MAX_PORTS: usize = 4 << 16;

/// How long a claim holds although no report shows the port bound. The bind(2) that it was made for takes less.
pub const CLAIM_STANDS: Duration = Duration::from_secs(3);

/// The answer to a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// All claimed ports now belong to the node.
    Granted,
    /// This node holds one of the ports; nothing was claimed.
    Taken(Slot),
}

#[derive(Debug, Clone, Copy)]
struct Held {
    node: Slot,
    /// The time of the last claim. A report from before it says nothing about the port.
    since: Instant,
    /// Whether its node has reported the port since the claim.
    seen: bool,
    /// Whether its node has reported since the claim, and the port was not bound.
    missing: bool,
}

/// The owner of each port. A port is an endpoint without a peer.
#[derive(Debug, Default)]
pub struct Arbiter {
    held: BTreeMap<Endpoint, Held>,
    /// Ports that were reported by nodes other than their owner.
    contested: BTreeMap<Endpoint, BTreeSet<Slot>>,
    /// The time of the latest report of each node.
    latest: BTreeMap<Slot, Instant>,
}

impl Arbiter {
    /// The node that holds a port.
    pub fn owner(&self, port: &Endpoint) -> Option<Slot> {
        self.held.get(port).map(|held| held.node)
    }

    /// Claims ports for a program that is about to bind or listen. A socket of both address families claims two. Either
    /// all ports are granted or none.
    pub fn claim(&mut self, by: Slot, ports: &[Endpoint], now: Instant) -> Verdict {
        if let Some(other) = ports.iter().filter_map(|p| self.owner(p)).find(|node| *node != by) {
            return Verdict::Taken(other);
        }
        for port in ports {
            self.put(*port, by, now, false);
        }
        Verdict::Granted
    }

    /// Takes a node's report: the ports that were bound in its nest at `seen_at`. One that a later report has overtaken is
    /// ignored.
    pub fn truth(&mut self, node: Slot, bound: &BTreeSet<Endpoint>, seen_at: Instant) {
        let latest = self.latest.entry(node).or_insert(seen_at);
        if seen_at < *latest {
            return;
        }
        *latest = seen_at;
        for reports in self.contested.values_mut() {
            reports.remove(&node);
        }
        self.contested.retain(|_, reports| !reports.is_empty());
        let mut gone = Vec::new();
        for (port, held) in &mut self.held {
            if held.node == node && !bound.contains(port) && seen_at >= held.since {
                held.missing = true;
                if held.seen || self.contested.contains_key(port) || seen_at >= held.since + CLAIM_STANDS {
                    gone.push(*port);
                }
            }
        }
        for port in bound.iter().take(MAX_PORTS) {
            match self.held.get_mut(port) {
                Some(held) if held.node == node => (held.seen, held.missing) = (true, false),
                Some(held) if held.missing && !held.seen => self.put(*port, node, seen_at, true),
                Some(_) => {
                    self.contested.entry(*port).or_default().insert(node);
                }
                None => self.put(*port, node, seen_at, true),
            }
        }
        gone.into_iter().for_each(|port| self.drop_port(port));
    }

    /// Takes a node's word that at `seen_at` these ports were not bound there, and no call that claimed them was under way.
    pub fn closed(&mut self, node: Slot, ports: &[Endpoint], seen_at: Instant) {
        for port in ports {
            if self
                .held
                .get(port)
                .is_some_and(|held| held.node == node && held.since <= seen_at)
            {
                self.drop_port(*port);
            }
        }
    }

    /// Frees everything that a node held, because the node is gone.
    pub fn lost(&mut self, node: Slot) {
        self.contested.values_mut().for_each(|reports| {
            reports.remove(&node);
        });
        let gone = self.held.iter().filter(|(_, held)| held.node == node);
        let gone: Vec<Endpoint> = gone.map(|(port, _)| *port).collect();
        gone.into_iter().for_each(|port| self.drop_port(port));
        self.contested.retain(|_, reports| !reports.is_empty());
    }

    /// Ports that several nodes have bound: the owner, then the others, which receive no connections.
    pub fn contested(&self) -> impl Iterator<Item = (Endpoint, Slot, &BTreeSet<Slot>)> {
        self.contested
            .iter()
            .filter_map(|(port, reports)| Some((*port, self.owner(port)?, reports)))
    }

    fn put(&mut self, port: Endpoint, node: Slot, since: Instant, seen: bool) {
        let missing = false;
        let held = Held {
            node,
            since,
            seen,
            missing,
        };
        self.held.insert(port, held);
    }

    fn drop_port(&mut self, port: Endpoint) {
        let Some(old) = self.held.remove(&port) else { return };
        let mut heirs = self.contested.remove(&port).unwrap_or_default();
        heirs.remove(&old.node);
        if let Some(heir) = heirs.pop_first() {
            self.put(port, heir, old.since, true);
            if !heirs.is_empty() {
                self.contested.insert(port, heirs);
            }
        }
    }
}

#[cfg(test)]
mod tests;
