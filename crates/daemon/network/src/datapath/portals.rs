//! Carries the portals of connections along with a move.
//!
//! The *portal* of a connection with the world is the node at whose address the peer sees it (bpf/passages.h). Each packet
//! of the peer tells it. But a socket that has moved may send first. So a flow of datagrams also takes its permit along
//! (bpf/permits.h), and goes on whatever the output rules of its new machine say, as a connection does.

use crate::datapath::{Datapath, EdgeError, Inner, endpoint, kernel, name};
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::Members;
use dunlin_sys::steer::{NOWHERE, Name};
use std::collections::{BTreeMap, BTreeSet};

/// How many peers of datagram sockets without a connection keep their portal in one move.
const MAX_PEERS: usize = 4096;

impl Datapath {
    /// Whether the programs use the addresses of the nodes.
    pub fn has_portals(&self) -> bool {
        self.0.as_ref().is_some_and(|inner| inner.network.node_addresses)
    }

    /// The connections of these endpoints that have a portal, by their port in the nest. Of UDP, these are the flows that have
    /// a permit, and those without a portal have [`NOWHERE`].
    pub fn portals(&self, endpoints: &BTreeSet<Endpoint>) -> Result<BTreeMap<u16, Vec<(Endpoint, Slot)>>, EdgeError> {
        let mut by_port = BTreeMap::<_, Vec<_>>::new();
        let Some(inner) = &self.0 else { return Ok(by_port) };
        let tables = &inner.tables;
        let failed = |error| kernel("reading", &"the portals")(error);
        let mut flows = Vec::new();
        let mut ports = BTreeSet::new();
        for endpoint in endpoints {
            let name = name(endpoint);
            match (endpoint.proto, endpoint.peer()) {
                (Proto::Udp, None) => drop(ports.insert(name)),
                (Proto::Udp, Some(_)) if tables.is_permitted(&name).map_err(failed)? => flows.push(name),
                (Proto::Tcp, Some(_)) if self.has_portals() => flows.push(name),
                (Proto::Tcp | Proto::Udp, _) => {}
            }
        }
        if !ports.is_empty() {
            let of_ports = tables.permitted(|flow| ports.contains(&Name { peer: None, ..*flow }));
            flows.extend(of_ports.map_err(failed)?.into_iter().take(MAX_PEERS));
        }
        for flow in flows {
            let portal = tables.portal(&flow).map_err(failed)?;
            let portal = portal.or((flow.proto == Proto::Udp.number()).then_some(NOWHERE));
            if let Some(found) = endpoint(&flow).zip(portal.map(Slot)) {
                by_port.entry(flow.port).or_default().push(found);
            }
        }
        Ok(by_port)
    }

    /// Called at the destination of a move before its sockets send. Nothing has to be undone after an abort.
    pub fn set_portals<'a>(&self, portals: impl Iterator<Item = &'a (Endpoint, Slot)>) -> Result<(), EdgeError> {
        for (flow, portal) in portals {
            let tables = &self.inner()?.tables;
            let failed = |error| kernel("setting the portal of", flow)(error);
            if flow.proto == Proto::Udp {
                tables.permit(&name(flow)).map_err(failed)?;
            }
            if portal.0 == NOWHERE {
                continue;
            }
            if !self.has_portals() {
                return Err(EdgeError::NoPortals);
            }
            tables.set_portal(&name(flow), portal.0).map_err(failed)?;
        }
        Ok(())
    }
}

impl Inner {
    /// Lets datagrams whose portal is dead take another way.
    pub(super) fn forget_dead_portals(&self, members: &Members) -> Result<(), EdgeError> {
        let is_dead = |hop| Slot(hop) != self.own && !members.is_living(Slot(hop));
        let forget = || {
            let dead = self
                .tables
                .portals(|flow, hop| flow.proto != Proto::Tcp.number() && is_dead(hop))?;
            dead.iter().try_for_each(|(flow, _)| self.tables.remove_portal(flow))
        };
        forget().map_err(kernel("forgetting", &"the portals of dead nodes"))
    }
}
