//! A volume on the nodes of the simulation. It is written, and moves at random, with its programs or without. Each step of a
//! move may meet an abort, a killed daemon, a killed file service or a power cut. The model has the steps of the daemon and of the
//! file service. The decisions and the votes are the real ones.
//!
//! The promises:
//! - No two nodes let anybody write at once.
//! - A node that lets anybody write has each write that was confirmed.
//! - Programs run only where the plain directory is the volume.
//! - When the faults end, the owner in the register serves the volume, and no other node has a claim to it.

mod duties;
mod host;
mod moves;

use crate::{CALM_STEPS, FAULTY_STEPS, World};
use dunlin_cluster::register::Amendment;
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::{CopyKind, Offer, VolumeId};
use duties::Answer;
use host::{Host, Step};
use moves::{DestinationStage, Move, SourceStage};
use std::collections::{BTreeMap, BTreeSet};

const PATH: &str = "/srv/data";
const ID: VolumeId = VolumeId(7);
/// The node whose directory becomes the volume.
const FIRST: Slot = Slot(1);
const SEEDS: u64 = 100;

/// A rule of the protocol that the nodes break, to show that the simulation would notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flaw {
    OfferIsNotSynced,
    WithdrawalIsNotSynced,
    WithdrawsWithoutAsking,
    AnswersDuringTheMove,
    GivesToALostDestination,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    KilledDaemon,
    KilledService,
    PowerCut,
}

const FAULTS: [Fault; 3] = [Fault::KilledDaemon, Fault::KilledService, Fault::PowerCut];

struct Volumes {
    world: World,
    flaw: Option<Flaw>,
    hosts: BTreeMap<Slot, Host>,
    moves: Vec<Move>,
    /// The requests that are on their way to a voter, and who has asked.
    asked: Vec<(Slot, Amendment)>,
    answers: BTreeMap<Slot, Answer>,
    /// The node on which the programs run. `None` while they are stopped, or dead.
    programs: Option<Slot>,
    confirmed: u64,
    last_writer: Slot,
    arrivals: u64,
    /// The settlements that have occurred, and the faults with their stages.
    seen: BTreeSet<String>,
}

impl Volumes {
    fn new(seed: u64, flaw: Option<Flaw>) -> Volumes {
        let world = World::new(seed);
        let host = |slot| Host::new(if slot == FIRST { CopyKind::Live } else { CopyKind::Old });
        Volumes {
            hosts: world.nodes.keys().map(|slot| (*slot, host(*slot))).collect(),
            world,
            flaw,
            moves: Vec::new(),
            asked: Vec::new(),
            answers: BTreeMap::new(),
            programs: None,
            confirmed: 0,
            last_writer: FIRST,
            arrivals: 0,
            seen: BTreeSet::new(),
        }
    }

    fn host(&mut self, slot: Slot) -> &mut Host {
        self.hosts.get_mut(&slot).unwrap()
    }

    fn any_node(&mut self) -> Slot {
        Slot(1 + self.world.network.rng.below(self.hosts.len() as u64) as u16)
    }

    fn has_daemon(&self, slot: Slot) -> bool {
        self.world.nodes[&slot].machine.is_some()
    }

    fn chance(&mut self, permille: u64) -> bool {
        self.world.network.rng.chance(permille)
    }

    fn is_faulty(&mut self, permille: u64) -> bool {
        !self.world.network.is_calm && self.chance(permille)
    }

    /// The node to which this one is sending a copy.
    fn receiver_of(&self, sender: Slot) -> Option<Slot> {
        let receives = |host: &Host| {
            host.incoming
                .as_ref()
                .is_some_and(|stream| stream.from == sender && stream.is_open)
        };
        self.hosts.iter().find(|(_, host)| receives(host)).map(|(to, _)| *to)
    }

    fn is_copying(&self, slot: Slot) -> bool {
        self.hosts[&slot].incoming.is_some() || self.receiver_of(slot).is_some()
    }

    fn send(&mut self, offer: Offer, step: Step) {
        if self.receiver_of(offer.by.source) == Some(offer.to) {
            self.host(offer.to).incoming.as_mut().unwrap().flying.push_back(step);
        }
    }

    fn end_copy(&mut self, sender: Slot) {
        if let Some(to) = self.receiver_of(sender) {
            self.host(to).incoming.as_mut().unwrap().is_open = false;
        }
    }

    fn run_programs(&mut self, node: Slot) {
        let other = self.programs.replace(node).filter(|other| *other != node);
        assert_eq!(other, None, "the programs run on {node} too");
    }

    fn strike(&mut self, node: Slot, fault: Fault) {
        let nest = self.world.network.rng.next();
        let voter = self.world.nodes.get_mut(&node).unwrap();
        match fault {
            Fault::KilledDaemon => voter.machine = None,
            Fault::KilledService => {
                self.end_copy(node);
                self.host(node).restart_service();
            }
            Fault::PowerCut => {
                voter.reboot(nest, self.world.network.now);
                self.world.rebooted.push(node);
            }
        }
    }

    /// Most faults of the cluster miss the few steps of a move, so some are aimed at those.
    fn strike_move(&mut self, at: usize) {
        let fault = self.world.network.rng.pick(&FAULTS).unwrap();
        let hits_source = self.chance(500);
        let found = &self.moves[at];
        let (node, stage) = match hits_source {
            true => (found.offer.by.source, format!("source {:?}", found.source)),
            false => (found.offer.to, format!("destination {:?}", found.destination)),
        };
        self.seen.insert(format!("{fault:?} of {stage}"));
        self.strike(node, fault);
    }

    /// Carries out what the faults mean for the volume. It must come before a daemon restarts.
    fn suffer(&mut self) {
        for node in std::mem::take(&mut self.world.rebooted) {
            self.programs.take_if(|running| *running == node);
            self.host(node).lose_power();
            self.lose_records(node);
        }
        for node in Vec::from_iter(self.hosts.keys().copied()) {
            if !self.has_daemon(node) {
                self.lose_daemon(node);
            }
        }
    }

    fn disturb(&mut self) {
        self.world.disturb();
        self.suffer();
        let node = self.any_node();
        match self.world.network.rng.below(1000) {
            0..2 => self.strike(node, Fault::KilledService),
            2..6 => self.host(node).incoming = None,
            6..26 => {
                self.programs = self
                    .programs
                    .filter(|_| self.moves.iter().any(|found| found.has_programs))
            }
            26..126 => self.world.restart(node),
            126..226 => self.begin_move(self.last_writer, node),
            _ => {}
        }
        self.suffer();
    }

    fn step(&mut self) {
        if !self.world.network.is_calm {
            self.disturb();
        }
        self.world.step();
        if self.chance(300) {
            self.world.deliver(&mut self.asked);
        }
        self.suffer();

        let node = self.any_node();
        if self.chance(400) {
            self.look(node);
        }
        if self.chance(30) {
            self.host(node).flush();
        }
        for node in Vec::from_iter(self.hosts.keys().copied()) {
            if self.chance(400) {
                self.host(node).receive();
            }
        }
        for at in 0..self.moves.len() {
            match self.world.network.rng.below(4) {
                0 => self.step_source(at),
                1 => self.step_destination(at),
                _ => continue,
            }
            if self.is_faulty(40) {
                self.strike_move(at);
                self.suffer();
            }
        }
        self.moves.retain(|found| !found.is_over());
        self.write();
    }

    /// Checks the promises. Whoever can write does so, and syncs the write.
    fn write(&mut self) {
        let is_writable = |host: &Host| host.is_plain || host.answers_calls();
        let writable = Vec::from_iter(self.hosts.keys().copied().filter(|node| is_writable(&self.hosts[node])));
        assert!(writable.len() <= 1, "two nodes are writable: {:#?}", self.hosts);
        if let Some(node) = self.programs {
            assert!(self.hosts[&node].is_plain, "the programs on {node} have no volume");
        }
        let Some(&node) = writable.first() else { return };
        assert_eq!(self.hosts[&node].writes, Some(self.confirmed), "{node} lacks writes");
        self.arrivals += u64::from(std::mem::replace(&mut self.last_writer, node) != node);

        let may_start = self.moves.is_empty() && self.hosts[&node].is_plain && self.hosts[&node].can_send();
        if may_start && self.chance(30) {
            self.run_programs(node);
        }
        if self.programs.is_some() || self.hosts[&node].answers_calls() {
            self.confirmed += 1;
            self.host(node).writes = Some(self.confirmed);
        }
    }

    fn is_settled(&self) -> bool {
        let register = &self.world.history.0[&self.world.last_view()].register;
        let Some(volume) = register.volumes.get(PATH) else {
            return false;
        };
        let is_settled = |(node, host): (&Slot, &Host)| match *node == volume.owner {
            true => host.is_plain && host.answers_calls() && host.can_send() && host.stored.epoch == volume.epoch,
            false => host.stored.copy == CopyKind::Old,
        };
        self.moves.is_empty() && self.asked.is_empty() && self.hosts.iter().all(is_settled)
    }

    fn run(mut self) -> Volumes {
        (0..FAULTY_STEPS).for_each(|_| self.step());
        self.world.network.is_calm = true;
        self.world.network.cut.clear();
        let nodes = Vec::from_iter(self.hosts.keys().copied());
        nodes.iter().for_each(|node| self.end_copy(*node));
        for at in 0..CALM_STEPS {
            for node in nodes.iter().filter(|_| at % 50 == 0) {
                self.world.restart(*node);
                self.world.ask_around(*node);
                self.world.return_to(*node);
            }
            self.step();
            if self.is_settled() {
                return self;
            }
        }
        panic!(
            "the volume does not settle: {:#?}\n{:?}\n{:?}",
            self.hosts,
            self.moves,
            self.world.history.0.last_key_value()
        );
    }
}

/// A simulation in which these do not occur proves nothing.
fn cases() -> Vec<String> {
    use {DestinationStage as To, SourceStage as From};
    let of_source = [
        From::Offered,
        From::Frozen,
        From::Parked,
        From::Waiting,
        From::Withdrawn,
    ];
    let of_destination = [To::Prepared, To::Asking, To::Taken];
    let mut cases = Vec::from(["Give", "Withdraw", "Cede"].map(String::from));
    for fault in FAULTS {
        cases.extend(of_source.map(|stage| format!("{fault:?} of source {stage:?}")));
        cases.extend(of_destination.map(|stage| format!("{fault:?} of destination {stage:?}")));
    }
    cases
}

#[test]
fn a_volume_has_one_owner_with_all_that_was_confirmed() {
    let seeds = crate::seeds(SEEDS);
    let count = seeds.end - seeds.start;
    let mut arrivals = 0;
    let mut unseen = cases();
    for seed in seeds {
        println!("DUNLIN_SEED={seed}");
        let ended = Volumes::new(seed, None).run();
        arrivals += ended.arrivals;
        unseen.retain(|case| !ended.seen.contains(case));
    }
    println!("{count} clusters: {arrivals} changes of the owner");
    if count >= SEEDS {
        assert!(arrivals > 2 * count, "{arrivals} changes of the owner");
        assert!(unseen.is_empty(), "no seed has {unseen:?}");
    }
}

#[test]
fn each_broken_rule_is_caught() {
    // Each search begins at a seed that shows its flaw, and goes on if the simulation has changed.
    for (flaw, first) in [
        (Flaw::OfferIsNotSynced, 9),
        (Flaw::WithdrawalIsNotSynced, 13),
        (Flaw::WithdrawsWithoutAsking, 0),
        (Flaw::AnswersDuringTheMove, 2508),
        (Flaw::GivesToALostDestination, 6),
    ] {
        let is_caught = |seed: &u64| std::panic::catch_unwind(|| Volumes::new(*seed, Some(flaw)).run()).is_err();
        let seed = (first..20_000).find(is_caught);
        println!("{flaw:?} is caught by seed {seed:?}");
        assert!(seed.is_some(), "no seed shows {flaw:?}");
    }
}
