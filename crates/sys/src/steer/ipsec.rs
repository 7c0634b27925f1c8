//! Reads the machine's IPsec policies, and tells the programs which clients they cover (`is_protected` in bpf/firewall.h).
//!
//! The layouts and numbers are those of linux/xfrm.h, which neither libc nor linux-raw-sys has.

use super::entries::{address, family, parse_address};
use super::tables::Tables;
use crate::netlink::{self, Untyped};
use netlink_packet_core::{DecodeError, NLM_F_DUMP};
use rustix::io::Errno;
use rustix::net::netlink::{SocketAddrNetlink, XFRM};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};

const GET_POLICY: u16 = 0x15;
/// XFRMGRP_POLICY.
const POLICY_CHANGES: u32 = 8;
/// The size of `struct xfrm_userpolicy_info`.
const POLICY_BYTES: usize = 168;
/// The size of their table.
const MAX_SELECTORS: usize = 65536;

/// The addresses and the port at one end of a policy. The port 0 stands for all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct End {
    network: IpAddr,
    length: u8,
    port: u16,
}

/// A policy that encrypts or blocks packets of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// The protocol 0 stands for all.
    proto: u8,
    own: End,
    peer: End,
}

impl End {
    fn contains(&self, other: IpAddr) -> bool {
        let bits = |ip| u128::from_be_bytes(address(ip));
        let common = (bits(self.network) ^ bits(other)).leading_zeros();
        self.network.is_ipv6() == other.is_ipv6() && common >= u32::from(self.length)
    }
}

impl Policy {
    /// Whether it covers packets from an address of the machine to a peer, at some port.
    pub fn covers(&self, from: IpAddr, to: IpAddr) -> bool {
        self.own.contains(from) && self.peer.contains(to)
    }

    /// `None` for a policy that lets packets pass in the clear, or is for others than the machine's own packets.
    fn parse(body: &[u8]) -> Result<Option<Policy>, DecodeError> {
        const TEMPLATE: u16 = 5;
        const MARK: u16 = 21;
        const INTERFACE: u16 = 31;
        const INWARDS: u8 = 0;
        const OUTWARDS: u8 = 1;
        let info: &[u8; POLICY_BYTES] = body.first_chunk().ok_or("a policy is cut short")?;
        let mut is_binding = info[161] != 0;
        for attribute in netlink::attributes(body, POLICY_BYTES) {
            let attribute = attribute?;
            match attribute.kind() {
                TEMPLATE => is_binding = true,
                // It applies on a device of its own, which encrypts the programs' packets too.
                MARK | INTERFACE if !attribute.value().starts_with(&[0; 4]) => return Ok(None),
                _ => {}
            }
        }
        let six = i32::from(u16::from_ne_bytes([info[40], info[41]])) == libc::AF_INET6;
        let end = |address_at: usize, port_at: usize, length_at: usize| {
            let is_one_port = info[port_at + 2..port_at + 4] == [0xff; 2];
            let port = u16::from_be_bytes([info[port_at], info[port_at + 1]]);
            End {
                network: parse_address(info[address_at..].first_chunk().expect("within the header"), six),
                length: info[length_at].min(if six { 128 } else { 32 }),
                port: if is_one_port { port } else { 0 },
            }
        };
        let destination = end(0, 32, 42);
        let source = end(16, 36, 43);
        let (own, peer) = match info[160] {
            OUTWARDS if is_binding => (source, destination),
            INWARDS if is_binding => (destination, source),
            _ => return Ok(None),
        };
        let proto = info[44];
        Ok(Some(Policy { proto, own, peer }))
    }

    /// `struct selector`, for one address of the machine.
    fn selector(&self, own: IpAddr) -> Vec<u8> {
        const EXACT_BITS: u32 = 8 * 24;
        let length = EXACT_BITS + u32::from(self.peer.length);
        let mut key = length.to_ne_bytes().to_vec();
        key.extend([self.proto, family(own.is_ipv6())]);
        key.extend([self.own.port, self.peer.port, 0].map(u16::to_be_bytes).as_flattened());
        key.extend(address(own));
        key.extend(address(self.peer.network));
        key
    }

    /// The policy for all packets of an address.
    fn for_all(own: IpAddr) -> Policy {
        let all = End {
            network: own,
            length: 0,
            port: 0,
        };
        Policy {
            proto: 0,
            own: all,
            peer: all,
        }
    }
}

/// `None` if the kernel has no IPsec.
fn open() -> io::Result<Option<OwnedFd>> {
    match netlink::open(Some(XFRM)) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::PROTONOSUPPORT) => Ok(None),
        socket => socket.map(Some),
    }
}

/// The policies of the calling thread's network namespace.
pub fn policies() -> io::Result<Vec<Policy>> {
    let mut all = Vec::new();
    let Some(socket) = open()? else { return Ok(all) };
    let request = Untyped {
        kind: GET_POLICY,
        body: &[],
    };
    netlink::ask(socket.as_fd(), request, NLM_F_DUMP, |body| {
        all.extend(Policy::parse(body)?);
        Ok(())
    })?;
    Ok(all)
}

/// A socket that becomes readable when those change, and does not block. `None` if the kernel has no IPsec.
pub fn changes() -> io::Result<Option<OwnedFd>> {
    let Some(socket) = open()? else { return Ok(None) };
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, POLICY_CHANGES))?;
    rustix::io::ioctl_fionbio(&socket, true)?;
    Ok(Some(socket))
}

impl Tables {
    /// Keeps the clients out that these policies cover at these addresses. If those are too many, all are kept out.
    pub fn set_protected(&self, policies: &[Policy], addresses: &[IpAddr]) -> io::Result<()> {
        let pairs = policies
            .iter()
            .flat_map(|policy| addresses.iter().map(move |own| (policy, *own)));
        let pairs = pairs.filter(|(policy, own)| policy.own.contains(*own));
        let selectors = pairs.map(|(policy, own)| policy.selector(own));
        let mut selectors = Vec::from_iter(selectors.take(MAX_SELECTORS + 1));
        if selectors.len() > MAX_SELECTORS {
            selectors = Vec::from_iter(addresses.iter().map(|own| Policy::for_all(*own).selector(*own)));
        }
        let entries = selectors.into_iter().map(|selector| (selector, vec![0; 4]));
        self.protected.fill(&BTreeMap::from_iter(entries))
    }
}
