//! The routes of the calling thread's network namespace.

use super::{Device, source_towards};
use crate::netlink;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsFd;

/// How many routes are read. A router may have a million.
pub const MAX_ROUTES: usize = 1024;
/// An address for documentation (RFC 3849). The route to it is the default route.
const WORLD: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0xffff, 0, 0, 0, 1);

/// The way to a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The network's address.
    pub to: Ipv6Addr,
    /// The length of its prefix.
    pub length: u8,
    /// The address from which packets go there.
    pub source: Ipv6Addr,
    /// The index of the device by which they leave.
    pub device: u32,
}

/// The routes to other hosts, of all tables. The kernel is asked for the source of each, so its rules count.
pub fn routes6(devices: &[Device]) -> io::Result<Vec<Route>> {
    let mut networks = BTreeMap::from([((Ipv6Addr::UNSPECIFIED, 0), None)]);
    let table = match File::open("/proc/thread-self/net/ipv6_route") {
        // The kernel has no IPv6.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        table => table?,
    };
    for line in BufReader::new(table).lines() {
        let line = line?;
        if let Some((to, length, name)) = parse(&line) {
            let device = devices.iter().find(|device| device.name == name);
            networks
                .entry((to, length))
                .or_default()
                .get_or_insert(device.map_or(0, |d| d.index));
        }
        if networks.len() == MAX_ROUTES {
            break;
        }
    }
    let route = |((to, length), device): ((Ipv6Addr, u8), Option<u32>)| {
        let last = Ipv6Addr::from_bits(to.to_bits() | u128::MAX.checked_shr(length.into()).unwrap_or(0));
        let IpAddr::V6(source) = source_towards(if length == 0 { WORLD } else { last }.into())? else {
            return None;
        };
        // Several tables may have the network. The source tells which one the rules have chosen.
        let has_source = |device: &&Device| device.name != "lo" && device.addresses.contains(&source.into());
        let device = devices.iter().find(has_source).map(|d| d.index).or(device)?;
        Some(Route {
            to,
            length,
            source,
            device,
        })
    };
    Ok(networks.into_iter().filter_map(route).collect())
}

/// Has the loopback device take the packets for an address. See rtnetlink(7).
pub fn make_local(address: IpAddr) -> io::Result<()> {
    const LOOPBACK: u32 = 1;
    let address = address.to_canonical();
    let mut route = RouteMessage::default();
    (route.header.address_family, route.header.destination_prefix_length) = match address {
        IpAddr::V4(_) => (AddressFamily::Inet, 32),
        IpAddr::V6(_) => (AddressFamily::Inet6, 128),
    };
    route.header.table = libc::RT_TABLE_LOCAL;
    route.header.protocol = RouteProtocol::Boot;
    route.header.scope = RouteScope::Host;
    route.header.kind = RouteType::Local;
    route.attributes = vec![
        RouteAttribute::Destination(address.into()),
        RouteAttribute::Oif(LOOPBACK),
    ];
    let request = RouteNetlinkMessage::NewRoute(route);
    netlink::order(netlink::open(None)?.as_fd(), request, NLM_F_CREATE | NLM_F_REPLACE)
}

/// The network and the device in a line of /proc/net/ipv6_route. `None` if the route leads to no other host.
fn parse(line: &str) -> Option<(Ipv6Addr, u8, &str)> {
    const REJECT_ANYCAST_LOCAL: u32 = 0x200 | 0x10_0000 | 0x8000_0000;
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let flags = u32::from_str_radix(fields.get(8)?, 16).ok()?;
    let to = Ipv6Addr::from(u128::from_str_radix(fields[0], 16).ok()?);
    let leads_away = flags & REJECT_ANYCAST_LOCAL == 0 && !to.is_multicast() && !to.is_unicast_link_local();
    leads_away.then_some((to, u8::from_str_radix(fields[1], 16).ok()?, *fields.get(9)?))
}
