//! The tables of connections at the machines' own addresses (bpf/passages.h).

use super::entries::{NOWHERE, Name, address, family, flow_key, parse_flow};
use super::tables::Tables;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

impl Tables {
    /// Sets the addresses of the machine at which clients reach the nests.
    pub fn set_addresses(&self, all: &[IpAddr]) -> io::Result<()> {
        let wanted: BTreeMap<[u8; 16], u32> = all
            .iter()
            .map(|own| (address(*own), family(own.is_ipv6()).into()))
            .collect();
        for key in self.addresses.keys()? {
            if !wanted.contains_key(&key[..]) {
                self.addresses.remove(&key)?;
            }
        }
        wanted
            .iter()
            .try_for_each(|(key, family)| self.addresses.set(key, &family.to_ne_bytes()))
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
