//! The datapath of a node steers packets into its nest and out of it, and to the node that has their socket.
//!
//! When a socket moves, its endpoints are *held* at the source: their packets wait. Afterwards they are either
//! *released* on the same node, or *handed over* to the node where the socket is now, which has let them *arrive*.
//! Peers also tell each other where their sockets are ([`Datapath::assign`], [`Datapath::forget`]).
//!
//! Every kernel looks up packets to the inside address by their destination, in this order:
//!
//! 1. *flows*: this connection has an entry, because it was moved or its first packet was seen here. A SYN skips this;
//! 2. *ports*: a socket listens on this port, or is bound to it;
//! 3. *slices*: the port is one that only one node gives out by itself ([`Slices`]);
//! 4. otherwise the packet is for this node, whose kernel answers as for any closed port.
//!
//! The packet path does not need a running daemon. Held packets are neither delivered nor lost if the daemon dies, and
//! they go on in the order in which they came. If a packet was handed over to a node that does not want it, that node
//! drops it, so no packet circulates.

pub mod announce;
mod attached;
mod away;
mod beliefs;
mod devices;
pub mod gateway;
mod holds;
pub mod hook;
mod injector;
mod machine;
mod open;
pub mod output;
pub mod outside;
pub mod park;
pub mod paths;
mod portals;
pub mod private;
mod sleepers;
mod wireguard;

pub use beliefs::Undecided;
pub use holds::Hold;
pub use injector::{Entrance, Injector};
pub use open::remove as remove_devices;

use announce::News;
use away::AwayPorts;
use dunlin_cluster::slices::Slices;
use dunlin_nest::store::Store;
use dunlin_nest::{Record, Shelf};
use dunlin_peers::config::{NetworkConfig, NodeConfig};
use dunlin_peers::members::Membership;
use dunlin_peers::timers::Trigger;
use dunlin_proto::endpoint::{Endpoint, Family, Inside, Proto};
use dunlin_proto::ids::Slot;
use dunlin_sys::links::Device;
use dunlin_sys::mutex::lock;
use dunlin_sys::sockdiag::SockDiag;
use dunlin_sys::socket::callers::Porter;
use dunlin_sys::steer::{self, Counters, Name, Tables};
use park::Park;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// How long the entry of a closed connection is kept, for packets that arrive late.
const CLOSED_FOR: Duration = Duration::from_secs(60);
/// The epoch of an entry that only fills a gap. All news is later.
const OLDEST: u64 = 1;

/// The datapath of a node. Clones share one datapath. It serves the sockets of the nest, or those of one [`private`] network.
#[derive(Clone)]
pub struct Datapath(Option<Arc<Inner>>, Option<Arc<private::Scope>>);

pub(crate) struct Inner {
    own: Slot,
    inside: Inside,
    slices: Slices,
    store: Arc<dyn Store>,
    names: devices::Names,
    config: NodeConfig,
    network: NetworkConfig,
    /// The device on the link between the nodes.
    link: Mutex<Device>,
    /// The tunnel device, from the time when a path needs it.
    tunnel: Mutex<Option<Device>>,
    wireguard: wireguard::WireGuard,
    /// The programs on the devices. Locked while the datapath follows a change of the machine.
    attached: Mutex<attached::Attached>,
    /// What is known of the path to each other node.
    paths: Mutex<BTreeMap<Slot, paths::Path>>,
    members: Arc<Membership>,
    outside: Mutex<outside::Outside>,
    /// The settings of the programs that steer packets, without those that follow the machine and the members.
    settings: steer::Config,
    tables: Tables,
    /// Locked for every change of the tables, because a change depends on what was there before.
    park: Mutex<Park>,
    /// Where first packets wait for the machine's output rules.
    lobby: output::Lobby,
    /// The members when the tables were last searched for the sockets of dead nodes, if all of them lived.
    all_alive: Mutex<Option<Vec<Slot>>>,
    /// Until when to look for packets that were still on their way into the park when a hold ended.
    strays: Mutex<Option<Instant>>,
    hold_ended: Trigger,
    /// Fires when a node has another hardware address.
    path_changed: Trigger,
    /// Fires when the members, the devices, the outside address or the lease may have changed.
    role_changed: Trigger,
    /// See [`Datapath::resign`].
    has_resigned: AtomicBool,
    hook: hook::Hook,
    /// What the peers still have to be told.
    news: News,
    diag: Mutex<SockDiag>,
    undecided: Mutex<Vec<Weak<Undecided>>>,
    away: AwayPorts,
    /// The program that lets callers into listening sockets. It is loaded once; `None` if this kernel does not support
    /// it.
    porter: OnceLock<Option<Porter>>,
    on_duty: Mutex<injector::Duty>,
    private: Mutex<private::Known>,
}

/// Why the datapath refused an operation. Nothing was changed unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum EdgeError {
    /// The nest has no network.
    #[error("the nest has no network; hint: a [network] section in the node's configuration gives it one")]
    NoNetwork,
    /// The address of this node on the link is not known yet.
    #[error("packets cannot be sent to {0}: it is not known on the link; hint: is its `dunlin node` running?")]
    UnknownNode(Slot),
    /// A connection uses the address of a node, and this node's programs do not.
    #[error("this node has no `node_addresses = true`; hint: give all nodes the same [network] section")]
    NoPortals,
    /// A system call failed. Changes before that stay, and the operation can be repeated.
    #[error("{what}: {source}")]
    Kernel {
        /// The operation and its object.
        what: String,
        /// The error of the system call.
        source: io::Error,
    },
}

/// An entry of the steering table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The endpoint that the entry steers.
    pub endpoint: Endpoint,
    /// The node that has the socket.
    pub node: Slot,
    /// Whether its packets are held.
    pub held: bool,
    /// Whether the kernel made the entry, when it saw the first packet of a connection. Otherwise a daemon did.
    pub learned: bool,
    /// When this became known, in microseconds since 1970. Newer information replaces older.
    pub epoch: u64,
    /// The number of packets that this node has steered by the entry.
    pub packets: u64,
    /// The number of bytes in those packets.
    pub bytes: u64,
    /// The time since the last packet. `None` if there was none.
    pub idle: Option<Duration>,
}

impl Datapath {
    /// That of a network namespace which no packet leaves.
    pub const NONE: Datapath = Datapath(None, None);

    /// The datapath of a nest without a network. It steers nothing.
    pub fn none() -> Datapath {
        Datapath(None, None)
    }

    /// The addresses that its sockets have. `None` without a network.
    pub fn inside(&self) -> Option<Inside> {
        let of_nest = self.0.as_ref()?.inside;
        Some(self.1.as_ref().map_or(of_nest, |scope| private::alone(scope.address)))
    }

    /// Called at the destination of a move before sockets with these endpoints are opened: keeps this node from
    /// announcing them while the move can still be aborted.
    pub fn expect(&self, endpoints: &[Endpoint]) {
        if let Some(inner) = self.0.as_ref().filter(|_| self.1.is_none()) {
            inner.news.arriving(endpoints);
        }
    }

    /// Called at the destination of a move after the commit, before the program resumes: steers these endpoints to this
    /// node. They get a new epoch, so news from before the move is ignored if it comes late. The source tells the peers when it
    /// hands them over.
    pub fn arrive(&self, endpoints: &[Endpoint]) -> Result<(), EdgeError> {
        let inner = self.inner()?;
        // `settle` has steered the others.
        let mut steered = self.steered(endpoints.iter().copied())?;
        self.whole().iter().for_each(|it| _ = steered.remove(it));
        let _turn = inner.turn();
        inner.take(&Vec::from_iter(steered))
    }

    /// Steers an endpoint to a node, as a peer or this node has found out. Returns `false` if that was ignored, because
    /// the endpoint is held or newer information is known.
    pub fn assign(&self, endpoint: Endpoint, to: Slot, epoch: u64) -> Result<bool, EdgeError> {
        let inner = self.inner()?;
        let _turn = inner.turn();
        let name = name(&endpoint);
        match inner.entry_of(&name)? {
            Some(entry) if !beliefs::rule_entry(entry).yields_to(epoch) => Ok(false),
            old => inner.set(&name, old, to, false, epoch).map(|()| true),
        }
    }

    /// Removes the entry of an endpoint that was closed on a node. Its packets are then steered by what else is known of the
    /// port. An entry stays if it is held, or if it names another node.
    pub fn forget(&self, endpoint: Endpoint, on: Slot) -> Result<(), EdgeError> {
        let inner = self.inner()?;
        let _turn = inner.turn();
        let (name, tables) = (name(&endpoint), &inner.tables);
        let forget = || -> io::Result<()> {
            // The two entries may be of different connections with the same ports.
            if tables.get_learned(&name)?.is_some_and(|entry| entry.hop == on.0) {
                tables.unlearn(&name)?;
            }
            if tables.get(&name)?.is_none_or(|entry| !entry.hold && entry.hop == on.0) {
                inner.news.arrived(&endpoint);
                tables.remove(&name)?;
            }
            Ok(())
        };
        forget().map_err(kernel("forgetting", &endpoint))
    }

    /// All entries of the steering table.
    pub fn entries(&self) -> Result<Vec<Entry>, EdgeError> {
        let Some(inner) = &self.0 else { return Ok(Vec::new()) };
        let tables = [(false, inner.tables.entries()), (true, inner.tables.learned())];
        let now = monotonic();
        let mut all = Vec::new();
        for (learned, entries) in tables {
            for (name, entry) in entries.map_err(kernel("reading", &"the table"))? {
                all.extend(endpoint(&name).map(|endpoint| Entry {
                    endpoint,
                    node: Slot(entry.hop),
                    held: entry.hold,
                    learned,
                    epoch: if learned { 0 } else { entry.epoch },
                    packets: entry.packets,
                    bytes: entry.bytes,
                    idle: (!entry.used.is_zero()).then(|| now.saturating_sub(entry.used)),
                }));
            }
        }
        Ok(all)
    }

    /// The numbers of packets that did not get through, by reason.
    pub fn counters(&self) -> Result<Counters, EdgeError> {
        let Some(inner) = &self.0 else {
            return Ok(Counters::default());
        };
        inner.tables.counters().map_err(kernel("reading", &"the counters"))
    }

    /// This node's MAC address on the link between the nodes, which peers need. `None` without a network.
    pub fn station(&self) -> Option<[u8; 6]> {
        self.0.as_ref().map(|inner| inner.mac())
    }

    /// Removes the entries of connections that were closed a while ago.
    pub fn tidy(&self) -> Result<(), EdgeError> {
        let Some(inner) = &self.0 else { return Ok(()) };
        let now = monotonic();
        let old =
            |entry: &steer::Entry| entry.is_closed() && now.saturating_sub(entry.used) > CLOSED_FOR && !entry.hold;
        let failed = || kernel("tidying", &"the table");
        for (name, _) in inner.tables.learned().map_err(failed())?.iter().filter(|(_, e)| old(e)) {
            inner.tables.unlearn(name).map_err(failed())?;
        }
        inner.tidy_private().map_err(failed())?;
        let _turn = inner.turn();
        for (name, entry) in inner.tables.entries().map_err(failed())? {
            if name.peer.is_some() && old(&entry) {
                inner.tables.remove(&name).map_err(failed())?;
            }
        }
        Ok(())
    }

    /// The shelf for records of this type that must outlive this daemon.
    pub fn shelf<T: Record>(&self) -> Option<Shelf<T>> {
        self.0.as_ref().map(|inner| Shelf::of(inner.store.clone()))
    }

    fn inner(&self) -> Result<&Arc<Inner>, EdgeError> {
        self.0.as_ref().ok_or(EdgeError::NoNetwork)
    }
}

impl Inner {
    fn mac(&self) -> [u8; 6] {
        lock(&self.link).mac
    }

    /// The program that lets callers from other nodes into the queues of listening sockets. `None` if this kernel does
    /// not support it.
    fn porter(&self) -> Option<&Porter> {
        let load = || {
            let loaded = Porter::load();
            loaded
                .inspect_err(|why| tracing::info!("connections that nobody has accepted do not move: {why}"))
                .ok()
        };
        self.porter.get_or_init(load).as_ref()
    }

    fn turn(&self) -> MutexGuard<'_, Park> {
        lock(&self.park)
    }

    /// Steers endpoints to this node, with a new epoch. The caller has the lock of the table.
    fn take(&self, endpoints: &[Endpoint]) -> Result<(), EdgeError> {
        for endpoint in endpoints {
            let name = name(endpoint);
            let old = self.entry_of(&name)?;
            self.set(&name, old, self.own, false, next_epoch(old))?;
        }
        self.news.arriving(endpoints);
        Ok(())
    }

    fn entry_of(&self, name: &Name) -> Result<Option<steer::Entry>, EdgeError> {
        self.tables
            .get(name)
            .map_err(|e| kernel("reading the entry of", &shown(name))(e))
    }

    /// Writes the entry of an endpoint, whose old entry is `old`.
    fn set(&self, name: &Name, old: Option<steer::Entry>, at: Slot, hold: bool, epoch: u64) -> Result<(), EdgeError> {
        let entry = entry(old, at, hold, epoch);
        self.tables
            .set(name, &entry)
            .map_err(|e| kernel("steering", &shown(name))(e))
    }

    /// Removes the entry of an endpoint, and what the kernel has learned of it.
    fn remove(&self, endpoint: &Endpoint) -> Result<(), EdgeError> {
        let name = name(endpoint);
        self.news.arrived(endpoint);
        let removed = self.tables.unlearn(&name).and_then(|_| self.tables.remove(&name));
        removed.map(drop).map_err(kernel("forgetting", endpoint))
    }
}

/// The epoch of something that happens now. It is later than all earlier ones of this node, and of other nodes if the
/// clocks agree.
fn epoch_now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_micros() as u64
}

/// The epoch of an entry that replaces `old` now. It is later than the old one, even if the clocks do not agree.
fn next_epoch(old: Option<steer::Entry>) -> u64 {
    epoch_now().max(old.map_or(0, |entry| entry.epoch.saturating_add(1)))
}

/// A new entry that continues the counters of the old one.
fn entry(old: Option<steer::Entry>, at: Slot, hold: bool, epoch: u64) -> steer::Entry {
    steer::Entry {
        hop: at.0,
        hold,
        seen: 0,
        epoch,
        ..old.unwrap_or_default()
    }
}

fn kernel<T: std::fmt::Display + ?Sized>(what: &str, object: &T) -> impl FnOnce(io::Error) -> EdgeError + use<T> {
    let what = format!("{what} {object}");
    move |source| EdgeError::Kernel { what, source }
}

fn name(endpoint: &Endpoint) -> Name {
    Name {
        proto: endpoint.proto.number(),
        six: endpoint.family == Family::V6,
        port: endpoint.port,
        peer: endpoint.peer(),
    }
}

/// The endpoint behind a name. `None` if it is none, like the identifier of an echo request.
fn endpoint(name: &Name) -> Option<Endpoint> {
    let proto = Proto::from_number(name.proto)?;
    Some(match name.peer {
        Some(peer) => Endpoint::flow(proto, name.port, peer),
        None => Endpoint::port(proto, if name.six { Family::V6 } else { Family::V4 }, name.port),
    })
}

fn shown(name: &Name) -> String {
    endpoint(name).map_or_else(|| format!("{name:?}"), |e| e.to_string())
}

/// CLOCK_MONOTONIC, which the steering programs use as well.
fn monotonic() -> Duration {
    Duration::from_nanos(dunlin_process::tracee::known_sleeps::monotonic_ns())
}

impl std::fmt::Debug for Datapath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Edge").field(&self.inside()).finish()
    }
}
