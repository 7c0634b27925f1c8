//! The part of one node in the votes on the members, and in the leases, as its daemon and its init play it.

use crate::rng::Rng;
use dunlin_cluster::lease::{Beat, DEAD, Leases};
use dunlin_cluster::views::{Now, Promises, ViewAction, ViewMsg, Views, is_bound, plan, successor, voters};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, Members, NodeKey};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// A message of the daemons, or of the inits.
#[derive(Debug, Clone)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box for each message would only slow the simulation"
)]
pub enum Message {
    View(ViewMsg),
    Beat(Beat),
}

/// The world around a node.
pub trait Surroundings {
    fn now(&self) -> Now;
    fn send(&mut self, from: Slot, to: Slot, message: Message);
    /// Whether the daemon is killed before its next action.
    fn is_killed(&mut self) -> bool;
    /// A node has stored a view.
    fn adopted(&mut self, at: Slot, view: &Members);
}

pub struct Voter {
    pub slot: Slot,
    /// The machine of the daemon. `None` while it does not run.
    pub machine: Option<Views>,
    /// What init keeps. The death of a daemon does not touch it.
    pub leases: Leases,
    /// What is on the disk.
    pub view: Members,
    pub promises: Option<Promises>,
    refused: (u64, Vec<Slot>),
    /// It has lost its power, and no other daemon has spoken to its own since. So nobody knows of programs that it has started.
    pub is_alone: bool,
    /// By how many thousandths its clock is fast.
    fast: u32,
}

impl Voter {
    pub fn new(slot: Slot, view: &Members, rng: &mut Rng) -> Voter {
        let mut leases = Leases::new(slot, rng.next());
        leases.adopt(Now::ZERO, plan(view));
        Voter {
            slot,
            machine: None,
            leases,
            is_alone: false,
            fast: rng.below(20) as u32,
            view: view.clone(),
            promises: None,
            refused: (0, Vec::new()),
        }
    }

    /// Starts the daemon.
    pub fn start(&mut self, seed: u64, w: &mut impl Surroundings) {
        let promises = self.promises.clone();
        self.machine = Some(Views::restore(self.slot, self.view.clone(), promises, seed));
        self.carry_out(w);
    }

    /// What this node's clock shows. It goes on while the machine is suspended.
    fn clock(&self, now: Now) -> Now {
        now + now * self.fast / 1000
    }

    /// Whether processes that other nodes know of may run.
    pub fn is_held(&self, now: Now) -> bool {
        !self.is_alone && self.leases.is_held(self.clock(now))
    }

    /// Loses all but the disk.
    #[allow(dead_code, reason = "where programs run as well, no node returns")]
    pub fn reboot(&mut self, nest: u64, now: Now) {
        self.machine = None;
        self.is_alone = true;
        self.leases = Leases::new(self.slot, nest);
        self.leases.go_on_refusing(self.refused.0, &self.refused.1);
        self.leases.adopt(self.clock(now), plan(&self.view));
    }

    pub fn carry_out(&mut self, w: &mut impl Surroundings) {
        while let Some(action) = self.machine.as_mut().and_then(Views::poll_action) {
            if w.is_killed() {
                self.machine = None;
                return;
            }
            match action {
                ViewAction::Store(promises) => {
                    if promises.accepted.is_some() {
                        self.leases.accepted(self.clock(w.now()));
                    }
                    self.promises = Some(promises);
                }
                ViewAction::Send(to, message) => w.send(self.slot, to, Message::View(message)),
                ViewAction::Decided(view) => {
                    self.leases.adopt(self.clock(w.now()), plan(&view));
                    w.adopted(self.slot, &view);
                    self.view = view;
                }
            }
        }
    }

    pub fn receive(&mut self, from: Slot, message: Message, w: &mut impl Surroundings) {
        match (message, &mut self.machine) {
            (Message::View(message), Some(machine)) => {
                self.is_alone = false;
                machine.receive(w.now(), from, message);
                self.carry_out(w);
            }
            (Message::View(_), None) => {}
            (Message::Beat(beat), _) => {
                if let Some(answer) = self.leases.receive(self.clock(w.now()), beat) {
                    w.send(self.slot, from, Message::Beat(answer));
                }
            }
        }
    }

    pub fn tick(&mut self, w: &mut impl Surroundings) {
        for (address, beat) in self.leases.tick(self.clock(w.now())) {
            w.send(self.slot, slot_at(address), Message::Beat(beat));
        }
        if let Some(machine) = &mut self.machine {
            machine.tick(w.now());
            self.carry_out(w);
        }
    }

    /// Takes the view of another node, if it is newer.
    pub fn learn(&mut self, view: &Members, w: &mut impl Surroundings) {
        if let Some(machine) = &mut self.machine {
            machine.learn(view);
            self.carry_out(w);
        }
    }

    /// Proposes a view in which `change` has changed the nodes. It also gets the number of that view.
    pub fn propose(&mut self, change: impl FnOnce(&mut Vec<ClusterNode>, u64), w: &mut impl Surroundings) {
        let Some(machine) = &mut self.machine else { return };
        let mut nodes = machine.view().nodes.clone();
        change(&mut nodes, machine.view().number + 1);
        if nodes != machine.view().nodes {
            let next = successor(machine.view(), nodes);
            machine.propose(w.now(), next);
            self.carry_out(w);
        }
    }

    /// The nodes that this voter has not answered for some time. Nobody but voters looks for them.
    pub fn silent(&self, now: Now) -> Vec<Slot> {
        let voters = voters(&self.view);
        if self.machine.is_none() || voters.len() < 2 || !voters.contains(&self.slot) {
            return Vec::new();
        }
        let others = self
            .view
            .nodes
            .iter()
            .filter(|node| !node.is_away && node.slot != self.slot);
        let is_silent = |node: &Slot| self.leases.silence(self.clock(now), *node).lasts >= DEAD;
        others.map(|node| node.slot).filter(is_silent).collect()
    }

    /// Is asked by another voter to refuse leases to a node. Returns whether it does, and whether it knows that the node obeys.
    pub fn refuse(&mut self, now: Now, view: u64, node: Slot) -> (bool, bool) {
        let is_bound = self.leases.silence(self.clock(now), node).is_bound;
        let refuses = self.machine.is_some() && self.leases.refuse(self.clock(now), view, node);
        if refuses {
            if self.refused.0 != view {
                self.refused = (view, Vec::new());
            }
            self.refused.1.push(node);
        }
        (refuses, is_bound)
    }
}

/// Whether a node is dead, by what the voters that could be asked have answered.
pub fn is_dead(view: &Members, node: Slot, answers: &[(bool, bool)]) -> bool {
    let refusing = answers.iter().filter(|(refuses, _)| *refuses).count();
    let obeys = is_bound(view, node) || answers.iter().any(|(_, is_bound)| *is_bound);
    refusing * 2 > voters(view).len() && obeys
}

/// Changes the nodes of a view: one of them is dead.
pub fn call_dead(nodes: &mut [ClusterNode], dead: Slot) {
    for node in nodes.iter_mut().filter(|node| node.slot == dead) {
        node.is_away = true;
    }
}

/// Changes the nodes of the view with this number: one that was dead has returned.
#[allow(dead_code, reason = "where programs run as well, no node returns")]
pub fn let_in(nodes: &mut [ClusterNode], slot: Slot, number: u64) {
    for node in nodes.iter_mut().filter(|node| node.slot == slot && node.is_away) {
        (node.is_away, node.entered) = (false, number);
    }
}

/// All views that were decided.
pub struct History(pub BTreeMap<u64, Members>);

impl History {
    /// Takes a view that a node has adopted. Returns the nodes that were called dead by it, if it is new. No two views may have
    /// the same number.
    pub fn take(&mut self, view: &Members) -> Result<Vec<Slot>, String> {
        if let Some(known) = self.0.get(&view.number) {
            return match known == view {
                true => Ok(Vec::new()),
                false => Err(format!("two views have the number {}", view.number)),
            };
        }
        let before = self.0.get(&(view.number - 1)).ok_or("a view is missing")?;
        let has_died = |(old, new): &(&ClusterNode, &ClusterNode)| new.is_away && !old.is_away;
        let dead = before.nodes.iter().zip(&view.nodes).filter(has_died);
        let dead = dead.map(|(_, node)| node.slot).collect();
        self.0.insert(view.number, view.clone());
        Ok(dead)
    }
}

/// The first view, of these nodes.
pub fn first_view(slots: impl IntoIterator<Item = Slot>) -> Members {
    successor(&Members::default(), slots.into_iter().map(member).collect())
}

fn member(slot: Slot) -> ClusterNode {
    ClusterNode {
        name: format!("n{}", slot.0),
        slot,
        address: SocketAddr::from(([10, 0, 0, slot.0 as u8], 7117)),
        key: NodeKey([slot.0 as u8; 32]),
        next_key: None,
        is_away: false,
        entered: 0,
        protocol: 0,
    }
}

fn slot_at(address: SocketAddr) -> Slot {
    match address.ip() {
        IpAddr::V4(ip) => Slot(ip.octets()[3].into()),
        IpAddr::V6(_) => unreachable!("all nodes have IPv4 addresses"),
    }
}
