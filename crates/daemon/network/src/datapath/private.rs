//! The private networks of containers. See docs/design/private-networks.md.
//!
//! The register says which networks there are, and a table of the kernel says which of them are on this node. So a new daemon
//! needs no record. It holds no descriptor of a namespace either, and each ends with its processes.

mod belongings;
mod translation;

pub use belongings::Belongings;

use crate::datapath::{Datapath, EdgeError, Inner, devices, entry, kernel, name};
use dunlin_proto::endpoint::{Endpoint, Inside, Proto};
use dunlin_proto::members::Members;
use dunlin_proto::networks::{PrivateNetwork, PublishedPort};
use dunlin_proto::peer::SocketNews;
use dunlin_sys::bpf::{self, Side};
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::in_network;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::sockdiag::{CLOSE_WAIT, ESTABLISHED, SockDiag};
use dunlin_sys::steer::networks::{self, Assignment, Presence, Publication, STAND_IN};
use dunlin_sys::steer::{Program, Programs};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long a start waits until the other nodes know where its network is.
const TOLD_WITHIN: Duration = Duration::from_millis(300);

/// What this daemon knows of the private networks. It is locked after the steering table.
#[derive(Default)]
pub(super) struct Known {
    /// The published ports of each network in the register, by its number. `None` until the tables have them.
    ports: Option<BTreeMap<u8, Vec<PublishedPort>>>,
    /// What the tables allow each of them.
    assignments: BTreeMap<u8, Assignment>,
    /// The copy of the kernel's table.
    present: BTreeMap<u8, Presence>,
    /// The programs for the two ends of a device, from the time when the register has a network.
    programs: Option<Arc<[OwnedFd; 2]>>,
}

/// One namespace of a private network.
pub(super) struct Scope {
    pub(super) address: Ipv4Addr,
    number: u8,
    device: u32,
    namespace: u64,
    diag: Mutex<SockDiag>,
}

/// The addresses of a private network. It has no IPv6 beyond its loopback device.
pub(super) fn alone(v4: Ipv4Addr) -> Inside {
    Inside {
        v4,
        v6: Ipv6Addr::LOCALHOST,
    }
}

/// What each network of the register may do, by its number.
fn assignments(table: &Members) -> BTreeMap<u8, Assignment> {
    let networks = || table.register.networks.values();
    let slots = table.nodes.iter().map(|node| node.slot.0 + 1).max();
    let stride = slots.unwrap_or(1).next_power_of_two();
    let assign = |network: &PrivateNetwork| {
        let peers = networks().filter(|other| network.reaches(other));
        let assignment = Assignment {
            peers: peers.map(|other| other.number).collect(),
            may_leave: network.may_leave(),
            stride,
        };
        (network.number, assignment)
    };
    let stand_in = networks().next().map(|_| (STAND_IN, Assignment::default()));
    networks().map(assign).chain(stand_in).collect()
}

fn namespace_of(host: i32) -> Option<u64> {
    fs::metadata(ProcDir::process(host).path("ns/net"))
        .ok()
        .map(|it| it.ino())
}

impl Datapath {
    /// The address of the private network with this number.
    pub fn private_address(&self, number: u8) -> Option<Ipv4Addr> {
        Some(networks::address(self.0.as_ref()?.inside.v4, number))
    }

    /// Whether a private network has this address.
    pub fn is_private(&self, address: IpAddr) -> bool {
        let (Some(inner), IpAddr::V4(address)) = (&self.0, address) else {
            return false;
        };
        let number = address.octets()[3];
        inner.address(number) == address && lock(&inner.private).ports.iter().any(|it| it.contains_key(&number))
    }

    /// The addresses that the sockets of these processes have, by their PIDs on the machine.
    pub fn inside_of(&self, hosts: &[i32]) -> Option<Inside> {
        let (inner, all) = (self.0.as_ref()?, self.0.as_ref()?.present());
        let namespaces = hosts
            .iter()
            .take_while(|_| !all.is_empty())
            .filter_map(|host| namespace_of(*host));
        let mut own = namespaces.filter_map(|namespace| all.iter().find(|it| it.1.namespace == namespace));
        Some(own.next().map_or(inner.inside, |it| alone(inner.address(*it.0))))
    }

    /// The ports that the running containers of this node have published.
    pub fn published(&self) -> BTreeSet<Endpoint> {
        let Some(inner) = &self.0 else { return BTreeSet::new() };
        let running = inner
            .present()
            .into_iter()
            .filter(|(_, it)| namespace_of(it.first) == Some(it.namespace));
        running
            .flat_map(|it| inner.ports_of(it.0))
            .map(|it| it.endpoint())
            .collect()
    }

    /// Gives a new namespace the device of a private network, and returns the datapath for its sockets. No packet passes before
    /// [`Datapath::settle`].
    pub fn join_private(&self, network: BorrowedFd<'_>, address: Ipv4Addr) -> io::Result<Datapath> {
        let inner = self.inner().map_err(io::Error::other)?;
        inner.follow_register()?;
        let programs = lock(&inner.private).programs.clone();
        let Some(programs) = programs.filter(|_| self.is_private(address.into())) else {
            return Err(io::Error::other(format!("the register has no network with {address}")));
        };
        let mtu = devices::nest_mtu(&inner.network, &lock(&inner.link), inner.config.listen.ip());
        let mtus = [mtu, inner.network.outside_mtu];
        devices::join_private(network, [address, inner.address(STAND_IN)], mtus)?;
        let attach = |at: usize, device: &str, side| {
            bpf::attach_for_good(programs[at].as_fd(), devices::named(device)?.index, side)
        };
        attach(0, &devices::private_name(network)?, Side::Ingress)?;
        in_network(network, || attach(1, devices::INNER, Side::Egress))?;
        self.of_private(network, address)
    }

    /// The datapath for the sockets of a namespace that [`Datapath::join_private`] has joined.
    pub fn of_private(&self, network: BorrowedFd<'_>, address: Ipv4Addr) -> io::Result<Datapath> {
        let scope = Scope {
            address,
            number: address.octets()[3],
            device: devices::named(&devices::private_name(network)?)?.index,
            namespace: rustix::fs::fstat(network)?.st_ino,
            diag: Mutex::new(in_network(network, SockDiag::open)?),
        };
        Ok(Datapath(self.0.clone(), Some(Arc::new(scope))))
    }

    /// Like [`Datapath::of_private`], for the namespace of a process. `None` unless that has such a device.
    pub fn of_member(&self, host: i32) -> io::Result<Option<Datapath>> {
        let network = File::open(ProcDir::process(host).path("ns/net"))?;
        let device = in_network(network.as_fd(), || Ok(devices::named(devices::INNER).ok()))?;
        match device
            .filter(|it| it.mac == networks::MAC)
            .as_ref()
            .map(|it| &it.addresses[..])
        {
            Some([IpAddr::V4(address)]) => self.of_private(network.as_fd(), *address).map(Some),
            _ => Ok(None),
        }
    }

    /// Whether it serves a private network.
    pub fn is_scoped(&self) -> bool {
        self.1.is_some()
    }

    /// Steers the address and the published ports of its private network to this namespace, which has this process as a
    /// member. The source of the move tells the peers.
    pub fn settle(&self, member: i32) -> Result<(), EdgeError> {
        let (Some(inner), Some(scope)) = (&self.0, &self.1) else {
            return Ok(());
        };
        let parent = |host: &i32| Some(ProcDir::process(*host).status().ok()?.ppid);
        let members =
            std::iter::successors(Some(member), parent).take_while(|it| namespace_of(*it) == Some(scope.namespace));
        let presence = Presence {
            device: scope.device,
            namespace: scope.namespace,
            first: members.last().unwrap_or(member),
        };
        let _turn = inner.turn();
        inner.set_presence(scope.number, Some(presence))?;
        inner.take(&Vec::from_iter(self.whole()))
    }

    /// Like [`Datapath::settle`], for a container that starts. All peers that answer know of it when this returns.
    pub fn open_private(&self, member: i32) -> Result<(), EdgeError> {
        let (Some(inner), Some(scope)) = (&self.0, &self.1) else {
            return Ok(());
        };
        self.settle(member)?;
        for endpoint in inner.places(scope.number) {
            let (node, epoch) = (inner.own, inner.entry_of(&name(&endpoint))?.map_or(0, |it| it.epoch));
            inner.news.tell(&[SocketNews::At { endpoint, node, epoch }]);
        }
        let ports = Vec::from_iter(inner.ports_of(scope.number).iter().map(PublishedPort::endpoint));
        ports.iter().for_each(|port| inner.news.arrived(port));
        self.open_now(&ports)?;
        inner.news.wait_told(TOLD_WITHIN);
        Ok(())
    }

    /// Forgets the private networks that have ended or left. The peers are told of an end.
    pub fn drop_absent(&self) -> Result<(), EdgeError> {
        let inner = self.inner()?;
        for (number, presence) in inner.present() {
            let (_turn, places) = (inner.turn(), inner.places(number));
            let entry = inner.entry_of(&name(&places[1]))?;
            let is_here = entry.is_some_and(|it| it.hop == inner.own.0);
            let runs = namespace_of(presence.first) == Some(presence.namespace);
            // The old processes of a move end before its hand-over.
            if is_here && (runs || entry.is_some_and(|it| it.hold)) || inner.present().get(&number) != Some(&presence) {
                continue;
            }
            inner.set_presence(number, None)?;
            for endpoint in places.into_iter().filter(|_| is_here) {
                inner.remove(&endpoint)?;
                inner.news.tell(&[SocketNews::Closed { endpoint }]);
            }
        }
        Ok(())
    }
}

impl Inner {
    fn address(&self, number: u8) -> Ipv4Addr {
        networks::address(self.inside.v4, number)
    }

    /// The entries that steer a private address: that of SYNs, and that of all other packets. No socket has these endpoints.
    fn places(&self, number: u8) -> [Endpoint; 2] {
        [Proto::Tcp, Proto::Udp].map(|proto| Endpoint::flow(proto, 0, SocketAddr::from((self.address(number), 0))))
    }

    /// Where the private addresses of this node are.
    pub(super) fn news_of_private(&self) -> Vec<SocketNews> {
        let (node, places) = (
            self.own,
            self.present().into_keys().flat_map(|number| self.places(number)),
        );
        let news = |endpoint| {
            let entry = self.entry_of(&name(&endpoint)).ok()??;
            let epoch = entry.epoch;
            (entry.hop == node.0 && !entry.hold).then_some(SocketNews::At { endpoint, node, epoch })
        };
        places.filter_map(news).collect()
    }

    /// Whether this is such news, and only repeats what the table has.
    pub(super) fn knows_private(&self, news: &SocketNews) -> bool {
        let SocketNews::At { endpoint, epoch, .. } = news else {
            return false;
        };
        let is_known = || {
            self.entry_of(&name(endpoint))
                .is_ok_and(|it| it.is_some_and(|it| it.epoch >= *epoch))
        };
        endpoint.port == 0 && is_known()
    }

    fn present(&self) -> BTreeMap<u8, Presence> {
        lock(&self.private).present.clone()
    }

    fn ports_of(&self, number: u8) -> Vec<PublishedPort> {
        let known = lock(&self.private);
        known
            .ports
            .as_ref()
            .and_then(|all| all.get(&number))
            .cloned()
            .unwrap_or_default()
    }

    fn set_presence(&self, number: u8, presence: Option<Presence>) -> Result<(), EdgeError> {
        let mut known = lock(&self.private);
        let assignment = known.assignments.get(&number);
        let set = self.tables.private.set_network(number, assignment, presence);
        set.map_err(kernel("steering", &self.address(number)))?;
        known.present.remove(&number);
        known.present.extend(presence.map(|it| (number, it)));
        Ok(())
    }

    /// Gives the tables the networks of the register.
    pub(super) fn follow_register(&self) -> io::Result<()> {
        let (mut known, tables) = (lock(&self.private), &self.tables.private);
        let of = |it: &PrivateNetwork| (it.number, it.ports.clone());
        let table = self.members.table();
        let all = BTreeMap::from_iter(table.register.networks.values().map(of));
        let assignments = assignments(&table);
        if known.ports.as_ref() == Some(&all) && known.assignments == assignments {
            return Ok(());
        }
        if !all.is_empty() && known.programs.is_none() {
            let programs = Programs::of(&self.tables, self.network.node_addresses);
            tables.set_stages([
                programs.load(Program::PrivateIn)?.as_fd(),
                programs.load(Program::PrivateOut)?.as_fd(),
            ])?;
            known.programs = Some(Arc::new([
                programs.load(Program::PrivateEdge)?,
                programs.load(Program::PrivateEgress)?,
            ]));
        }
        let mut published = Vec::new();
        for (number, ports) in &all {
            published.extend(ports.iter().map(|it| Publication {
                proto: it.proto.number(),
                address: it.address,
                outer: it.port,
                number: *number,
                inner: it.target,
            }));
        }
        let ((first, last), share) = (self.slices.of(self.own), self.slices.width() / 3);
        let masks = (first..=last).rev().take(if all.is_empty() { 0 } else { share.into() });
        let own = published
            .iter()
            .map(|it| it.outer)
            .filter(|it| (first..=last).contains(it));
        let reserved = BTreeSet::from_iter(masks.chain(own));
        self.away.set_private(reserved.clone())?;
        tables.publish(&published)?;
        for number in STAND_IN..u8::MAX {
            let (was_assigned, presence) = tables.network(number)?;
            let assignment = assignments.get(&number);
            if assignment.is_some() != was_assigned || assignment != known.assignments.get(&number) {
                tables.set_network(number, assignment, presence)?;
            }
            known.present.extend(presence.map(|it| (number, it)));
        }
        let is_first = !all.is_empty() && known.ports.as_ref().is_none_or(BTreeMap::is_empty);
        known.ports = Some(all);
        known.assignments = assignments;
        drop(known);
        if is_first { self.protect(&reserved) } else { Ok(()) }
    }

    /// Gives entries to the nest's connections that have these ports from before their reservation. No mask takes those.
    fn protect(&self, ports: &BTreeSet<u16>) -> io::Result<()> {
        for proto in [Proto::Tcp, Proto::Udp] {
            let sockets = lock(&self.diag).list_both(proto.number(), &[ESTABLISHED, CLOSE_WAIT])?;
            for socket in sockets.iter().filter(|it| ports.contains(&it.local.port())) {
                let (_turn, name) = (
                    self.turn(),
                    name(&Endpoint::flow(proto, socket.local.port(), socket.remote)),
                );
                if self.tables.get(&name)?.is_none() {
                    self.tables.set(&name, &entry(None, self.own, false, 0))?;
                }
            }
        }
        Ok(())
    }
}
