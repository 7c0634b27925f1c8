//! The tables of private networks (bpf/networks.h, which explains the words).

use super::entries::{Name, flow_key, parse_flow, u64_at};
use crate::bpf::Map;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

/// The hardware address of both ends of a private network's device. bpf/private.h has the same.
pub const MAC: [u8; 6] = [0x02, 0x64, 0x75, 0x6e, 0x6c, 0x70];
/// The number whose address a published port sees in place of the inside address.
pub const STAND_IN: u8 = 1;

/// The address of the private network with this number.
pub fn address(inside: Ipv4Addr, number: u8) -> Ipv4Addr {
    let [a, b, c, _] = inside.octets();
    Ipv4Addr::new(a, b, c ^ 1, number)
}

/// What the cluster allows a private network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The numbers of the networks that it may talk to.
    pub peers: BTreeSet<u8>,
    /// Whether it may call others than those.
    pub may_leave: bool,
    /// A power of two above the slot of each member. It divides the slices that no node has, for further masks.
    pub stride: u16,
}

/// A private network on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Presence {
    /// The index of the machine's end of its device.
    pub device: u32,
    /// The inode number of its namespace.
    pub namespace: u64,
    /// The PID on the machine of the process with which it ends.
    pub first: i32,
}

/// A port of the inside address that leads to a private network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Publication {
    /// The IP protocol number.
    pub proto: u8,
    /// The only address at which clients come in.
    pub address: Option<Ipv4Addr>,
    /// The port of the inside address.
    pub outer: u16,
    /// The number of the network.
    pub number: u8,
    /// The container's port.
    pub inner: u16,
}

/// The port of the inside address by which a container talks to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mask {
    /// That port, and the peer.
    pub outer: Name,
    /// The number of the network.
    pub number: u8,
    /// The container's port.
    pub inner: u16,
    /// What the programs have seen of the connection.
    pub seen: u8,
    /// The time of its last packet, on CLOCK_MONOTONIC.
    pub used: Duration,
}

/// A TCP connection that stays in the namespace which its container has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Orphan {
    /// The number of the network.
    pub number: u8,
    /// The container's port.
    pub port: u16,
    /// The other end, as the container sees it.
    pub peer: SocketAddr,
    /// The hop that has the namespace.
    pub hop: u16,
    /// The machine's end of the namespace's device; 0 on the other hops.
    pub device: u32,
    /// The time of its last packet, on CLOCK_MONOTONIC.
    pub used: Duration,
}

/// The tables of private networks.
#[derive(Debug)]
pub struct NetworkTables {
    networks: Map,
    published: Map,
    masks: Map,
    orphans: Map,
    stages: Map,
}

impl NetworkTables {
    /// Takes the descriptors in the order of [`NetworkTables::fds`].
    pub(super) fn from_fds(fds: &mut impl Iterator<Item = OwnedFd>) -> io::Result<NetworkTables> {
        let mut next = || Map::from_fd(fds.next().ok_or(io::ErrorKind::InvalidData)?);
        Ok(NetworkTables {
            networks: next()?,
            published: next()?,
            masks: next()?,
            orphans: next()?,
            stages: next()?,
        })
    }

    /// The descriptors.
    pub(super) fn fds(&self) -> [BorrowedFd<'_>; 5] {
        [
            &self.networks,
            &self.published,
            &self.masks,
            &self.orphans,
            &self.stages,
        ]
        .map(AsFd::as_fd)
    }

    /// Has the other programs lead to [`Program::PrivateIn`](super::Program::PrivateIn) and
    /// [`Program::PrivateOut`](super::Program::PrivateOut).
    pub fn set_stages(&self, programs: [BorrowedFd<'_>; 2]) -> io::Result<()> {
        let set = |(at, program): (u32, BorrowedFd<'_>)| {
            self.stages.set(&at.to_ne_bytes(), &program.as_raw_fd().to_ne_bytes())
        };
        (0..).zip(programs).try_for_each(set)
    }

    /// Whether the cluster has given a number to a network, and that network if it is here.
    pub fn network(&self, number: u8) -> io::Result<(bool, Option<Presence>)> {
        let value = self.networks.get(&u32::from(number).to_ne_bytes())?;
        let value = value.ok_or(io::ErrorKind::NotFound)?;
        let presence = Presence {
            device: (u64_at(&value, 0) >> 32) as u32,
            namespace: u64_at(&value, 8),
            first: u64_at(&value, 16) as i32,
        };
        Ok((value[0] != 0, (presence.device != 0).then_some(presence)))
    }

    /// The reverse of [`NetworkTables::network`].
    pub fn set_network(&self, number: u8, assigned: Option<&Assignment>, presence: Option<Presence>) -> io::Result<()> {
        let (device, namespace, first) = presence.map_or((0, 0, 0), |it| (it.device, it.namespace, it.first));
        let words = [
            u64::from(assigned.is_some()) | u64::from(device) << 32,
            namespace,
            first as u64,
            assigned.map_or(0, |assignment| assignment.stride.into()),
        ];
        let mut reach = [0u8; 32];
        reach[0] = assigned.is_some_and(|assignment| assignment.may_leave).into();
        for peer in assigned.iter().flat_map(|assignment| &assignment.peers) {
            reach[usize::from(peer / 8)] |= 1 << (peer % 8);
        }
        let value = [words.map(u64::to_ne_bytes).as_flattened(), &reach].concat();
        self.networks.set(&u32::from(number).to_ne_bytes(), &value)
    }

    /// Publishes exactly these ports.
    pub fn publish(&self, all: &[Publication]) -> io::Result<()> {
        let mut entries = BTreeMap::new();
        for it in all {
            let address = it.address.unwrap_or(Ipv4Addr::UNSPECIFIED).octets();
            for (number, port, other) in [(0, it.outer, it.inner), (it.number, it.inner, it.outer)] {
                let value = [&address[..], &other.to_be_bytes(), &u16::from(it.number).to_ne_bytes()];
                entries.insert([[it.proto, number], port.to_be_bytes()].concat(), value.concat());
            }
        }
        self.published.fill(&entries)
    }

    /// All masks.
    pub fn masks(&self) -> io::Result<Vec<Mask>> {
        let mut all = Vec::new();
        self.masks.for_each(|key, value| {
            let outer = parse_flow(key).filter(|_| key[6] == 0);
            all.extend(outer.map(|outer| Mask {
                outer,
                number: value[10],
                inner: u16::from_be_bytes([value[8], value[9]]),
                seen: value[11],
                used: Duration::from_nanos(u64_at(value, 0)),
            }));
        })?;
        Ok(all)
    }

    /// Adds a mask, in place of any other with its port and peer.
    pub fn set_mask(&self, mask: &Mask) -> io::Result<()> {
        for (key, port) in mask.keys()?.into_iter().zip([mask.inner, mask.outer.port]) {
            let used = (mask.used.as_nanos() as u64).to_ne_bytes();
            let value = [&used[..], &port.to_be_bytes(), &[mask.number, mask.seen], &[0; 4]];
            self.masks.set(&key, &value.concat())?;
        }
        Ok(())
    }

    /// Removes these masks, and the inner entries of all that have lost their port.
    pub fn remove_masks(&self, ended: &[Mask]) -> io::Result<()> {
        for mask in ended {
            self.masks.remove(&mask.keys()?[0])?;
        }
        let mut inner = Vec::new();
        self.masks
            .for_each(|key, _| inner.extend((key[6] != 0).then(|| key.to_vec())))?;
        for key in inner {
            let Some(value) = self.masks.get(&key)? else { continue };
            let mut outer = key.clone();
            (outer[2], outer[3], outer[6]) = (value[8], value[9], 0);
            if self
                .masks
                .get(&outer)?
                .is_none_or(|it| it[8..11] != [key[2], key[3], key[6]])
            {
                self.masks.remove(&key)?;
            }
        }
        Ok(())
    }

    /// All orphans.
    pub fn orphans(&self) -> io::Result<Vec<Orphan>> {
        let mut all = Vec::new();
        self.orphans.for_each(|key, value| {
            let ends = parse_flow(key).and_then(|name| Some((name.port, name.peer?)));
            all.extend(ends.map(|(port, peer)| Orphan {
                number: key[6],
                port,
                peer,
                hop: (u64_at(value, 8) >> 32) as u16,
                device: u64_at(value, 8) as u32,
                used: Duration::from_nanos(u64_at(value, 0)),
            }));
        })?;
        Ok(all)
    }

    /// Adds an orphan.
    pub fn set_orphan(&self, orphan: &Orphan) -> io::Result<()> {
        let place = u64::from(orphan.device) | u64::from(orphan.hop) << 32;
        let value = [orphan.used.as_nanos() as u64, place].map(u64::to_ne_bytes);
        self.orphans.set(&orphan.key(), value.as_flattened())
    }

    /// Removes an orphan.
    pub fn remove_orphan(&self, orphan: &Orphan) -> io::Result<()> {
        self.orphans.remove(&orphan.key()).map(drop)
    }
}

impl Mask {
    /// The outer key and the inner one.
    fn keys(&self) -> io::Result<[Vec<u8>; 2]> {
        let peer = self.outer.peer.ok_or(io::ErrorKind::InvalidInput)?;
        let inner = inner_key(self.outer.proto, self.number, self.inner, peer);
        Ok([flow_key(&self.outer, peer), inner])
    }
}

impl Orphan {
    fn key(&self) -> Vec<u8> {
        inner_key(libc::IPPROTO_TCP as u8, self.number, self.port, self.peer)
    }
}

fn inner_key(proto: u8, number: u8, port: u16, peer: SocketAddr) -> Vec<u8> {
    let name = Name {
        proto,
        six: false,
        port,
        peer: Some(peer),
    };
    let mut key = flow_key(&name, peer);
    key[6] = number;
    key
}
