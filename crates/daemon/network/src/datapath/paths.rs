//! Probes the path from this nest to each other one. That is WireGuard, whose keys travel with the probes. On a trusted link,
//! it chooses between frames and the tunnel.
//!
//! A probe looks like a packet between nests, and the programs at the other end note its number. The other daemon is then
//! asked for that number. Routers, VPNs and the switches of clouds pass no such frame, though the daemons reach each other.

use crate::datapath::outside::Outside;
use crate::datapath::wireguard::{self, Protection};
use crate::datapath::{Datapath, EdgeError, Inner, epoch_now, kernel};
use dunlin_peers::config::Tunnel;
use dunlin_peers::failure::{failure, invalid, log, nest_failure};
use dunlin_peers::timers::{Next, Timer};
use dunlin_peers::{LOOK_WITHIN, Peers, RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind, PathRow};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::ClusterNode;
use dunlin_sys::links::Device;
use dunlin_sys::mutex::lock;
use dunlin_sys::socket::wire::Frames;
use dunlin_sys::steer::{Hop, probe};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// How long a path that works is believed, and one that does not.
const GOOD_FOR: Duration = Duration::from_secs(30);
const BAD_FOR: Duration = Duration::from_secs(2);
/// How long to wait for each of the probes of one way, before the other end is asked.
const WAITS_MS: [u64; 4] = [1, 10, 50, 150];
/// If two handshakes of WireGuard cross, both fail. So the node with the higher slot waits so long with its first probe.
const HEAD_START: Duration = Duration::from_millis(250);
/// WireGuard repeats a handshake after 5 s. So its path counts as blocked only after so long without a probe.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(12);

/// A hop without a device. Its packets are dropped.
const NO_WAY: Hop = Hop::Neighbour {
    mac: [0; 6],
    own_mac: [0; 6],
    device: 0,
};

/// What is known of the path to a node.
#[derive(Debug, Default)]
pub(super) struct Path {
    /// The node's hardware address on the link, once it has told it.
    mac: Option<[u8; 6]>,
    /// When it is probed again. `None`: at once.
    due: Option<Instant>,
    /// The result of the last probe, if the node has answered.
    verdict: Option<Result<(), Failure>>,
    /// How the node protects packets, once it has told it.
    protection: Option<Protection>,
    /// When WireGuard has got the node's present key.
    keyed: Option<Instant>,
    /// Since when no probe has passed through WireGuard.
    lost_since: Option<Instant>,
}

/// Why a path is not known to work.
enum Trouble {
    /// The node does not answer.
    Silent,
    /// WireGuard may still be shaking hands. The last verdict stands.
    Pending,
    Failed(Failure),
}

/// How a probe travels.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    Frame,
    Tunnel,
    WireGuard,
}

/// Has a node expect probes from the caller, and asks for the last one that came.
#[derive(Debug, Serialize, Deserialize)]
struct Probe {
    /// The caller's hardware address on the link.
    mac: [u8; 6],
    /// Whether the probes come by the tunnel of a trusted link.
    is_tunnel: bool,
    protection: Protection,
    outside: Outside,
}

#[derive(Debug, Serialize, Deserialize)]
struct Probed {
    mac: [u8; 6],
    /// The number of the caller's last probe.
    number: u64,
    has_portals: bool,
    protection: Protection,
    outside: Outside,
}

request!(Probe, "probe", Probed);

/// Asks a node for its paths to the others.
#[derive(Debug, Serialize, Deserialize)]
struct GetPaths;

request!(GetPaths, "paths", Vec<PathRow>);

pub(super) fn serve_peers(inner: &Arc<Inner>, handlers: &mut RequestHandlers) {
    handlers.add(inner, |inner, from, request: Probe| {
        inner
            .meet(from, request.mac, Some(request.protection))
            .map_err(nest_failure)?;
        inner.adopt(&request.outside).map_err(nest_failure)?;
        if request.is_tunnel {
            inner.ready_tunnel()?;
        }
        Ok(Probed {
            mac: inner.mac(),
            number: inner.tables.last_probe(from.0).map_err(nest_failure)?,
            has_portals: inner.network.node_addresses,
            protection: inner.wireguard.protection(),
            outside: lock(&inner.outside).clone(),
        })
    });
    handlers.add(inner, |inner, _, GetPaths| Ok(inner.rows()));
}

/// Starts the timer that probes. It runs until `peers` is dropped.
pub(super) fn start(inner: &Arc<Inner>, peers: &Arc<Peers>) -> io::Result<()> {
    let timer = Timer::new("probes").woken_by(&inner.path_changed);
    let inner = inner.clone();
    timer
        .woken_by(&peers.members.changed)
        .start(peers, move |peers| inner.probe_due(peers))
}

/// The probed paths of all nodes that answer, ordered by their names.
pub fn all(datapath: &Datapath, peers: &Peers) -> Vec<PathRow> {
    let Some(inner) = &datapath.0 else { return Vec::new() };
    let mut rows = peers.survey(&GetPaths).0.concat();
    rows.extend(inner.rows());
    rows.sort_by(|a, b| (&a.from, &a.to).cmp(&(&b.from, &b.to)));
    rows
}

impl Datapath {
    /// Sets the MAC address of a peer on the link, as the peer has told it.
    pub fn neighbour(&self, slot: Slot, mac: [u8; 6]) -> Result<(), EdgeError> {
        let inner = self.inner()?;
        inner.members.node(slot).ok_or(EdgeError::UnknownNode(slot))?;
        inner.meet(slot, mac, None).map_err(kernel("reaching", &slot))
    }

    /// Why the packets of this nest do not reach that of a node. `None` if they do, or if nothing is known.
    pub fn blockage(&self, to: Slot) -> Option<Failure> {
        let inner = self.0.as_ref()?;
        let other = inner.members.node(to)?;
        let paths = lock(&inner.paths);
        let path = paths.get(&to);
        let conflict = inner.conflict(&other, path.and_then(|path| path.protection.as_ref()));
        let verdict = path.and_then(|path| path.verdict.clone()?.err());
        conflict.or(verdict.filter(|failure| failure.kind == FailureKind::Unreachable))
    }
}

impl Inner {
    /// Takes up what a node has said of itself.
    fn meet(&self, slot: Slot, mac: [u8; 6], protection: Option<Protection>) -> io::Result<()> {
        let mut paths = lock(&self.paths);
        let path = paths.entry(slot).or_default();
        let mut has_changed = path.mac.replace(mac) != Some(mac);
        if let Some((protection, node)) = protection.zip(self.members.node(slot)) {
            if self.wireguard.meet(&node, &protection)? {
                path.keyed = Some(Instant::now());
                path.lost_since = None;
            }
            has_changed |= path.protection.as_ref() != Some(&protection);
            path.protection = Some(protection);
        }
        if has_changed {
            path.due = None;
            self.path_changed.fire();
        }
        self.set_hop(slot, path, None)
    }

    /// Writes the ways to all nodes again, because a device may be another one.
    pub(super) fn set_hops(&self) -> io::Result<()> {
        let paths = lock(&self.paths);
        paths
            .iter()
            .try_for_each(|(slot, path)| self.set_hop(*slot, path, None))
    }

    /// Writes the way to a node that was met. Without `is_tunnel`, it stays of its kind: the table outlives the daemon that has
    /// probed. The caller has the lock of the paths.
    fn set_hop(&self, slot: Slot, path: &Path, is_tunnel: Option<bool>) -> io::Result<()> {
        let node = self.members.node(slot).filter(|_| !slot.is_witness());
        let Some((node, mac)) = node.zip(path.mac) else {
            return Ok(());
        };
        let tunnel = lock(&self.tunnel).clone();
        let through = |tunnel: Device, own, address| Hop::Tunnel {
            own,
            address,
            mac: tunnel.mac,
            device: tunnel.index,
        };
        if !self.network.trusted_link {
            // No frame counts as the node's, and only its key opens this address.
            let address = wireguard::address_of(slot);
            self.tables.set_station(slot.0, [0; 6], address.into())?;
            let hop = tunnel.map(|tunnel| through(tunnel, wireguard::address_of(self.own), address));
            return self.tables.set_hop(slot.0, &hop.unwrap_or(NO_WAY));
        }
        if self.conflict(&node, path.protection.as_ref()).is_some() {
            return self.tables.set_hop(slot.0, &NO_WAY);
        }
        let address = node.address.ip().to_canonical();
        self.tables.set_station(slot.0, mac, address)?;
        let is_tunnel = match is_tunnel {
            Some(is_tunnel) => is_tunnel,
            None => self.network.tunnel == Tunnel::Always || self.tables.is_tunnelled(slot.0)?,
        };
        let link = lock(&self.link).clone();
        let hop = match (
            tunnel.filter(|_| is_tunnel),
            self.config.listen.ip().to_canonical(),
            address,
        ) {
            (Some(tunnel), IpAddr::V4(own), IpAddr::V4(address)) => through(tunnel, own, address),
            _ => Hop::Neighbour {
                mac,
                own_mac: link.mac,
                device: if link.is_framed { link.index } else { 0 },
            },
        };
        self.tables.set_hop(slot.0, &hop)
    }

    fn rows(&self) -> Vec<PathRow> {
        let row = |(slot, path): (&Slot, &Path)| {
            Some(PathRow {
                from: self.config.name.clone(),
                to: self.members.node(*slot)?.name,
                is_tunnel: self.network.trusted_link && self.tables.is_tunnelled(slot.0).ok()?,
                failure: path.verdict.clone()?.err(),
            })
        };
        lock(&self.paths).iter().filter_map(row).collect()
    }

    fn probe_due(&self, peers: &Peers) -> Next {
        let others = peers.others();
        log("keeping WireGuard up to date", self.tend_wireguard(peers, &others));
        let mut paths = lock(&self.paths);
        for (_, path) in paths.iter_mut().filter(|(slot, _)| !others.contains(slot)) {
            path.due = None;
            path.verdict = None;
            path.lost_since = None;
        }
        let is_due = |paths: &BTreeMap<Slot, Path>, slot| {
            let due = paths.get(slot).and_then(|path| path.due);
            due.is_none_or(|due| due <= Instant::now())
        };
        let due: Vec<Slot> = others.iter().filter(|slot| is_due(&paths, slot)).copied().collect();
        drop(paths);
        for slot in due {
            let outcome = self.probe(peers, slot);
            let mut paths = lock(&self.paths);
            let path = paths.entry(slot).or_default();
            let (verdict, lasts) = match outcome {
                Ok(()) => (Some(Ok(())), GOOD_FOR),
                Err(Trouble::Failed(failure)) => (Some(Err(failure)), BAD_FOR),
                Err(Trouble::Silent) => (None, BAD_FOR),
                Err(Trouble::Pending) => (path.verdict.clone(), HEAD_START),
            };
            if let Some(Err(failure)) = verdict.as_ref().filter(|_| path.verdict != verdict) {
                tracing::warn!(hint = failure.hint, "{}", failure.message);
            }
            path.due = Some(Instant::now() + lasts);
            path.verdict = verdict;
        }
        let next = lock(&self.paths).values().filter_map(|path| path.due).min();
        next.map_or(Next::Idle, |at| {
            Next::After(at.saturating_duration_since(Instant::now()))
        })
    }

    /// Makes the devices that are missing, and follows the members.
    fn tend_wireguard(&self, peers: &Peers, others: &[Slot]) -> io::Result<()> {
        let link = lock(&self.link).clone();
        if self.wireguard.set_up(&link, &self.members.table()) {
            self.follow_machine()?;
        }
        // No node is met meanwhile, which a newer table may have.
        let paths = lock(&self.paths);
        let has_new_key = self.wireguard.follow(&self.members.table())?;
        drop(paths);
        if has_new_key {
            // No packet passes until a peer knows the key, so all hear of it at once. Each then begins the handshake.
            let answers = peers.ask_each(others, &self.request(false), LOOK_WITHIN);
            for (slot, _) in answers.iter().filter(|(_, answer)| answer.is_err()) {
                lock(&self.paths).entry(*slot).or_default().due = None;
            }
        }
        Ok(())
    }

    /// Finds a way to a node that passes, and takes it.
    fn probe(&self, peers: &Peers, slot: Slot) -> Result<(), Trouble> {
        let other = self.members.node(slot).ok_or(Trouble::Silent)?;
        let first = self.ask(peers, slot, false).map_err(|_| Trouble::Silent)?;
        if let Some(conflict) = self.conflict(&other, Some(&first.protection)) {
            return Err(Trouble::Failed(conflict));
        }
        match self.network.trusted_link {
            true => self.probe_trusted(peers, &other, first.mac)?,
            false => self.probe_wireguard(peers, &other)?,
        }
        if first.has_portals != self.network.node_addresses {
            let message = format!(
                "`node_addresses` differs between {} and {}",
                self.config.name, other.name
            );
            let hint = "give all nodes the same value, and restart their daemons";
            return invalid(message, hint).map_err(Trouble::Failed);
        }
        Ok(())
    }

    /// Why no packet can pass between this node and one that protects them so.
    fn conflict(&self, other: &ClusterNode, protection: Option<&Protection>) -> Option<Failure> {
        use Protection::{Key, Lacking, Unwanted};
        let differs = |trusting: &str, encrypting: &str| {
            let why = format!("{trusting} has `trusted_link = true`, and {encrypting} has not");
            self.blocked(other, &why, "give all nodes the same value, and restart their daemons")
        };
        match (&self.wireguard.protection(), protection) {
            (Unwanted, Some(Key(_) | Lacking(_))) => Some(differs(&self.config.name, &other.name)),
            (Key(_) | Lacking(_), Some(Unwanted)) => Some(differs(&other.name, &self.config.name)),
            (Lacking(lack), _) | (_, Some(Lacking(lack))) => Some(self.refused(other, lack)),
            (Unwanted, Some(Unwanted) | None) | (Key(_), Some(Key(_)) | None) => None,
        }
    }

    fn blocked(&self, other: &ClusterNode, why: &str, hint: &str) -> Failure {
        let message = format!(
            "programs on {} do not reach those on {}: {why}",
            self.config.name, other.name
        );
        failure(FailureKind::Unreachable, message, Some(hint))
    }

    fn refused(&self, other: &ClusterNode, refusal: &Failure) -> Failure {
        let hint = refusal.hint.as_deref().unwrap_or("see the daemons' logs");
        self.blocked(other, &refusal.message, hint)
    }

    fn closed_port(&self, other: &ClusterNode, user: &str) -> Trouble {
        let port = other.address.port();
        let hint = format!("let UDP port {port} pass between the nodes, in their firewalls and in the network");
        Trouble::Failed(self.blocked(other, &format!("UDP port {port} of {user} is blocked"), &hint))
    }

    fn probe_wireguard(&self, peers: &Peers, other: &ClusterNode) -> Result<(), Trouble> {
        let keyed = lock(&self.paths).get(&other.slot).and_then(|path| path.keyed);
        if self.own > other.slot && keyed.is_some_and(|keyed| keyed.elapsed() < HEAD_START) {
            return Err(Trouble::Pending);
        }
        let passes = self.passes(peers, other.slot, Way::WireGuard);
        let mut paths = lock(&self.paths);
        let lost_since = &mut paths.entry(other.slot).or_default().lost_since;
        if passes != Ok(false) {
            *lost_since = None;
            return passes.map(drop).map_err(|_| Trouble::Silent);
        }
        match lost_since.get_or_insert_with(Instant::now).elapsed() < HANDSHAKE_WITHIN {
            true => Err(Trouble::Pending),
            false => Err(self.closed_port(other, "WireGuard")),
        }
    }

    /// Takes frames if they pass, and otherwise the tunnel. `mac` is the node's hardware address.
    fn probe_trusted(&self, peers: &Peers, other: &ClusterNode, mac: [u8; 6]) -> Result<(), Trouble> {
        let slot = other.slot;
        let has_frames = self.network.tunnel != Tunnel::Always && lock(&self.link).is_framed && mac != [0; 6];
        let is_tunnel = !has_frames || !self.passes(peers, slot, Way::Frame).map_err(|_| Trouble::Silent)?;
        if is_tunnel {
            let no_frames =
                |hint| Trouble::Failed(self.blocked(other, "frames do not pass between the machines", hint));
            if self.network.tunnel == Tunnel::Never {
                return Err(no_frames(
                    "set `tunnel = \"auto\"` in [network] on all nodes, and restart their daemons",
                ));
            }
            let listen = self.config.listen;
            if !other.address.is_ipv4() || !listen.is_ipv4() || other.address.port() != listen.port() {
                return Err(no_frames(
                    "for a tunnel, all nodes must listen on IPv4, at the same port",
                ));
            }
            let opened = self.ready_tunnel().map_err(Some);
            match opened.and_then(|()| self.passes(peers, slot, Way::Tunnel)) {
                Ok(true) => {}
                Ok(false) => return Err(self.closed_port(other, "the tunnel")),
                Err(Some(refusal)) => return Err(Trouble::Failed(self.refused(other, &refusal))),
                Err(None) => return Err(Trouble::Silent),
            }
        }
        let paths = lock(&self.paths);
        let taken = self.set_hop(slot, paths.get(&slot).ok_or(Trouble::Silent)?, Some(is_tunnel));
        taken.map_err(|error| Trouble::Failed(nest_failure(error)))
    }

    fn ready_tunnel(&self) -> Result<(), Failure> {
        let (node, port) = (&self.config.name, self.config.listen.port());
        if !self.network.trusted_link {
            let hint = "give all nodes the same value, and restart their daemons";
            return invalid(format!("node {node} has no `trusted_link = true`"), hint);
        }
        if self.network.tunnel == Tunnel::Never {
            let message = format!("node {node} has `tunnel = false`");
            let hint = "set `tunnel = \"auto\"` in [network] on all nodes, and restart their daemons";
            return invalid(message, hint);
        }
        self.open_tunnel().map_err(|error| {
            let message = format!("node {node} cannot open a tunnel at UDP port {port}: {error}");
            failure(
                FailureKind::Other,
                message,
                Some("it needs the module vxlan, and that port"),
            )
        })
    }

    /// Whether a probe arrives at a node. The error is the node's refusal, or `None` if nothing is known.
    fn passes(&self, peers: &Peers, slot: Slot, way: Way) -> Result<bool, Option<Failure>> {
        let is_tunnel = way == Way::Tunnel;
        let mac = self.ask(peers, slot, is_tunnel)?.mac;
        let number = epoch_now();
        let to = self.members.node(slot).ok_or(None)?.address;
        let send = || match way {
            Way::WireGuard => self.wireguard.send(slot, &probe::tunnelled(self.inside.v4, number)?),
            Way::Tunnel => {
                let socket = UdpSocket::bind((self.config.listen.ip(), 0))?;
                socket.send_to(&probe::tunnelled(self.inside.v4, number)?, to).map(drop)
            }
            Way::Frame => {
                let device = lock(&self.link).index;
                Frames::open(device as i32)?.send(mac, &probe::packet(self.inside.v4, number)?)
            }
        };
        for wait in WAITS_MS {
            // This machine's firewall may refuse it.
            if let Err(error) = send() {
                tracing::debug!(%error, %slot, "a probe was not sent");
            }
            thread::sleep(Duration::from_millis(wait));
            if self.ask(peers, slot, is_tunnel)?.number == number {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn request(&self, is_tunnel: bool) -> Probe {
        Probe {
            mac: self.mac(),
            is_tunnel,
            protection: self.wireguard.protection(),
            outside: lock(&self.outside).clone(),
        }
    }

    fn ask(&self, peers: &Peers, slot: Slot, is_tunnel: bool) -> Result<Probed, Option<Failure>> {
        let answer = match peers.ask_within(slot, &self.request(is_tunnel), LOOK_WITHIN) {
            Ok(answer) => answer,
            Err(dunlin_peers::PeerError::Failed(refusal)) => return Err(Some(refusal)),
            Err(_) => return Err(None),
        };
        let met = self.meet(slot, answer.mac, Some(answer.protection.clone()));
        let followed = met.and_then(|()| self.adopt(&answer.outside));
        followed.map_err(|error| Some(nest_failure(error)))?;
        Ok(answer)
    }
}
