//! Ensures that a port of the inside address is bound on one node only.
//!
//! Every bind(2) and listen(2) of a program with such a port is a *claim* ([`notified`]), which the *arbiter* grants.
//! The arbiter is the gateway, or the first living node. Before a listen(2) returns, all nodes that answer
//! know where the port is, so that clients find it from anywhere.
//!
//! The arbiter's table (`dunlin_cluster::ports`) follows what the nests have really bound ([`bound`]). That is read
//! after each claim, regularly, and when two nodes want the same port. A claim is answered in bounded time,
//! even if nodes are away, and the table is never locked while waiting for a node.

pub mod bound;
mod claim;
mod closed;
mod connected;
mod lost;
pub mod notified;
pub(crate) mod published;

use crate::datapath::Datapath;
use closed::{Claimants, GetClosed};
use connected::IsConnected;
use dunlin_cluster::ports::{Arbiter, CLAIM_STANDS, MAX_PORTS, Verdict};
use dunlin_peers::config::Gateways;
use dunlin_peers::events::{Events, What};
use dunlin_peers::failure::{failure, nest_failure};
use dunlin_peers::timers::{self, Next, Timer, Watched};
use dunlin_peers::{Peers, RequestHandlers, request};
use dunlin_proto::control::FailureKind;
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::{lock, lock_after};
use dunlin_tasks::processes::{LostPorts, NestProc};
use lost::{GetOwner, LostPort};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// How long the arbiter may take to answer a claim, connecting included. After that, this node asks the others
/// itself.
pub const CLAIM_WITHIN: Duration = Duration::from_millis(1200);
/// How long the other nodes may take to tell the arbiter which ports they have bound.
const ASK_WITHIN: Duration = Duration::from_millis(700);
/// How often a node reports to the arbiter which ports its nest has bound, besides after each bind(2). The kernel walks
/// through all its ports for that, which takes 13 ms.
const LOOK_EVERY: Duration = Duration::from_secs(20);
/// The same after a bind(2), and while the arbiter does not answer. A claim stands longer than this.
const RETRY_EVERY: Duration = Duration::from_secs(2);
/// How long after its permission a bind(2) is usually done. A report that lacks the port would give it to another node
/// that has bound it, too.
const BOUND_WITHIN: Duration = Duration::from_millis(100);
const _: () = assert!(RETRY_EVERY.as_millis() < CLAIM_STANDS.as_millis());

/// Asks the arbiter for a port that a program on the calling node is about to bind, in one family or both. The reply is
/// `None` if the arbiter cannot decide yet.
#[derive(Debug, Serialize, Deserialize)]
struct ClaimPorts {
    ports: Vec<Endpoint>,
}

request!(ClaimPorts, "claim ports", Option<Verdict>);

/// Tells the arbiter which ports the nest of the calling node has bound.
#[derive(Debug, Serialize, Deserialize)]
struct Bound {
    ports: Vec<Endpoint>,
    /// The age of this information in milliseconds.
    age_ms: u32,
}

request!(Bound, "ports bound", Vec<LostPort>);

/// Asks a node which ports its nest has bound.
#[derive(Debug, Serialize, Deserialize)]
struct GetBound;

request!(GetBound, "which ports", Vec<Endpoint>);

/// Claims ports for the programs of this node, and decides about claims if this node is the arbiter.
pub struct Ports {
    peers: Arc<Peers>,
    datapath: Datapath,
    gateway: Gateways,
    events: Arc<Events>,
    proc: NestProc,
    /// The programs here that have lost ports to other nodes.
    lost_ports: Arc<LostPorts>,
    claimants: Claimants,
    /// Whether a program may have bound a port since the last look.
    is_binding: Watched<bool>,
    /// The arbiter did not answer a claim, and has accepted no report since. Until it does, claims do not wait for it.
    is_away: AtomicBool,
    /// The nodes that have not answered in its place since then. Claims do not wait for them either.
    silent: Mutex<BTreeSet<Slot>>,
    /// Whether the other nodes are being asked for the arbiter's first table.
    is_gathering: AtomicBool,
    /// The arbiter's table. `None` on other nodes, and until the others have told which ports they have.
    arbiter: Mutex<Option<Arbiter>>,
    ready: Condvar,
    /// Held while a private network starts.
    connecting: Mutex<()>,
}

/// The port is taken by this other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Taken(pub Slot);

impl Ports {
    /// Starts to read and report bound ports. `None` if the nest has no network.
    pub fn start(
        peers: Arc<Peers>,
        datapath: Datapath,
        gateway: Gateways,
        events: Arc<Events>,
        proc: NestProc,
        lost_ports: Arc<LostPorts>,
    ) -> io::Result<Option<Arc<Ports>>> {
        if datapath.inside().is_none() {
            return Ok(None);
        }
        let ports = Arc::new(Ports {
            peers,
            datapath,
            gateway,
            events,
            proc,
            lost_ports,
            claimants: Claimants::default(),
            is_binding: Watched::default(),
            is_away: AtomicBool::new(false),
            silent: Mutex::default(),
            is_gathering: AtomicBool::new(false),
            arbiter: Mutex::new(None),
            ready: Condvar::new(),
            connecting: Mutex::default(),
        });
        ports.follow_members()?;
        let timer = Timer::new("ports").polls(Duration::ZERO, ports.is_binding.when(|it| *it));
        timer.after(RETRY_EVERY).start(&ports, |ports| {
            // The bind(2) may not be done yet, so look again soon.
            let is_early = std::mem::take(&mut *ports.is_binding.lock());
            if is_early {
                thread::sleep(BOUND_WITHIN);
            }
            ports.report();
            let is_passing = ports.is_away.load(Ordering::Relaxed) || !lock(&ports.lost_ports).is_empty();
            Next::Within(if is_early || is_passing {
                RETRY_EVERY
            } else {
                LOOK_EVERY
            })
        })?;
        Ok(Some(ports))
    }

    /// Takes the role of the arbiter if this node has it now, or gives it up. What dead nodes had bound is free.
    pub fn follow_members(self: &Arc<Self>) -> io::Result<()> {
        let mut arbiter = lock(&self.arbiter);
        if !self.is_arbiter() {
            *arbiter = None;
            // The new one may answer at once.
            self.is_away.store(false, Ordering::Relaxed);
            return Ok(());
        }
        if let Some(arbiter) = &mut *arbiter {
            let table = self.peers.members.table();
            let dead = table.nodes.iter().filter(|node| node.is_away);
            dead.for_each(|node| arbiter.lost(node.slot));
            return Ok(());
        }
        drop(arbiter);
        // A second table would lack the claims that the first one has granted.
        if self.is_gathering.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let ports = self.clone();
        timers::spawn("ports of the others", move || ports.gather())
    }

    /// The node that is the arbiter: the gateway if it lives, otherwise the living node with the lowest slot.
    fn arbiter_slot(&self) -> Slot {
        let table = self.peers.members.table();
        let gateway = self.gateway.present(&table).filter(|slot| table.is_living(*slot));
        let first = || table.nodes.iter().find(|node| !node.is_away).map(|node| node.slot);
        gateway.or_else(first).unwrap_or(self.peers.own())
    }

    fn is_arbiter(&self) -> bool {
        self.arbiter_slot() == self.peers.own()
    }

    /// Reads the bound ports soon, because a program may have bound one.
    pub fn look_soon(&self) {
        *self.is_binding.lock() = true;
    }

    /// Registers the requests of other nodes that this module answers.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, ClaimPorts { ports }| Ok(this.claimed(from, &ports)));
        handlers.add(self, |this, from, Bound { ports, age_ms }| {
            let now = Instant::now();
            let seen_at = now.checked_sub(Duration::from_millis(age_ms.into())).unwrap_or(now);
            let lost = this.decide(|arbiter| {
                arbiter.truth(from, &parse(ports), seen_at);
                lost::ports_of(from, arbiter)
            });
            let why = "the arbiter of ports is elsewhere, or starts";
            lost.ok_or_else(|| failure(FailureKind::Unreachable, why, None))
        });
        handlers.add(self, |this, _, GetClosed { ports }| Ok(this.closed(ports)));
        handlers.add(self, |this, _, IsConnected { ports }| {
            this.is_connected(&ports)
                .map_err(|error| nest_failure(io::Error::other(error)))
        });
        handlers.add(self, |this, _, GetOwner { port }| {
            let owners = this.owners(&[port]).map_err(nest_failure)?;
            Ok(owners.into_iter().next().map(|(_, program)| program))
        });
        handlers.add(self, |this, _, GetBound| match bound::look(&this.datapath) {
            Ok(bound) => Ok(bound.into_iter().collect()),
            Err(error) => Err(nest_failure(io::Error::other(error))),
        });
    }

    fn claimed(&self, from: Slot, ports: &[Endpoint]) -> Option<Verdict> {
        if ports.len() > 2 || !ports.iter().all(is_port) {
            return None;
        }
        let table = self.peers.members.table();
        let mut sleeping = ports
            .iter()
            .filter_map(|port| dunlin_cluster::sleep::node_of_endpoint(&table.register, port));
        if let Some(node) = sleeping.find(|node| *node != from) {
            return Some(Verdict::Taken(node));
        }
        // A socket may have moved since the last reports. Its packets are steered to the new node already. That node has the
        // port unless it says otherwise.
        let mut steered = ports
            .iter()
            .filter_map(|port| self.datapath.node_of(port).ok().flatten());
        if let Some(node) = steered.find(|node| *node != from) {
            let all = self.ask_all();
            let has_none = |bound: &BTreeSet<Endpoint>| ports.iter().all(|port| !bound.contains(port));
            let is_free = all.iter().any(|(of, bound)| *of == node && has_none(bound));
            if !is_free && self.peers.members.table().is_living(node) && self.is_arbiter() {
                return Some(Verdict::Taken(node));
            }
        }
        let claim = || self.decide(|arbiter| arbiter.claim(from, ports, Instant::now()));
        let mut verdict = claim();
        if let Some(Verdict::Taken(node)) = verdict {
            // That node may have closed the port since its last report. Or the port has moved to a node that has not
            // reported yet.
            let (asked_at, question) = (Instant::now(), GetClosed { ports: ports.to_vec() });
            let closed = thread::scope(|scope| {
                scope.spawn(|| self.ask_all());
                self.peers.ask_within(node, &question, ASK_WITHIN).unwrap_or_default()
            });
            self.decide(|arbiter| arbiter.closed(node, &closed, asked_at));
            verdict = claim();
        }
        verdict
    }

    /// Calls `decision` with the arbiter's table. `None` if this is not the arbiter, or it cannot decide yet.
    fn decide<T>(&self, decision: impl FnOnce(&mut Arbiter) -> T) -> Option<T> {
        if !self.is_arbiter() {
            return None;
        }
        let mut arbiter = lock_after(&self.arbiter, &self.ready, ASK_WITHIN, Option::is_none);
        arbiter.as_mut().map(decision)
    }

    /// Fills the arbiter's table at its start, by asking all nodes.
    fn gather(&self) {
        let mut arbiter = Arbiter::default();
        for (node, bound) in self.all_bound() {
            arbiter.truth(node, &bound, Instant::now());
        }
        *lock(&self.arbiter) = self.is_arbiter().then_some(arbiter);
        self.is_gathering.store(false, Ordering::Relaxed);
        self.ready.notify_all();
        if self.is_arbiter() {
            self.events.record(&What::Arbiter);
        }
    }

    /// Has all nodes tell which ports they have bound. Returns the answers.
    fn ask_all(&self) -> Vec<(Slot, BTreeSet<Endpoint>)> {
        let seen_at = Instant::now();
        let all = self.all_bound();
        // Any order of the reports will do. If a port has moved and its new node reports first, it gets the port as
        // soon as the old one reports.
        for (node, bound) in &all {
            self.decide(|arbiter| arbiter.truth(*node, bound, seen_at));
        }
        all
    }

    /// The ports that each node has bound, of the nodes that answer.
    fn all_bound(&self) -> Vec<(Slot, BTreeSet<Endpoint>)> {
        let mut all = Vec::new();
        for (node, reply) in self.peers.ask_others(&GetBound, ASK_WITHIN) {
            match reply {
                Ok(bound) => all.push((node, parse(bound))),
                Err(_) => {
                    let name = self.peers.name(node);
                    tracing::info!("node {name} does not tell which ports it has: it will when it is back");
                }
            }
        }
        match bound::look(&self.datapath) {
            Ok(bound) => all.push((self.peers.own(), bound)),
            Err(error) => tracing::warn!(%error, "the nest's sockets cannot be seen"),
        }
        all
    }

    /// Reports to the arbiter which ports are bound here.
    fn report(&self) {
        let seen_at = Instant::now();
        let bound = match bound::look(&self.datapath) {
            Ok(bound) => bound,
            Err(error) => return tracing::warn!(%error, "the nest's sockets cannot be seen"),
        };
        let request = Bound {
            ports: bound.into_iter().collect(),
            age_ms: seen_at.elapsed().as_millis() as u32,
        };
        match self.peers.ask(self.arbiter_slot(), &request) {
            Ok(lost) => {
                self.is_away.store(false, Ordering::Relaxed);
                lock(&self.silent).clear();
                self.name_deaf(&lost);
            }
            Err(error) => {
                self.is_away.store(true, Ordering::Relaxed);
                tracing::debug!(%error, "the arbiter of ports hears what is bound when it is back");
            }
        }
    }
}

fn parse(bound: Vec<Endpoint>) -> BTreeSet<Endpoint> {
    bound.into_iter().filter(is_port).take(MAX_PORTS).collect()
}

fn is_port(endpoint: &Endpoint) -> bool {
    endpoint.peer().is_none() && endpoint.port != 0
}
