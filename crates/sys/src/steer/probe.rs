//! Packets that try the path to another node. They look like those between nests, and the programs there note their
//! number (`is_probe` in bpf/steer.bpf.c).

use super::entries::u64_at;
use super::tables::Tables;
use crate::socket::wire;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

const PORT: u16 = 7117;
const MARK: &[u8; 8] = b"dunlin ?";
/// The network identifier of the tunnels. bpf/forward.h has the same.
const TUNNEL_ID: u32 = 7117;

/// A probe as an IP packet.
pub fn packet(inside: Ipv4Addr, number: u64) -> io::Result<Vec<u8>> {
    let end = SocketAddr::from((inside, PORT));
    wire::datagram(end, end, &[*MARK, number.to_ne_bytes()].concat())
}

/// A probe as the content of a tunnel's datagram (VXLAN, RFC 7348).
pub fn tunnelled(inside: Ipv4Addr, number: u64) -> io::Result<Vec<u8>> {
    const HAS_ID: [u8; 4] = [8, 0, 0, 0];
    const ETHERNET: [u8; 14] = [2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 8, 0];
    let id = (TUNNEL_ID << 8).to_be_bytes();
    Ok([&HAS_ID[..], &id, &ETHERNET, &packet(inside, number)?].concat())
}

impl Tables {
    /// The number of the last probe from a hop; 0 if none has come.
    pub fn last_probe(&self, hop: u16) -> io::Result<u64> {
        let value = self.probes.get(&u32::from(hop).to_ne_bytes())?;
        Ok(value.map_or(0, |value| u64_at(&value, 0)))
    }
}
