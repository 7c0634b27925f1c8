//! The multicast groups of a socket, and the device by which it sends to groups. See ip(7) and ipv6(7).
//!
//! Devices travel by their names, because their indexes can differ between nodes.

use super::{get, get_word, set, set_word};
use crate::bpf::fields::multicast_device;
use rustix::net::netdevice::{index_to_name, name_to_index};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::BorrowedFd;

/// The size of `struct sockaddr_storage`.
const ADDRESS: usize = 128;
/// The size of `struct group_req`. `struct group_filter` goes on with the mode, the number of sources, and the sources.
const REQUEST: usize = 8 + ADDRESS;
const SOURCES_AT: usize = REQUEST + 8;

/// All that a socket has to do with multicast, apart from its plain options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Multicast {
    /// The groups that it has joined.
    pub memberships: Vec<GroupMembership>,
    /// IP_MULTICAST_IF.
    pub sends_from: Option<Ipv4Addr>,
    /// IP_MULTICAST_IF, if it was set without an address.
    #[serde(default)]
    pub sends_on: Option<String>,
    /// IPV6_MULTICAST_IF.
    pub sends_by: Option<String>,
}

/// One group on one device.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GroupMembership {
    device: String,
    group: IpAddr,
    /// The end of `struct group_filter`. It is empty if the socket takes all sources.
    sources: Vec<u8>,
}

impl Multicast {
    /// `groups` are those of the socket's network namespace, each with the index of its device.
    pub fn of(socket: BorrowedFd<'_>, groups: &[(u32, IpAddr)]) -> io::Result<Multicast> {
        let mut memberships = Vec::new();
        for (device, group) in groups {
            memberships.extend(GroupMembership::of(socket, *device, *group)?);
        }
        memberships.sort_unstable();
        let chosen = |level, name| get_word(socket, level, name).ok().filter(|word| *word != 0);
        let sends_by = chosen(libc::IPPROTO_IPV6, libc::IPV6_MULTICAST_IF);
        let sends_from = chosen(libc::IPPROTO_IP, libc::IP_MULTICAST_IF);
        let sends_on = multicast_device(socket).filter(|index| *index != 0 && sends_from.is_none());
        Ok(Multicast {
            memberships,
            sends_from: sends_from.map(|word| word.to_ne_bytes().into()),
            sends_on: sends_on.map(|index| index_to_name(socket, index)).transpose()?,
            sends_by: sends_by.map(|index| index_to_name(socket, index)).transpose()?,
        })
    }

    /// Whether a new socket is the same.
    pub fn is_unused(&self) -> bool {
        *self == Multicast::default()
    }

    /// Gives all of it to a new socket.
    pub fn set(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        if let Some(address) = self.sends_from {
            set(socket, libc::IPPROTO_IP, libc::IP_MULTICAST_IF, &address.octets())?;
        }
        if let Some(device) = &self.sends_on {
            // struct ip_mreqn
            let request = [0, 0, name_to_index(socket, device)?].map(u32::to_ne_bytes);
            set(socket, libc::IPPROTO_IP, libc::IP_MULTICAST_IF, request.as_flattened())?;
        }
        if let Some(device) = &self.sends_by {
            set_word(
                socket,
                libc::IPPROTO_IPV6,
                libc::IPV6_MULTICAST_IF,
                name_to_index(socket, device)?,
            )?;
        }
        self.memberships.iter().try_for_each(|it| it.join(socket))
    }
}

impl GroupMembership {
    fn of(socket: BorrowedFd<'_>, device: u32, group: IpAddr) -> io::Result<Option<GroupMembership>> {
        let (level, mut filter) = request(device, group);
        filter.resize(SOURCES_AT, 0);
        if get(socket, level, libc::MCAST_MSFILTER, &mut filter).is_err() {
            return Ok(None);
        }
        let count = filter.last_chunk().map_or(0, |count| u32::from_ne_bytes(*count)) as usize;
        // The kernel writes as many sources as the structure now asks for.
        filter.resize(SOURCES_AT + count * ADDRESS, 0);
        let has_sources = count > 0 && get(socket, level, libc::MCAST_MSFILTER, &mut filter).is_ok();
        Ok(Some(GroupMembership {
            device: index_to_name(socket, device)?,
            group,
            sources: if has_sources {
                filter.split_off(REQUEST)
            } else {
                Vec::new()
            },
        }))
    }

    fn join(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let (level, request) = request(name_to_index(socket, &self.device)?, self.group);
        set(socket, level, libc::MCAST_JOIN_GROUP, &request)?;
        if !self.sources.is_empty() {
            set(
                socket,
                level,
                libc::MCAST_MSFILTER,
                &[&request[..], &self.sources].concat(),
            )?;
        }
        Ok(())
    }
}

/// The level of a group's options, and its `struct group_req`.
fn request(device: u32, group: IpAddr) -> (i32, Vec<u8>) {
    let mut request = vec![0; REQUEST];
    request[..4].copy_from_slice(&device.to_ne_bytes());
    let (level, family) = match group {
        IpAddr::V4(group) => {
            request[12..16].copy_from_slice(&group.octets());
            (libc::IPPROTO_IP, libc::AF_INET)
        }
        IpAddr::V6(group) => {
            request[16..32].copy_from_slice(&group.octets());
            (libc::IPPROTO_IPV6, libc::AF_INET6)
        }
    };
    request[8..10].copy_from_slice(&(family as u16).to_ne_bytes());
    (level, request)
}
