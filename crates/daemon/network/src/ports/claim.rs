//! Claims ports at the arbiter for the programs of this node.
//!
//! A program with a port may move away while another program here claims the same port. The arbiter grants the claim if
//! it was asked before the move. So a granted claim is repeated if the port has left this node since it was made. It is also
//! repeated if this node was suspended before it got the answer, because the claim may stand no longer.

use super::{ASK_WITHIN, CLAIM_WITHIN, ClaimPorts, GetClosed, Ports, Taken, bound};
use dunlin_cluster::ports::{CLAIM_STANDS, Verdict};
use dunlin_peers::timers;
use dunlin_proto::endpoint::Endpoint;
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often to check whether a port that is moving away has a new node.
const CHECK_EVERY: Duration = Duration::from_millis(1);
/// How often to ask again a node that may be about to give way.
const ASK_EVERY: Duration = Duration::from_millis(50);

/// An answer that is late by so much was read after the node had been suspended. A claim stands longer than this and
/// [`CLAIM_WITHIN`] together.
const SUSPENDED: Duration = Duration::from_secs(1);
const _: () = assert!(CLAIM_WITHIN.as_millis() + SUSPENDED.as_millis() < CLAIM_STANDS.as_millis());

impl Ports {
    /// Claims ports that a program here is about to bind or, with `open`, on which it is about to accept packets. When
    /// this returns, all nodes that answer know where an open port is.
    ///
    /// It takes at most [`CLAIM_WITHIN`], 700 ms more without the arbiter, and 300 ms more for an open port.
    /// The time begins anew if the node was suspended.
    pub fn claim(&self, ports: &[Endpoint], open: bool) -> Result<(), Taken> {
        let mut until = Instant::now() + CLAIM_WITHIN;
        loop {
            let before = self.others_with(ports);
            self.claim_once(ports, until)?;
            if Instant::now() > until + SUSPENDED {
                tracing::debug!(port = %ports[0], "an answer is too old: the port is claimed again");
                until = Instant::now() + CLAIM_WITHIN;
                continue;
            }
            self.wait_for_moves(ports, until);
            match self.others_with(ports).difference(&before).next() {
                None => break,
                Some(node) if Instant::now() >= until => return Err(Taken(*node)),
                Some(node) => tracing::debug!(port = %ports[0], %node, "a port moved away during a claim"),
            }
        }
        if open && let Err(error) = self.datapath.open_now(ports) {
            tracing::warn!(%error, "a port is found a moment after it is open");
        }
        Ok(())
    }

    fn claim_once(&self, ports: &[Endpoint], until: Instant) -> Result<(), Taken> {
        if self.is_away.load(Ordering::Relaxed) {
            return self.decide_alone(ports);
        }
        let request = ClaimPorts { ports: ports.to_vec() };
        let left = until.saturating_duration_since(Instant::now());
        match self.peers.ask_within(self.arbiter_slot(), &request, left) {
            Ok(Some(Verdict::Taken(node))) => Err(Taken(node)),
            Ok(Some(Verdict::Granted)) => Ok(()),
            Ok(None) => self.decide_alone(ports),
            Err(error) => {
                tracing::warn!(%error, "the arbiter of ports does not answer: claims are decided here until it does");
                self.is_away.store(true, Ordering::Relaxed);
                self.decide_alone(ports)
            }
        }
    }

    /// Decides without the arbiter: a port is taken if its packets are steered to another node, or if that node says so.
    fn decide_alone(&self, ports: &[Endpoint]) -> Result<(), Taken> {
        match self.others_with(ports).pop_first().or_else(|| self.rival(ports)) {
            Some(other) => Err(Taken(other)),
            None => Ok(()),
        }
    }

    /// A node that has bound one of the ports, or is about to. Two nodes that claim a port at once see each other's calls. The
    /// one with the higher slot gives way, and the other waits for that.
    fn rival(&self, ports: &[Endpoint]) -> Option<Slot> {
        if bound::look(&self.datapath).is_ok_and(|bound| ports.iter().all(|port| bound.contains(port))) {
            return None;
        }
        let (question, arbiter) = (GetClosed { ports: ports.to_vec() }, self.arbiter_slot());
        let lowest = || {
            let mut nodes = self.peers.others();
            nodes.retain(|node| *node != arbiter && !lock(&self.silent).contains(node));
            let mut rivals = BTreeSet::new();
            for (node, reply) in self.peers.ask_each(&nodes, &question, ASK_WITHIN) {
                match reply {
                    Ok(closed) => rivals.extend((closed != ports).then_some(node)),
                    Err(_) => lock(&self.silent).extend([node]),
                }
            }
            rivals.pop_first()
        };
        timers::retry(ASK_WITHIN, ASK_EVERY, lowest, |rival| *rival > Some(self.peers.own()))
    }

    /// The other nodes to which packets for these ports are steered.
    fn others_with(&self, ports: &[Endpoint]) -> BTreeSet<Slot> {
        let nodes = ports
            .iter()
            .filter_map(|port| self.datapath.node_of(port).ok().flatten());
        nodes.filter(|node| *node != self.peers.own()).collect()
    }

    /// Waits until none of the ports is between two nodes: closed here, and not yet steered to the destination of its
    /// move. While a moving port is still bound here, the kernel refuses it to other programs, and its own program must
    /// not wait for its own move.
    fn wait_for_moves(&self, ports: &[Endpoint], until: Instant) {
        let is_between = |port: &Endpoint| {
            let is_held = self.datapath.is_held(port).unwrap_or(false);
            is_held && bound::look(&self.datapath).is_ok_and(|bound| !bound.contains(port))
        };
        let left = until.saturating_duration_since(Instant::now());
        timers::wait_until(left, CHECK_EVERY, || !ports.iter().any(is_between));
    }
}
