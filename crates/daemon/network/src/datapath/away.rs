//! Keeps ports from being given out a second time while their sockets are on other nodes.
//!
//! A kernel chooses a port for bind(2) with port 0 and for connect(2) from its node's own range. When the socket moves
//! away, the port looks free to that kernel. If it gave the port out again, the first socket could not come back, and
//! two connections could have the same addresses. So the node reserves such ports in `ip_local_reserved_ports`, see
//! ip(7), until no other node has a socket with them.

use crate::datapath::{Datapath, EdgeError, Inner, kernel};
use dunlin_peers::timers::{Timer, Watched};
use dunlin_peers::{Peers, RequestHandlers, request};
use dunlin_proto::endpoint::Proto;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::machine::{parse_ports, print_ports};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
/// How often the other nodes are asked which ports are still in use.
const ASK_EVERY: Duration = Duration::from_secs(4);
/// How long a port stays reserved at least. A socket may be on its way between two other nodes when they are asked.
const LEAST: Duration = Duration::from_secs(8);
/// How long a node may take to look through its sockets.
const ASK_WITHIN: Duration = Duration::from_secs(2);
/// The states of TCP sockets that keep their port. TIME_WAIT is none of them.
const STATES: [u8; 11] = [1, 2, 3, 4, 5, 7, 8, 9, 10, 11, 13];
/// A part of the range that always remains free: one in this many ports.
const FREE_PART: usize = 4;

/// Asks a node which of these ports its nest's sockets have.
#[derive(Debug, Serialize, Deserialize)]
struct GetPortsInUse {
    ports: BTreeSet<u16>,
}

request!(GetPortsInUse, "ports in use", BTreeSet<u16>);

/// The reserved ports of a nest.
#[derive(Debug)]
pub(super) struct AwayPorts {
    /// The setting of the nest's network namespace.
    setting: File,
    /// When each port was last known to be in use elsewhere.
    ports: Watched<BTreeMap<u16, Instant>>,
    /// Those that private networks use. Locked after `ports`.
    private: Mutex<BTreeSet<u16>>,
}

impl AwayPorts {
    /// Opens the setting of the calling thread's network namespace. Ports that an earlier daemon has reserved stay
    /// reserved until the other nodes have been asked.
    pub(super) fn open() -> io::Result<AwayPorts> {
        let mut setting = OpenOptions::new().read(true).write(true).open(RESERVED)?;
        let mut text = String::new();
        setting.read_to_string(&mut text)?;
        let now = Instant::now();
        let ports = parse_ports(&text).map(|port| (port, now)).collect();
        Ok(AwayPorts {
            setting,
            ports: Watched::new(ports),
            private: Mutex::default(),
        })
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<u16, Instant>)) -> io::Result<()> {
        let mut ports = self.ports.lock();
        let text = |ports: &BTreeMap<u16, Instant>| {
            print_ports(BTreeSet::from_iter(ports.keys().chain(&*lock(&self.private))).into_iter())
        };
        let before = text(&ports);
        change(&mut ports);
        let after = text(&ports);
        if before != after {
            self.setting.write_all_at(after.as_bytes(), 0)?;
        }
        Ok(())
    }

    /// Reserves these ports for private networks, in place of the earlier ones.
    pub(super) fn set_private(&self, ports: BTreeSet<u16>) -> io::Result<()> {
        self.change(|_| *lock(&self.private) = ports)
    }
}

impl Datapath {
    /// Called at the source of a move before its sockets are read: reserves the ports that this node's kernel has
    /// chosen. `locals` has the local port of each socket, and whether the socket is connected.
    ///
    /// A quarter of the node's range always remains free. Ports of connections beyond that are not reserved. Nothing is
    /// without a network, or for a private one.
    pub fn reserve(&self, locals: impl Iterator<Item = (u16, bool)>) -> Result<(), EdgeError> {
        let of_nest = self.0.as_ref().filter(|_| self.1.is_none());
        of_nest.map_or(Ok(()), |inner| inner.reserve(locals))
    }
}

impl Inner {
    fn reserve(&self, locals: impl Iterator<Item = (u16, bool)>) -> Result<(), EdgeError> {
        let mut own: Vec<_> = locals
            .filter(|(port, _)| self.slices.node(*port) == Some(self.own))
            .collect();
        if own.is_empty() {
            return Ok(());
        }
        own.sort_by_key(|(_, is_connected)| *is_connected);
        let width = usize::from(self.slices.width());
        let most = (width - width / FREE_PART).saturating_sub(lock(&self.away.private).len());
        let now = Instant::now();
        let reserved = self.away.change(|ports| {
            for (port, _) in own {
                if ports.len() < most || ports.contains_key(&port) {
                    ports.insert(port, now);
                }
            }
        });
        reserved.map_err(kernel("reserving ports in", RESERVED))
    }

    fn ports_in_use(&self, wanted: &BTreeSet<u16>) -> Result<BTreeSet<u16>, EdgeError> {
        let mut used = BTreeSet::new();
        let mut diag = lock(&self.diag);
        for proto in [Proto::Tcp, Proto::Udp] {
            let listed = diag.list_both(proto.number(), &STATES);
            let sockets = listed.map_err(kernel("looking for sockets of", &proto))?;
            used.extend(
                sockets
                    .iter()
                    .map(|socket| socket.local.port())
                    .filter(|port| wanted.contains(port)),
            );
        }
        Ok(used)
    }
}

/// Registers the request by which other nodes ask for ports.
pub(super) fn serve_peers(datapath: &Datapath, handlers: &mut RequestHandlers) {
    let Some(inner) = &datapath.0 else { return };
    handlers.add(inner, |inner, _, GetPortsInUse { ports }| {
        let used = inner.ports_in_use(&ports);
        used.map_err(|error| dunlin_peers::failure::nest_failure(io::Error::other(error)))
    });
}

/// Starts the timer that frees ports. It runs until `peers` is dropped.
pub(super) fn start(datapath: &Datapath, peers: &Arc<Peers>) -> io::Result<()> {
    let Some(inner) = &datapath.0 else { return Ok(()) };
    let timer = Timer::new("ports away").polls(ASK_EVERY, inner.away.ports.when_any());
    let datapath = datapath.clone();
    timer.run(peers, move |peers| {
        if let Err(error) = free(&datapath, peers) {
            tracing::warn!(%error, "ports of sockets that are gone stay reserved");
        }
    })
}

/// Reserves the ports of this node's range that a peer has, which a reboot makes it forget. Returns whether that is done.
pub(super) fn recall(inner: &Inner, peers: &Peers, peer: Slot) -> bool {
    let (first, last) = inner.slices.of(inner.own);
    let ports = (first..=last).collect();
    let used = peers.ask_within(peer, &GetPortsInUse { ports }, ASK_WITHIN);
    used.is_ok_and(|used| inner.reserve(used.into_iter().map(|port| (port, true))).is_ok())
}

/// Frees the ports that no other node has. A node that does not answer may have all of them.
fn free(datapath: &Datapath, peers: &Peers) -> Result<(), EdgeError> {
    let inner = datapath.inner()?;
    let ports: BTreeSet<u16> = inner.away.ports.lock().keys().copied().collect();
    if ports.is_empty() {
        return Ok(());
    }
    let asked_at = Instant::now();
    let answers = peers.ask_others(&GetPortsInUse { ports }, ASK_WITHIN);
    let in_use = answers.into_iter().map(|(_, answer)| answer);
    let Ok(in_use) = in_use.collect::<Result<Vec<_>, _>>() else {
        return Ok(());
    };
    let mut in_use: BTreeSet<u16> = in_use.into_iter().flatten().collect();
    // No first packet outdates the entry of a connected datagram socket. So its port waits until the surveys have removed that.
    let placed = inner.tables.entries().map_err(kernel("reading", &"the table"))?;
    for (name, entry) in placed {
        if name.proto == Proto::Udp.number() && name.peer.is_some() && entry.hop != inner.own.0 {
            in_use.insert(name.port);
        }
    }
    let freed = inner.away.change(|ports| confirm(ports, &in_use, asked_at));
    freed.map_err(kernel("freeing ports in", RESERVED))
}

/// Notes which ports were in use at `now`, and removes those that have not been for [`LEAST`].
fn confirm(ports: &mut BTreeMap<u16, Instant>, in_use: &BTreeSet<u16>, now: Instant) {
    ports.retain(|port, seen| {
        if in_use.contains(port) {
            *seen = now.max(*seen);
        }
        now.saturating_duration_since(*seen) < LEAST
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_freed_when_nobody_has_had_it_for_a_while() {
        let start = Instant::now();
        let mut ports = BTreeMap::from([(1, start), (2, start)]);
        confirm(&mut ports, &BTreeSet::from([2]), start + LEAST / 2);
        assert_eq!(ports.len(), 2, "its socket may be on its way");
        confirm(&mut ports, &BTreeSet::new(), start + LEAST);
        assert_eq!(ports.into_keys().collect::<Vec<_>>(), [2]);
    }
}
