//! Tells by which endpoints of the inside address the sockets of a private network are reached, as bpf/private.h decides.

use crate::datapath::{Datapath, EdgeError, Inner, endpoint, kernel, monotonic};
use dunlin_proto::endpoint::{Endpoint, Proto};
use dunlin_proto::networks::PublishedPort;
use dunlin_sys::namespace::in_network;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::sockdiag::{InetSocket, SockDiag};
use dunlin_sys::steer::networks::{Mask, STAND_IN};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// How long a mask without a TCP socket lasts after its last packet.
const MASK_LINGERS: Duration = Duration::from_secs(120);
/// The same for an orphan. Linux probes a closed window at least every two minutes.
const ORPHAN_LINGERS: Duration = Duration::from_secs(300);
/// All states of TCP sockets that have a peer.
const WITH_PEER: [u8; 9] = [1, 2, 3, 4, 5, 6, 8, 9, 11];

/// The masks and the published ports of one network.
struct Translation<'a> {
    inner: &'a Inner,
    /// The endpoint of each mask, by that in the container.
    masks: BTreeMap<Endpoint, Endpoint>,
    ports: Vec<PublishedPort>,
}

impl Translation<'_> {
    /// `None` for a connection with a program of the cluster, which the private address steers.
    fn of_connection(&self, own: Endpoint) -> Option<Endpoint> {
        if let Some(outer) = self.masks.get(&own) {
            return Some(*outer);
        }
        let (inside, mut peer) = (self.inner.inside.v4, own.peer()?);
        let IpAddr::V4(address) = peer.ip() else { return None };
        if address == self.inner.address(STAND_IN) {
            peer.set_ip(inside.into());
        } else if address == inside || address.is_loopback() || address == self.inner.address(address.octets()[3]) {
            return None;
        }
        let published = self
            .ports
            .iter()
            .find(|it| (it.proto, it.target) == (own.proto, own.port))?;
        Some(Endpoint::flow(own.proto, published.port, peer))
    }
}

impl Inner {
    fn translation(&self, number: u8, masks: &[Mask]) -> Translation<'_> {
        let pair = |mask: &Mask| {
            let outer = endpoint(&mask.outer).filter(|_| mask.number == number)?;
            Some((Endpoint::flow(outer.proto, mask.inner, outer.peer()?), outer))
        };
        Translation {
            inner: self,
            masks: masks.iter().filter_map(pair).collect(),
            ports: self.ports_of(number),
        }
    }

    /// Lists TCP sockets of this node's private networks, as far as they have the inside address for their peers.
    pub(in crate::datapath) fn translated(
        &self,
        list: impl Fn(&mut SockDiag) -> io::Result<Vec<InetSocket>>,
    ) -> io::Result<Vec<InetSocket>> {
        let (present, mut all) = (self.present(), Vec::new());
        if present.is_empty() {
            return Ok(all);
        }
        let masks = self.tables.private.masks()?;
        for (number, presence) in present {
            let network = File::open(ProcDir::process(presence.first).path("ns/net")).ok();
            let Some(network) = network.filter(|it| it.metadata().is_ok_and(|it| it.ino() == presence.namespace))
            else {
                continue;
            };
            let translation = self.translation(number, &masks);
            for socket in list(&mut in_network(network.as_fd(), SockDiag::open)?)? {
                let outer = translation.of_connection(Endpoint::flow(Proto::Tcp, socket.local.port(), socket.remote));
                all.extend(outer.and_then(|outer| {
                    let (local, remote) = (SocketAddr::from((self.inside.v4, outer.port)), outer.peer()?);
                    Some(InetSocket {
                        local,
                        remote,
                        ..socket
                    })
                }));
            }
        }
        Ok(all)
    }

    /// The endpoints that this node has for private networks. They include the TCP connections in these states.
    pub(in crate::datapath) fn private_ends(&self, states: &[u8]) -> io::Result<BTreeSet<Endpoint>> {
        let mut all = BTreeSet::new();
        if !self.tables.private.network(STAND_IN)?.0 {
            return Ok(all);
        }
        let (present, masks) = (self.present(), self.tables.private.masks()?);
        let sockets = self.translated(|diag| diag.list_both(Proto::Tcp.number(), states))?;
        all.extend(
            sockets
                .iter()
                .map(|it| Endpoint::flow(Proto::Tcp, it.local.port(), it.remote)),
        );
        all.extend(present.keys().flat_map(|number| self.places(*number)));
        let of_present = masks.iter().filter(|it| present.contains_key(&it.number));
        all.extend(
            of_present
                .filter_map(|it| endpoint(&it.outer))
                .filter(|it| it.proto == Proto::Udp),
        );
        let mut translations = BTreeMap::new();
        for orphan in self.tables.private.orphans()?.iter().filter(|it| it.device != 0) {
            let translation = translations
                .entry(orphan.number)
                .or_insert_with(|| self.translation(orphan.number, &masks));
            all.extend(translation.of_connection(Endpoint::flow(Proto::Tcp, orphan.port, orphan.peer)));
        }
        Ok(all)
    }

    /// Removes the masks and the orphans of connections that have ended.
    pub(in crate::datapath) fn tidy_private(&self) -> io::Result<()> {
        let (tables, now) = (&self.tables.private, monotonic());
        let orphans = tables.orphans()?;
        let mut ended = orphans.iter().filter(|it| now.saturating_sub(it.used) > ORPHAN_LINGERS);
        ended.try_for_each(|it| tables.remove_orphan(it))?;
        let mut masks = tables.masks()?;
        if masks.is_empty() {
            return Ok(());
        }
        let mut open = self.private_ends(&WITH_PEER)?;
        open.retain(|it| it.proto == Proto::Tcp);
        masks.retain(|it| {
            now.saturating_sub(it.used) > MASK_LINGERS && endpoint(&it.outer).is_none_or(|end| !open.contains(&end))
        });
        tables.remove_masks(&masks)
    }
}

impl Datapath {
    /// The entries that steer the packets of sockets with these endpoints, until all of [`Datapath::whole`] are held.
    pub fn steered(&self, own: impl Iterator<Item = Endpoint>) -> Result<BTreeSet<Endpoint>, EdgeError> {
        let (Some(inner), Some(scope)) = (&self.0, &self.1) else {
            return Ok(own.collect());
        };
        let (listeners, others): (Vec<_>, Vec<_>) = own.partition(|it| it.peer().is_none() && it.proto == Proto::Tcp);
        let mut all = self.whole();
        all.retain(|it| it.proto == Proto::Tcp && !listeners.is_empty());
        if others.is_empty() {
            return Ok(all);
        }
        let masks = inner.tables.private.masks().map_err(kernel("reading", &"the masks"))?;
        let translation = inner.translation(scope.number, &masks);
        let ports = BTreeSet::from_iter(others.iter().filter(|it| it.peer().is_none()).map(|it| it.port));
        let of_ports = translation
            .masks
            .iter()
            .filter(|(own, _)| own.proto == Proto::Udp && ports.contains(&own.port));
        all.extend(of_ports.map(|it| *it.1));
        all.extend(others.into_iter().filter_map(|it| translation.of_connection(it)));
        Ok(all)
    }

    /// The entries that its private network has without any socket: those of its address and of its published ports.
    pub fn whole(&self) -> BTreeSet<Endpoint> {
        let (Some(inner), Some(scope)) = (&self.0, &self.1) else {
            return BTreeSet::new();
        };
        let ports = inner.ports_of(scope.number);
        ports
            .iter()
            .map(PublishedPort::endpoint)
            .chain(inner.places(scope.number))
            .collect()
    }
}
