//! Probes the path from this nest to each other one, and chooses between frames on the link and the tunnel.
//!
//! A probe looks like a packet between nests, and the programs at the other end note its number. The other daemon is then
//! asked for that number. Routers, WireGuard and the switches of clouds pass no such frame, though the daemons reach each
//! other.

use crate::datapath::outside::Outside;
use crate::datapath::{Datapath, EdgeError, Inner, epoch_now, kernel};
use dunlin_peers::config::Tunnel;
use dunlin_peers::failure::{failure, invalid, nest_failure};
use dunlin_peers::timers::{Next, Timer};
use dunlin_peers::{LOOK_WITHIN, Peers, RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind, PathRow};
use dunlin_proto::ids::Slot;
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

/// What is known of the path to a node.
#[derive(Debug, Default)]
pub(super) struct Path {
    /// The node's hardware address on the link, once it has told it.
    mac: Option<[u8; 6]>,
    /// When it is probed again. `None`: at once.
    due: Option<Instant>,
    /// The result of the last probe, if the node has answered.
    verdict: Option<Result<(), Failure>>,
}

/// Has a node expect probes from the caller, and asks for the last one that came.
#[derive(Debug, Serialize, Deserialize)]
struct Probe {
    /// The caller's hardware address on the link.
    mac: [u8; 6],
    /// Whether the probes come by the tunnel.
    is_tunnel: bool,
    outside: Outside,
}

#[derive(Debug, Serialize, Deserialize)]
struct Probed {
    mac: [u8; 6],
    /// The number of the caller's last probe.
    number: u64,
    has_portals: bool,
    outside: Outside,
}

request!(Probe, "probe", Probed);

/// Asks a node for its paths to the others.
#[derive(Debug, Serialize, Deserialize)]
struct GetPaths;

request!(GetPaths, "paths", Vec<PathRow>);

pub(super) fn serve_peers(inner: &Arc<Inner>, handlers: &mut RequestHandlers) {
    handlers.add(inner, |inner, from, request: Probe| {
        inner.meet(from, request.mac).map_err(nest_failure)?;
        inner.adopt(&request.outside).map_err(nest_failure)?;
        if request.is_tunnel {
            inner.ready_tunnel()?;
        }
        Ok(Probed {
            mac: inner.mac(),
            number: inner.tables.last_probe(from.0).map_err(nest_failure)?,
            has_portals: inner.network.node_addresses,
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
        inner.meet(slot, mac).map_err(kernel("reaching", &slot))
    }
}

impl Inner {
    fn meet(&self, slot: Slot, mac: [u8; 6]) -> io::Result<()> {
        let mut paths = lock(&self.paths);
        let path = paths.entry(slot).or_default();
        if path.mac != Some(mac) {
            (path.mac, path.due) = (Some(mac), None);
            self.path_changed.fire();
        }
        self.set_hop(slot, mac, None)
    }

    /// Writes the ways to all nodes again, because a device may be another one.
    pub(super) fn set_hops(&self) -> io::Result<()> {
        let paths = lock(&self.paths);
        let mut met = paths.iter().filter_map(|(slot, path)| Some((*slot, path.mac?)));
        met.try_for_each(|(slot, mac)| self.set_hop(slot, mac, None))
    }

    /// Writes the way to a node. Without `is_tunnel`, it stays of its kind: the table outlives the daemon that has probed.
    /// The caller has the lock of the paths.
    fn set_hop(&self, slot: Slot, mac: [u8; 6], is_tunnel: Option<bool>) -> io::Result<()> {
        let Some(node) = self.members.node(slot).filter(|_| !slot.is_witness()) else {
            return Ok(());
        };
        let address = node.address.ip().to_canonical();
        self.tables.set_station(slot.0, mac, address)?;
        let is_tunnel = match is_tunnel {
            Some(is_tunnel) => is_tunnel,
            None => self.network.tunnel == Tunnel::Always || self.tables.is_tunnelled(slot.0)?,
        };
        let (link, tunnel) = (lock(&self.link).clone(), lock(&self.tunnel).clone());
        let hop = match (tunnel.filter(|_| is_tunnel), address) {
            (Some(tunnel), IpAddr::V4(address)) => Hop::Tunnel {
                address,
                mac: tunnel.mac,
                device: tunnel.index,
            },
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
                is_tunnel: self.tables.is_tunnelled(slot.0).ok()?,
                failure: path.verdict.clone()?.err(),
            })
        };
        lock(&self.paths).iter().filter_map(row).collect()
    }

    fn probe_due(&self, peers: &Peers) -> Next {
        let others = peers.others();
        let mut paths = lock(&self.paths);
        for (_, path) in paths.iter_mut().filter(|(slot, _)| !others.contains(slot)) {
            (path.due, path.verdict) = (None, None);
        }
        let is_due = |paths: &BTreeMap<Slot, Path>, slot| {
            let due = paths.get(slot).and_then(|path| path.due);
            due.is_none_or(|due| due <= Instant::now())
        };
        let due: Vec<Slot> = others.iter().filter(|slot| is_due(&paths, slot)).copied().collect();
        drop(paths);
        for slot in due {
            let verdict = self.choose(peers, slot);
            let mut paths = lock(&self.paths);
            let path = paths.entry(slot).or_default();
            if let Some(Err(failure)) = verdict.as_ref().filter(|_| path.verdict != verdict) {
                tracing::warn!(hint = failure.hint, "{}", failure.message);
            }
            let lasts = if verdict == Some(Ok(())) { GOOD_FOR } else { BAD_FOR };
            (path.due, path.verdict) = (Some(Instant::now() + lasts), verdict);
        }
        let next = lock(&self.paths).values().filter_map(|path| path.due).min();
        next.map_or(Next::Idle, |at| {
            Next::After(at.saturating_duration_since(Instant::now()))
        })
    }

    /// Finds a way to a node that passes, and takes it. `None` if the node does not answer, or knows no probes.
    fn choose(&self, peers: &Peers, slot: Slot) -> Option<Result<(), Failure>> {
        let (own, other) = (&self.config.name, self.members.node(slot)?);
        let blocked = |why: &str, hint: &str| {
            let message = format!("programs on {own} do not reach those on {}: {why}", other.name);
            Some(Err(failure(FailureKind::Unreachable, message, Some(hint))))
        };
        let first = self.ask(peers, slot, false).ok()?;
        let has_frames = self.network.tunnel != Tunnel::Always && lock(&self.link).is_framed && first.mac != [0; 6];
        let is_tunnel = !has_frames || !self.passes(peers, slot, false).ok()?;
        if is_tunnel {
            let port = self.config.listen.port();
            if self.network.tunnel == Tunnel::Never {
                let hint = "set `tunnel = \"auto\"` in [network] on all nodes, and restart their daemons";
                return blocked("frames do not pass between the machines", hint);
            }
            if !other.address.is_ipv4() || !self.config.listen.is_ipv4() || other.address.port() != port {
                let hint = "for a tunnel, all nodes must listen on IPv4, at the same port";
                return blocked("frames do not pass between the machines", hint);
            }
            let tried = self.ready_tunnel().map_err(Some);
            match tried.and_then(|()| self.passes(peers, slot, true)) {
                Ok(true) => {}
                Ok(false) => {
                    let hint =
                        format!("let UDP port {port} pass between the nodes, in their firewalls and in the network");
                    return blocked(&format!("UDP port {port} of the tunnel is blocked"), &hint);
                }
                Err(refusal) => {
                    let refusal = refusal?;
                    return blocked(
                        &refusal.message,
                        refusal.hint.as_deref().unwrap_or("see the daemons' logs"),
                    );
                }
            }
        }
        let paths = lock(&self.paths);
        if let Err(error) = self.set_hop(slot, paths.get(&slot)?.mac?, Some(is_tunnel)) {
            return Some(Err(nest_failure(error)));
        }
        if first.has_portals != self.network.node_addresses {
            let message = format!("`node_addresses` differs between {own} and {}", other.name);
            let hint = "give all nodes the same value, and restart their daemons";
            return Some(invalid(message, hint));
        }
        Some(Ok(()))
    }

    fn ready_tunnel(&self) -> Result<(), Failure> {
        let (node, port) = (&self.config.name, self.config.listen.port());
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
    fn passes(&self, peers: &Peers, slot: Slot, is_tunnel: bool) -> Result<bool, Option<Failure>> {
        let (mac, number) = (self.ask(peers, slot, is_tunnel)?.mac, epoch_now());
        let to = self.members.node(slot).ok_or(None)?.address;
        let send = || match is_tunnel {
            true => {
                let socket = UdpSocket::bind((self.config.listen.ip(), 0))?;
                socket.send_to(&probe::tunnelled(self.inside.v4, number)?, to).map(drop)
            }
            false => {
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

    fn ask(&self, peers: &Peers, slot: Slot, is_tunnel: bool) -> Result<Probed, Option<Failure>> {
        let request = Probe {
            mac: self.mac(),
            is_tunnel,
            outside: lock(&self.outside).clone(),
        };
        let answer = match peers.ask_within(slot, &request, LOOK_WITHIN) {
            Ok(answer) => answer,
            Err(dunlin_peers::PeerError::Failed(refusal)) => return Err(Some(refusal)),
            Err(_) => return Err(None),
        };
        let followed = self.meet(slot, answer.mac).and_then(|()| self.adopt(&answer.outside));
        followed.map_err(|error| Some(nest_failure(error)))?;
        Ok(answer)
    }
}
