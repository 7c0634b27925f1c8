//! What the tables at the edge say: about the node, about hops, and about endpoints. Also its layout in the tables.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

/// The number that stands for no hop.
pub const NOWHERE: u16 = 0xffff;

/// The first of the addresses by which the nests know the machines. bpf/machine.h has the same.
const MACHINES: Ipv4Addr = Ipv4Addr::new(169, 254, 68, 0);

/// The address that leads to the name server of a program's present machine. bpf/passages.h has the same.
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(169, 254, 67, 53);

/// The address by which the nests know the machine of this hop.
pub fn machine(hop: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(MACHINES.to_bits() + u32::from(hop))
}

/// What the programs must know about their node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The addresses that every nest has.
    pub inside: (Ipv4Addr, Ipv6Addr),
    /// The addresses by which the world reaches the cluster, if it has any.
    pub outside: (Option<Ipv4Addr>, Option<Ipv6Addr>),
    /// The node's own address on the link.
    pub underlay: IpAddr,
    /// The cookie of the machine's network namespace, see [`crate::namespace::network_cookie`].
    pub machine: u64,
    /// The index of the host's end of the nest's device.
    pub nest_if: u32,
    /// The index of the nest's end of that device.
    pub inner_if: u32,
    /// The index of the device where held packets wait.
    pub park_if: u32,
    /// The index of a gateway's device to the world; 0 on other nodes.
    pub outside_if: u32,
    /// The index of the tunnel device; 0 if there is none.
    pub tunnel_if: u32,
    /// The hop of this node itself.
    pub own: u16,
    /// The gateway's hop, or [`NOWHERE`].
    pub gateway: u16,
    /// The first port that belongs to a slice.
    pub slice_first: u16,
    /// The number of ports in a slice.
    pub slice_width: u16,
    /// The number of slices.
    pub slices: u16,
}

/// What the programs must know about the machine's network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site {
    /// The index of the device on the link between the nodes.
    pub link_if: u32,
    /// The port on which the daemon listens for its peers.
    pub daemon_port: u16,
    /// The first of the ports from which programs' connections leave the machine.
    pub spare_first: u16,
    /// The number of those ports.
    pub spare_count: u16,
    /// The index of the device where first packets wait for the machine's output rules.
    pub lobby_if: u32,
}

/// The way to reach a hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hop {
    /// It is a neighbour on a link.
    Neighbour {
        /// Its hardware address on that link.
        mac: [u8; 6],
        /// The hardware address of our device.
        own_mac: [u8; 6],
        /// The index of our device.
        device: u32,
    },
    /// It is at the other end of a tunnel.
    Tunnel {
        /// The IPv4 address of our end.
        own: Ipv4Addr,
        /// The IPv4 address of the other end.
        address: Ipv4Addr,
        /// The hardware address of the tunnel device. It is the same on all nodes.
        mac: [u8; 6],
        /// The index of our tunnel device.
        device: u32,
    },
}

/// An endpoint of the inside address: a protocol and a port, for everybody or for one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    /// The IP protocol number.
    pub proto: u8,
    /// Whether it is of IPv6.
    pub six: bool,
    /// The port on the inside address.
    pub port: u16,
    /// The peer of a connection, of the same address family.
    pub peer: Option<SocketAddr>,
}

/// What a table says about an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Entry {
    /// The hop that has the socket.
    pub hop: u16,
    /// Whether its packets are held.
    pub hold: bool,
    /// Flags of the closing segments that were seen, see [`Entry::is_closed`].
    pub seen: u8,
    /// A number of the daemon's own, or the time when the programs have learned the entry.
    pub epoch: u64,
    /// The number of packets so far.
    pub packets: u64,
    /// The number of bytes so far.
    pub bytes: u64,
    /// When the last packet came, on CLOCK_MONOTONIC; zero if none came.
    pub used: Duration,
}

impl Entry {
    /// The flag in `seen` by which the nest drops what the socket sends, if that has an SO_MARK.
    pub const IS_MUTED: u8 = 8;

    /// Whether both ends of the connection have sent FIN, or one has sent RST.
    pub fn is_closed(&self) -> bool {
        self.seen & 3 == 3 || self.seen & 4 != 0
    }
}

/// The numbers of packets that did not get through, by reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// The sender used a source address or port that is not its own.
    pub spoofed: u64,
    /// They came from outside, for an endpoint without an entry.
    pub closed: u64,
    /// There is no way to their destination.
    pub unreachable: u64,
    /// Fragments of a packet whose first fragment was not seen.
    pub fragment: u64,
    /// They ran in a circle.
    pub looped: u64,
    /// They could not be rewritten.
    pub odd: u64,
    /// They are held, not lost.
    pub held: u64,
    /// They came from an unknown hop.
    pub stranger: u64,
}

impl Entry {
    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(40);
        bytes.extend(self.hop.to_ne_bytes());
        bytes.extend([u8::from(self.hold), self.seen, 0, 0, 0, 0]);
        let used = self.used.as_nanos() as u64;
        bytes.extend(
            [self.epoch, self.packets, self.bytes, used]
                .iter()
                .flat_map(|n| n.to_ne_bytes()),
        );
        bytes
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<Entry> {
        (bytes.len() == 40).then(|| Entry {
            hop: u16::from_ne_bytes([bytes[0], bytes[1]]),
            hold: bytes[2] != 0,
            seen: bytes[3],
            epoch: u64_at(bytes, 8),
            packets: u64_at(bytes, 16),
            bytes: u64_at(bytes, 24),
            used: Duration::from_nanos(u64_at(bytes, 32)),
        })
    }
}

/// An address in the form of the programs: IPv4 in the first four of sixteen bytes.
pub(super) fn address(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(v4) => {
            let mut bytes = [0; 16];
            bytes[..4].copy_from_slice(&v4.octets());
            bytes
        }
        IpAddr::V6(v6) => v6.octets(),
    }
}

pub(super) fn parse_address(bytes: &[u8; 16], six: bool) -> IpAddr {
    match six {
        true => IpAddr::V6(Ipv6Addr::from(*bytes)),
        false => IpAddr::V4(Ipv4Addr::new(bytes[0], bytes[1], bytes[2], bytes[3])),
    }
}

pub(super) fn family(six: bool) -> u8 {
    if six { 6 } else { 4 }
}

pub(super) fn port_key(name: &Name) -> Vec<u8> {
    let port = name.port.to_be_bytes();
    vec![name.proto, family(name.six), port[0], port[1]]
}

pub(super) fn parse_port(key: &[u8]) -> Option<Name> {
    (key.len() == 4).then(|| Name {
        proto: key[0],
        six: key[1] == 6,
        port: u16::from_be_bytes([key[2], key[3]]),
        peer: None,
    })
}

pub(super) fn flow_key(name: &Name, peer: SocketAddr) -> Vec<u8> {
    let mut key = port_key(name);
    key.extend(peer.port().to_be_bytes());
    key.extend([0, 0]);
    key.extend(address(peer.ip()));
    key
}

pub(super) fn parse_flow(key: &[u8]) -> Option<Name> {
    let port = parse_port(key.get(..4)?)?;
    let peer = parse_address(key.get(8..)?.first_chunk()?, port.six);
    let peer = SocketAddr::new(peer, u16::from_be_bytes([key[4], key[5]]));
    Some(Name {
        peer: Some(peer),
        ..port
    })
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_ne_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
