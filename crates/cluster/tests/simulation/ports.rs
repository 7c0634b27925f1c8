//! Programs bind ports, and one node grants them ([`Arbiter`]), as `daemon/network/src/ports.rs` does.
//!
//! Two nodes have a port bound only if the arbiter could not know it: a node decided alone because no arbiter answered, or the
//! arbiter was new and had not heard of all ports. Once all is calm, such ports are named.

use crate::node::Node;
use crate::oracle::{CopyState, Life, Violation};
use crate::shared::Event;
use crate::world::World;
use dunlin_cluster::ports::{Arbiter, CLAIM_STANDS, Verdict};
use dunlin_cluster::relocation::Now;
use dunlin_proto::endpoint::{Endpoint, Family, Proto};
use dunlin_proto::ids::{Pid, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long a program waits for the arbiter's answer.
const CLAIM_WITHIN: Duration = Duration::from_millis(1200);
/// The programs want the same few ports.
const PORTS: u64 = 5;

/// A program waits in bind(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    pub pid: Pid,
    pub life: Life,
    pub port: Endpoint,
    /// When it began.
    pub at: Now,
}

/// The ports of all programs.
pub struct Ports {
    /// A port moves with its program.
    bound: BTreeMap<Life, Endpoint>,
    /// What the programs in bind(2) wait for, and whether another program on their node has had the port since the arbiter was
    /// asked.
    waiting: BTreeMap<Life, (Claim, bool)>,
    /// Ports that may be bound twice: the arbiter did not hear of one of the programs.
    unheard: BTreeSet<Endpoint>,
    began: Instant,
}

impl Default for Ports {
    fn default() -> Ports {
        Ports {
            bound: BTreeMap::new(),
            waiting: BTreeMap::new(),
            unheard: BTreeSet::new(),
            began: Instant::now(),
        }
    }
}

impl World {
    /// A program without a port wants to bind one.
    pub fn claim_port(&mut self, slot: Slot, pid: Pid) {
        let life = self.nodes[&slot].tasks[&pid].life;
        if !self.is_up(slot) || self.ports.bound.contains_key(&life) || self.ports.waiting.contains_key(&life) {
            return;
        }
        let number = 8000 + self.shared.rng.below(PORTS) as u16;
        let claim = Claim {
            pid,
            life,
            port: Endpoint::port(Proto::Tcp, Family::V4, number),
            at: self.shared.now,
        };
        self.begin_claim(slot, claim);
    }

    fn begin_claim(&mut self, slot: Slot, claim: Claim) {
        self.shared.push(CLAIM_WITHIN, Event::Verdict(slot, claim, None));
        self.ask_arbiter(slot, claim);
    }

    fn ask_arbiter(&mut self, slot: Slot, claim: Claim) {
        let was_here = self.others(&claim).contains(&slot);
        self.ports.waiting.insert(claim.life, (claim, was_here));
        let to = self.nodes[&slot].arbiter_slot();
        self.call(slot, to, Event::Claim(slot, to, claim));
    }

    /// A request or its answer. If it is lost, the caller's patience ends.
    fn call(&mut self, from: Slot, to: Slot, event: Event) {
        let w = &mut self.shared;
        if from == to || !w.is_cut(from, to) && !w.rng.chance(w.faults.loss) {
            let delay = w.delay(from != to);
            w.push(delay, event);
        }
    }

    /// The arbiter gets a claim.
    pub fn claimed(&mut self, from: Slot, at: Slot, claim: Claim) {
        // The packets of the port are steered to another node, which still has it.
        let verdict = match self.others(&claim).into_iter().find(|node| *node != from) {
            Some(node) => {
                self.hear_all(at);
                Some(Verdict::Taken(node))
            }
            None => self.decide(from, at, &claim).and_then(|verdict| match verdict {
                Verdict::Granted => Some(verdict),
                Verdict::Taken(_) => {
                    self.hear_all(at);
                    self.decide(from, at, &claim)
                }
            }),
        };
        self.shared
            .log(|| format!("{at} decides about {} for {from}: {verdict:?}", claim.port));
        if verdict.is_some() {
            self.call(at, from, Event::Verdict(from, claim, verdict));
        }
    }

    fn decide(&mut self, from: Slot, at: Slot, claim: &Claim) -> Option<Verdict> {
        let now = self.ports.began + self.shared.now;
        let node = self.nodes.get_mut(&at).filter(|node| node.arbiter_slot() == at)?;
        let arbiter = node.daemon.as_mut()?.arbiter.as_mut()?;
        Some(arbiter.claim(from, &[claim.port], now))
    }

    /// A program in bind(2) gets its answer, or has waited too long for it.
    pub fn answered(&mut self, at: Slot, claim: Claim, verdict: Option<Verdict>) -> Result<(), Violation> {
        let was_here = match self.ports.waiting.get(&claim.life) {
            Some((waiting, was_here)) if *waiting == claim => *was_here,
            _ => return Ok(()),
        };
        self.ports.waiting.remove(&claim.life);
        let task = self.nodes.get(&at).and_then(|node| node.tasks.get(&claim.pid));
        let is_there = task.is_some_and(|task| task.life == claim.life && task.state == CopyState::Running);
        // After a move, the program calls bind(2) again.
        if !is_there {
            return Ok(());
        }
        let others = self.others(&claim);
        match verdict {
            // The kernel refuses it.
            _ if others.contains(&at) => return Ok(()),
            Some(Verdict::Taken(_)) => {
                self.shared.census.ports_refused += 1;
                return Ok(());
            }
            // The node was suspended meanwhile, so the claim may stand no longer.
            Some(Verdict::Granted) if self.shared.now > claim.at + CLAIM_WITHIN => {
                let at_once = self.shared.now;
                self.begin_claim(at, Claim { at: at_once, ..claim });
                return Ok(());
            }
            // The program that had the port here has moved away since.
            Some(Verdict::Granted) if was_here && !others.is_empty() => {
                self.ask_arbiter(at, claim);
                return Ok(());
            }
            Some(Verdict::Granted) if !others.is_empty() && !self.ports.unheard.contains(&claim.port) => {
                let port = claim.port;
                return Err(Violation(format!("{port} is granted to {at}, and bound on {others:?}")));
            }
            Some(Verdict::Granted) => {}
            None => {
                // It decides by where packets for the port go, as far as it hears of that.
                if others.iter().any(|other| !self.shared.is_cut(at, *other)) {
                    return Ok(());
                }
                self.ports.unheard.insert(claim.port);
            }
        }
        self.shared.log(|| format!("{at}: {} has {}", claim.pid, claim.port));
        let here: BTreeSet<Life> = self.nodes[&at].lives().collect();
        for (life, (waiting, was_here)) in &mut self.ports.waiting {
            *was_here |= waiting.port == claim.port && here.contains(life);
        }
        self.shared.census.ports_bound += 1;
        self.ports.bound.insert(claim.life, claim.port);
        Ok(())
    }

    /// The nodes on which other programs have the port.
    fn others(&self, claim: &Claim) -> BTreeSet<Slot> {
        let has_it = |life: &Life| *life != claim.life && self.ports.bound.get(life) == Some(&claim.port);
        let with_it = self
            .nodes
            .values()
            .filter(|node| node.lives().any(|life| has_it(&life)));
        with_it.map(|node| node.slot).collect()
    }

    /// Takes or gives up the role of the arbiter, after a change of the members or a start of the daemon.
    pub fn follow_arbiter(&mut self, at: Slot) {
        let Some(node) = self.nodes.get_mut(&at) else { return };
        let (is_arbiter, dead) = (node.arbiter_slot() == at, node.dead.clone());
        let Some(daemon) = &mut node.daemon else { return };
        match &mut daemon.arbiter {
            _ if !is_arbiter => daemon.arbiter = None,
            Some(arbiter) => dead.into_iter().for_each(|node| arbiter.lost(node)),
            None => {
                daemon.arbiter = Some(Arbiter::default());
                let silent = self.hear_all(at);
                let w = &self.ports;
                let of_silent = silent.iter().filter_map(|node| self.nodes.get(node));
                let mut unheard: BTreeSet<Endpoint> = of_silent.flat_map(|node| node.bound(w)).collect();
                // What the arbiter before has granted a moment ago is not bound yet.
                let claims = self.shared.queue.values().filter_map(|event| match event {
                    Event::Verdict(_, claim, _) | Event::Claim(_, _, claim) => Some(claim.port),
                    _ => None,
                });
                unheard.extend(claims);
                self.ports.unheard.extend(unheard);
            }
        }
    }

    /// The arbiter asks all nodes which ports they have. Returns those that do not answer.
    fn hear_all(&mut self, at: Slot) -> Vec<Slot> {
        let mut silent = Vec::new();
        for slot in self.slots() {
            let w = &mut self.shared;
            let is_heard = slot == at || !w.is_cut(at, slot) && !w.is_paused(slot) && !w.rng.chance(w.faults.loss);
            match is_heard && self.is_up(slot) {
                true => self.reported(slot, at, self.nodes[&slot].bound(&self.ports), self.shared.now),
                false => silent.push(slot),
            }
        }
        silent
    }

    /// The arbiter hears which ports a node has bound.
    pub fn reported(&mut self, from: Slot, at: Slot, bound: BTreeSet<Endpoint>, seen_at: Now) {
        self.shared
            .log(|| format!("{at} hears that {from} had {bound:?} at {seen_at:?}"));
        let seen_at = self.ports.began + seen_at;
        let arbiter = self
            .nodes
            .get_mut(&at)
            .and_then(|node| node.daemon.as_mut()?.arbiter.as_mut());
        if let Some(arbiter) = arbiter {
            arbiter.truth(from, &bound, seen_at);
        }
    }

    /// A node reports its ports to the arbiter, as all do now and then.
    pub fn report_ports(&mut self, slot: Slot) {
        if self.is_up(slot) {
            let (bound, now) = (self.nodes[&slot].bound(&self.ports), self.shared.now);
            let to = self.nodes[&slot].arbiter_slot();
            self.call(slot, to, Event::Bound(slot, to, bound, now));
        }
    }

    /// Once all nodes have reported, the arbiter names each port that is bound twice.
    pub fn check_ports(&mut self) -> Result<(), Violation> {
        let Some(at) = self.nodes.values().next().map(Node::arbiter_slot) else {
            return Ok(());
        };
        self.follow_arbiter(at);
        // Until then, a claim may stand for a port that its program has taken along.
        self.shared.now += CLAIM_STANDS;
        self.hear_all(at);
        let arbiter = self.nodes[&at]
            .daemon
            .as_ref()
            .and_then(|daemon| daemon.arbiter.as_ref());
        let arbiter = arbiter.ok_or_else(|| Violation(format!("{at} does not know that it is the arbiter")))?;
        let named: BTreeSet<Endpoint> = arbiter.contested().map(|(port, ..)| port).collect();
        let ports: BTreeSet<&Endpoint> = self.ports.bound.values().collect();
        for port in ports {
            let has_it = |node: &&Node| node.bound(&self.ports).contains(port);
            let owners: BTreeSet<Slot> = self.nodes.values().filter(has_it).map(|node| node.slot).collect();
            if owners.len() > 1 && !named.contains(port) {
                return Err(Violation(format!("nobody names {port}, which is bound on {owners:?}")));
            }
            if !owners.is_empty() && !arbiter.owner(port).is_some_and(|node| owners.contains(&node)) {
                return Err(Violation(format!(
                    "{port} is bound on {owners:?}, and {:?} has it",
                    arbiter.owner(port)
                )));
            }
        }
        Ok(())
    }
}

impl Node {
    /// The node that grants ports: the first living one.
    fn arbiter_slot(&self) -> Slot {
        let living = self.voter.view.nodes.iter().find(|node| !node.is_away);
        living.map_or(self.slot, |node| node.slot)
    }

    /// The ports that are bound here. A program that is arriving has its own already.
    fn bound(&self, ports: &Ports) -> BTreeSet<Endpoint> {
        self.lives()
            .filter_map(|life| ports.bound.get(&life).copied())
            .collect()
    }

    fn lives(&self) -> impl Iterator<Item = Life> {
        let arriving = self.blanks.values().flat_map(|blanks| blanks.values());
        self.tasks.values().chain(arriving).map(|task| task.life)
    }
}
