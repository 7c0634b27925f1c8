//! Simulates the votes on views, and the leases, under random faults: lost, late, doubled and reordered messages, cuts,
//! daemons that crash between two actions and restart from what they have stored, and machines that lose power. One seed
//! determines a whole run.
//!
//! The promises:
//! - Two nodes never have different views of the same number.
//! - When a view is decided that calls a node dead, that node has stopped its processes, or has lost power.
//! - When the faults end, all nodes get the same view, are let in again, and a further view is decided.

mod names;
#[path = "../simulation/rng.rs"]
mod rng;
mod services;
mod volumes;
#[path = "../simulation/voter.rs"]
mod voter;

use dunlin_cluster::register::Amendment;
use dunlin_cluster::views::{Now, ViewMsg, successor, voters};
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{Members, NodeKey};
use rng::Rng;
use std::collections::BTreeMap;
use std::time::Duration;
use voter::{History, Message, Surroundings, Voter, first_view, is_dead};

/// How many clusters each run simulates, unless `DUNLIN_VOTES` in the environment says otherwise.
const SEEDS: u64 = 600;
const STEP: Duration = Duration::from_millis(20);
const FAULTY_STEPS: u32 = 5000;
/// How long the cluster may take to agree when the faults have ended.
const CALM_STEPS: u32 = 3000;

struct Network {
    rng: Rng,
    now: Now,
    /// When a message arrives, its sender, its receiver.
    flying: Vec<(Now, Slot, Slot, Message)>,
    /// Pairs of nodes that do not reach each other.
    cut: Vec<(Slot, Slot)>,
    is_calm: bool,
    /// The views that nodes have adopted since the last check.
    adopted: Vec<(Slot, Members)>,
}

struct World {
    network: Network,
    nodes: BTreeMap<Slot, Voter>,
    history: History,
    deaths: u64,
    /// The nodes that have lost power.
    rebooted: Vec<Slot>,
}

impl Surroundings for Network {
    fn now(&self) -> Now {
        self.now
    }

    fn send(&mut self, from: Slot, to: Slot, message: Message) {
        if from == to || self.is_cut(from, to) || !self.is_calm && self.rng.chance(100) {
            return;
        }
        let copies = if !self.is_calm && self.rng.chance(50) { 2 } else { 1 };
        for _ in 0..copies {
            let spread = match self.is_calm {
                true => 5,
                false if self.rng.chance(50) => 1000,
                false => 40,
            };
            let delay = Duration::from_millis(1 + self.rng.below(spread));
            self.flying.push((self.now + delay, from, to, message.clone()));
        }
    }

    fn is_killed(&mut self) -> bool {
        !self.is_calm && self.rng.chance(3)
    }

    fn adopted(&mut self, at: Slot, view: &Members) {
        self.adopted.push((at, view.clone()));
    }
}

impl Network {
    fn is_cut(&self, from: Slot, to: Slot) -> bool {
        self.cut.contains(&(from, to)) || self.cut.contains(&(to, from))
    }
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = Rng::new(seed);
        let view = first_view((1..=2 + rng.below(6) as u16).map(Slot));
        let slots = view.nodes.iter().map(|node| node.slot);
        let mut nodes: BTreeMap<Slot, Voter> = slots.map(|slot| (slot, Voter::new(slot, &view, &mut rng))).collect();
        let mut network = Network {
            rng,
            now: Now::ZERO,
            flying: Vec::new(),
            cut: Vec::new(),
            is_calm: false,
            adopted: Vec::new(),
        };
        for node in nodes.values_mut() {
            let seed = network.rng.next();
            node.start(seed, &mut network);
        }
        World {
            network,
            nodes,
            history: History(BTreeMap::from([(1, view)])),
            deaths: 0,
            rebooted: Vec::new(),
        }
    }

    /// Calls `what` with a node, and spreads the views that were decided by it.
    fn on(&mut self, slot: Slot, what: impl FnOnce(&mut Voter, &mut Network)) {
        what(self.nodes.get_mut(&slot).unwrap(), &mut self.network);
        for (at, view) in std::mem::take(&mut self.network.adopted) {
            for dead in self.history.take(&view).unwrap() {
                self.deaths += 1;
                let node = &self.nodes[&dead];
                assert!(
                    !node.is_held(self.network.now),
                    "{dead} was called dead and runs on: {:?}",
                    node.leases
                );
            }
            for to in self.nodes.keys() {
                let message = Message::View(ViewMsg::Decided(view.clone()));
                self.network.send(at, *to, message);
            }
        }
    }

    /// What a voter does now and then: it looks for nodes that a majority of the voters has not heard of.
    fn look_for_dead(&mut self, slot: Slot) {
        let view = self.nodes[&slot].view.clone();
        for dead in self.nodes[&slot].silent(self.network.now) {
            let mut answers = Vec::new();
            for voter in voters(&view) {
                let network = &mut self.network;
                if voter == slot || !network.is_cut(slot, voter) && !network.rng.chance(100) {
                    let node = self.nodes.get_mut(&voter).unwrap();
                    answers.push(node.refuse(network.now, view.number, dead));
                }
            }
            if is_dead(&view, dead, &answers) {
                self.on(slot, |node, network| {
                    let call_dead = |nodes: &mut Vec<_>, _| voter::call_dead(nodes, dead);
                    node.propose(call_dead, network);
                });
            }
        }
    }

    /// What a node does that was called dead: it asks a voter to let it in.
    fn return_to(&mut self, slot: Slot) {
        let node = &self.nodes[&slot];
        let is_away = node.view.nodes.iter().any(|n| n.slot == slot && n.is_away);
        if node.machine.is_none() || !is_away {
            return;
        }
        let voter = voters(&node.view)[0];
        if !self.network.is_cut(slot, voter) {
            self.on(voter, |voter, network| {
                let let_in = |nodes: &mut Vec<_>, number| voter::let_in(nodes, slot, number);
                voter.propose(let_in, network);
            });
        }
    }

    fn disturb(&mut self) {
        let slots: Vec<Slot> = self.nodes.keys().copied().collect();
        let slot = self.network.rng.pick(&slots).unwrap();
        match self.network.rng.below(1000) {
            0..4 => {
                let key = NodeKey([self.network.rng.next() as u8; 32]);
                self.on(slot, |node, network| {
                    node.propose(|nodes, _| nodes[0].next_key = Some(key), network)
                });
            }
            4..8 => self.nodes.get_mut(&slot).unwrap().machine = None,
            8..14 => {
                let other = self.network.rng.pick(&slots).unwrap();
                self.network.cut.push((slot, other));
            }
            14..16 => self.network.cut.extend(slots.iter().map(|other| (slot, *other))),
            16..18 => self.network.cut.clear(),
            18..19 => {
                let nest = self.network.rng.next();
                self.nodes.get_mut(&slot).unwrap().reboot(nest, self.network.now);
                self.rebooted.push(slot);
            }
            19..40 => self.restart(slot),
            40..80 => self.look_for_dead(slot),
            80..100 => self.return_to(slot),
            100..102 => self.ask_around(slot),
            _ => {}
        }
    }

    fn restart(&mut self, slot: Slot) {
        if self.nodes[&slot].machine.is_none() {
            let seed = self.network.rng.next();
            self.on(slot, |node, network| node.start(seed, network));
        }
    }

    fn step(&mut self) {
        self.network.now += STEP;
        let now = self.network.now;
        let (mut due, later): (Vec<_>, Vec<_>) = std::mem::take(&mut self.network.flying)
            .into_iter()
            .partition(|(at, ..)| *at <= now);
        self.network.flying = later;
        due.sort_by_key(|(at, ..)| *at);
        for (_, from, to, message) in due {
            self.on(to, |node, network| node.receive(from, message, network));
        }
        for slot in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.on(slot, Voter::tick);
        }
    }

    /// What a node does now and then: it asks another one for a newer view.
    fn ask_around(&mut self, slot: Slot) {
        let slots: Vec<Slot> = self.nodes.keys().copied().collect();
        let other = self.network.rng.pick(&slots).unwrap();
        let view = self.nodes[&other].view.clone();
        if !self.network.is_cut(slot, other) {
            self.on(slot, |node, network| node.learn(&view, network));
        }
    }

    /// Brings any one request to any voter that its sender reaches.
    fn deliver(&mut self, asked: &mut Vec<(Slot, Amendment)>) {
        let at = self.network.rng.below(asked.len().max(1) as u64) as usize;
        let Some((from, amendment)) = (at < asked.len()).then(|| asked.swap_remove(at)) else {
            return;
        };
        let voters = voters(&self.nodes[&from].view);
        let voter = self.network.rng.pick(&voters).unwrap();
        if voter == from || !self.network.is_cut(from, voter) {
            self.on(voter, |voter, network| amend(voter, from, &amendment, network));
        }
    }

    fn last_view(&self) -> u64 {
        *self.history.0.keys().next_back().unwrap()
    }

    /// Proposes a further view. It ends the refusals of leases.
    fn vote_again(&mut self, step: u32) {
        let first = voters(&self.history.0[&self.last_view()])[0];
        let key = NodeKey([step as u8; 32]);
        self.on(first, |node, network| {
            node.propose(|nodes, _| nodes[0].next_key = Some(key), network)
        });
    }

    /// Returns how many views were decided, and how many nodes were called dead.
    fn run(mut self) -> (u64, u64) {
        for _ in 0..FAULTY_STEPS {
            self.disturb();
            self.step();
        }
        self.network.is_calm = true;
        self.network.cut.clear();
        let slots: Vec<Slot> = self.nodes.keys().copied().collect();
        let before = self.last_view();
        for at in 0..CALM_STEPS {
            self.step();
            for slot in &slots {
                self.restart(*slot);
                if at % 50 == 0 {
                    self.ask_around(*slot);
                    self.return_to(*slot);
                }
            }
            let last = self.last_view();
            if at % 100 == 0 {
                self.vote_again(at);
            }
            let now = self.network.now;
            let is_well = |node: &Voter| {
                node.view.number == last && node.view.nodes.iter().all(|n| !n.is_away) && node.is_held(now)
            };
            if last > before + 2 && self.nodes.values().all(is_well) {
                return (last, self.deaths);
            }
        }
        panic!("the nodes do not agree, or not all are let in");
    }
}

fn amend(voter: &mut Voter, from: Slot, amendment: &Amendment, network: &mut Network) {
    let Some(machine) = &mut voter.machine else { return };
    let view = machine.view().clone();
    let (mut nodes, mut changed) = (view.nodes.clone(), view.clone());
    let applied = amendment.apply((from, &view), &mut nodes, &mut changed.register);
    assert!(applied.is_ok() || matches!(amendment, Amendment::Name(..)));
    if changed != view {
        machine.propose(network.now, successor(&changed, nodes));
        voter.carry_out(network);
    }
}

/// The seeds that the environment asks for, or so many.
fn seeds(count: u64) -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match number("DUNLIN_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("DUNLIN_VOTES").unwrap_or(count),
    }
}

#[test]
fn no_two_views_have_the_same_number() {
    let seeds = seeds(SEEDS);
    let (mut decided, mut deaths, count) = (0, 0, seeds.end - seeds.start);
    for seed in seeds {
        println!("DUNLIN_SEED={seed}");
        let (views, dead) = World::new(seed).run();
        decided += views;
        deaths += dead;
    }
    println!("{count} clusters: {decided} views, {deaths} nodes called dead");
    // A simulation in which little happens proves nothing.
    assert!(
        decided > 10 * count && deaths > count,
        "{decided} views, {deaths} deaths"
    );
}

/// Shows that the simulation would notice a voter that forgets what it has promised.
#[test]
fn a_voter_that_stores_no_promise_is_caught() {
    let forgetful = |seed| {
        let mut world = World::new(seed);
        for _ in 0..FAULTY_STEPS {
            world.disturb();
            world.nodes.values_mut().for_each(|node| node.promises = None);
            world.step();
        }
    };
    // Few seeds show it. The search begins at one that does, and goes on if the simulation has changed.
    let caught = (1308..20_000).find(|seed| std::panic::catch_unwind(|| forgetful(*seed)).is_err());
    println!("caught by seed {caught:?}");
    assert!(caught.is_some(), "no seed shows it");
}
