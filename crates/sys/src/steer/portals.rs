//! The tables of connections at the machines' own addresses (bpf/passages.h).

use super::entries::{NOWHERE, Name, RESOLVER, address, family, flow_key, parse_flow};
use super::tables::Tables;
use crate::links::{MAX_ROUTES, Route};
use std::io;
use std::net::{IpAddr, Ipv4Addr};

impl Tables {
    /// Sets the addresses of the machine at which clients reach the nests, and the name server to which [`RESOLVER`] leads.
    pub fn set_addresses(&self, all: &[IpAddr], name_server: Option<Ipv4Addr>) -> io::Result<()> {
        let entry = |own: &IpAddr| {
            let family = u32::from(family(own.is_ipv6()));
            (address(*own).to_vec(), family.to_ne_bytes().to_vec())
        };
        let resolver = name_server.map(|server| (address(RESOLVER.into()).to_vec(), server.octets().to_vec()));
        self.addresses.fill(&all.iter().map(entry).chain(resolver).collect())
    }

    /// Sets the IPv6 routes by which programs leave the machine, at most [`MAX_ROUTES`].
    pub fn set_routes(&self, all: &[Route]) -> io::Result<()> {
        let entry = |route: &Route| {
            let key = [&u32::from(route.length).to_ne_bytes()[..], &route.to.octets()].concat();
            let value = [&route.source.octets()[..], &route.device.to_ne_bytes(), &[0; 4]].concat();
            (key, value)
        };
        self.routes.fill(&all.iter().take(MAX_ROUTES).map(entry).collect())
    }

    /// The hop at whose address the world sees a connection of this nest. `None` if it goes by the gateway, or stays in the
    /// cluster.
    pub fn portal(&self, flow: &Name) -> io::Result<Option<u16>> {
        let Some(peer) = flow.peer else { return Ok(None) };
        Ok(self.portals.get(&flow_key(flow, peer))?.as_deref().and_then(hop))
    }

    /// The connections that have a portal and are `wanted`, each with its portal.
    pub fn portals(&self, wanted: impl Fn(&Name, u16) -> bool) -> io::Result<Vec<(Name, u16)>> {
        let mut all = Vec::new();
        self.portals.for_each(|key, value| {
            all.extend(parse_flow(key).zip(hop(value)).filter(|(flow, hop)| wanted(flow, *hop)));
        })?;
        Ok(all)
    }

    /// Sets the portal of a connection.
    pub fn set_portal(&self, flow: &Name, hop: u16) -> io::Result<()> {
        let peer = flow.peer.ok_or(io::ErrorKind::InvalidInput)?;
        self.portals.set(&flow_key(flow, peer), &hop.to_ne_bytes().repeat(2))
    }

    /// Forgets the portal of a connection. Its next packet is treated as its first.
    pub fn remove_portal(&self, flow: &Name) -> io::Result<()> {
        let peer = flow.peer.ok_or(io::ErrorKind::InvalidInput)?;
        self.portals.remove(&flow_key(flow, peer)).map(drop)
    }
}

fn hop(value: &[u8]) -> Option<u16> {
    Some(u16::from_ne_bytes([value[0], value[1]])).filter(|hop| *hop != NOWHERE)
}
