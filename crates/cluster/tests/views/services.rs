//! A service on the nodes of the simulation, which are also drained at random.
//!
//! The promises:
//! - No two instances run at once. One runs where its node holds a lease.
//! - When the faults end, one instance runs, and the name has been in each view.

use crate::{CALM_STEPS, FAULTY_STEPS, World};
use dunlin_cluster::register::Amendment;
use dunlin_cluster::services::{Fate, Testimony, Verdict, fate, verdicts, warden};
use dunlin_cluster::views::{Promises, Round, ViewAction, ViewMsg, Views, successor};
use dunlin_proto::control::{ExitStatus, Labels, RunEnd, RunRow};
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::members::{ClusterNode, Members};
use dunlin_proto::register::{Instance, Restart, Service};
use std::collections::BTreeMap;
use std::time::Duration;

const NAME: &str = "web";

/// What a node has of the service.
#[derive(Default)]
struct Host {
    running: Option<Instance>,
    rows: Vec<RunRow>,
}

struct Services {
    world: World,
    hosts: BTreeMap<Slot, Host>,
    /// The requests that are on their way to a voter, and who has asked.
    asked: Vec<(Slot, Amendment)>,
    starts: u64,
    /// Whether a warden takes the silence of a node for "it is not here".
    is_hasty: bool,
}

fn row(instance: Instance, node: Slot) -> RunRow {
    RunRow {
        run: RunId {
            origin: node,
            nonce: instance.number,
        },
        pid: Pid(129),
        home: String::new(),
        uid: 0,
        user: String::new(),
        command: String::new(),
        labels: Labels::default(),
        started_ms: 0,
        is_detached: true,
        instance: Some(instance),
        is_spread: false,
        is_interrupted: false,
        quota: None,
        is_out_of_memory: false,
        stop_signal: None,
        stop_seconds: None,
        volumes: Default::default(),
        end: None,
    }
}

fn portable(service: u64, node: Slot) -> Service {
    Service {
        instance: Instance { service, number: 0 },
        node,
        files: node,
        is_portable: true,
        restart: Restart::Always,
        failures: 0,
        uid: 0,
        launch: String::new(),
    }
}

impl Services {
    fn new(seed: u64, is_hasty: bool) -> Services {
        let world = World::new(seed);
        let hosts = world.nodes.keys().map(|slot| (*slot, Host::default())).collect();
        Services {
            world,
            hosts,
            asked: Vec::new(),
            starts: 0,
            is_hasty,
        }
    }

    /// What the supervisor of a node does.
    fn look(&mut self, own: Slot) {
        let (node, network) = (&self.world.nodes[&own], &self.world.network);
        let table = node.view.clone();
        if node.machine.is_none() || !table.is_living(own) {
            return;
        }
        let Some(service) = table.register.services.get(NAME) else {
            return self.asked.push((own, Amendment::Add(NAME.into(), portable(1, own))));
        };
        let testify = |slot: Slot| {
            let (node, host) = (&self.world.nodes[&slot], &self.hosts[&slot]);
            (node.machine.is_some() && (slot == own || !network.is_cut(own, slot))).then(|| Testimony {
                table: node.view.number,
                run: host
                    .rows
                    .iter()
                    .find(|row| row.instance == host.running.or(Some(service.instance)))
                    .cloned(),
                has_it: host.running.is_some(),
            })
        };
        let answers = table.nodes.iter().filter(|it| !it.is_away).map(|it| testify(it.slot));
        let all: Option<Vec<_>> = answers.filter(|answer| answer.is_some() || !self.is_hasty).collect();
        let Some(fate) = all
            .and_then(|all| fate(&table, &all))
            .filter(|_| warden(service, &table) == own)
        else {
            return;
        };
        let network = &mut self.world.network;
        let fate = match fate {
            Fate::Unstarted if !network.is_calm && network.rng.chance(100) => Fate::Unstartable,
            fate => fate,
        };
        match verdicts(&table, [(service, &fate)]).remove(0) {
            Verdict::Wait => {}
            Verdict::Replace(next) => self
                .asked
                .push((own, Amendment::ReplaceAll(table.number, vec![(service.instance, next)]))),
            Verdict::Start(_) => {
                let host = self.hosts.get_mut(&own).unwrap();
                host.running = Some(service.instance);
                host.rows.push(row(service.instance, own));
                self.starts += 1;
                // It has just spoken to all others.
                self.world.nodes.get_mut(&own).unwrap().is_alone = false;
            }
        }
    }

    fn disturb(&mut self, slot: Slot, other: Slot) {
        let (rng, now) = (&mut self.world.network.rng, self.world.network.now);
        let host = self.hosts.get_mut(&slot).unwrap();
        match rng.below(1000) {
            0..10 => {
                let instance = host.running.take();
                for row in host.rows.iter_mut().filter(|row| row.instance == instance) {
                    let (status, at_ms, node) = (ExitStatus::Code(1), 0, String::new());
                    row.end = Some(RunEnd { status, at_ms, node });
                }
            }
            10..13 => self.asked.push((slot, Amendment::Drained(rng.chance(300)))),
            // A move needs both daemons, and both leases.
            13..60 if !self.world.network.is_cut(slot, other) => {
                let is_ready = |it: Slot| {
                    let node = &self.world.nodes[&it];
                    node.machine.is_some()
                        && node.is_held(now)
                        && node.view.is_living(slot)
                        && node.view.is_living(other)
                };
                if let Some(instance) = host.running.take_if(|_| is_ready(slot) && is_ready(other)) {
                    let host = self.hosts.get_mut(&other).unwrap();
                    host.running = Some(instance);
                    host.rows.push(row(instance, slot));
                }
            }
            _ => {}
        }
    }

    /// Returns how many instances run.
    fn step(&mut self) -> usize {
        let slots = Vec::from_iter(self.hosts.keys().copied());
        let [slot, other] = [(); 2].map(|()| self.world.network.rng.pick(&slots).unwrap());
        if !self.world.network.is_calm {
            self.world.disturb();
            self.disturb(slot, other);
        }
        for slot in std::mem::take(&mut self.world.rebooted) {
            let host = self.hosts.get_mut(&slot).unwrap();
            host.running = None;
            // Rows are not synced.
            host.rows.pop_if(|_| self.world.network.rng.chance(500));
        }
        self.world.step();
        for (slot, host) in &mut self.hosts {
            // A node ends its programs before it asks to be let in again.
            host.running.take_if(|_| !self.world.nodes[slot].view.is_living(*slot));
        }
        if self.world.network.rng.chance(300) {
            self.look(slot);
        }
        if self.world.network.rng.chance(200) {
            self.world.deliver(&mut self.asked);
        }
        let runs = |(slot, host): &(&Slot, &Host)| {
            host.running.is_some() && self.world.nodes[slot].is_held(self.world.network.now)
        };
        let running = Vec::from_iter(self.hosts.iter().filter(runs).map(|(slot, host)| (slot, host.running)));
        assert!(running.len() <= 1, "two instances run: {running:?}");
        running.len()
    }

    /// Returns how many instances were started.
    fn run(mut self) -> u64 {
        (0..FAULTY_STEPS).for_each(|_| _ = self.step());
        self.world.network.is_calm = true;
        self.world.network.cut.clear();
        self.asked.clear();
        let slots = Vec::from_iter(self.hosts.keys().copied());
        for at in 0..CALM_STEPS {
            for slot in slots.iter().filter(|_| at % 50 == 0) {
                self.world.restart(*slot);
                self.world.ask_around(*slot);
                self.world.return_to(*slot);
                if self.world.nodes[slot].view.register.drained.contains(slot) {
                    self.asked.push((*slot, Amendment::Drained(false)));
                }
            }
            if at % 500 == 499 {
                self.world.vote_again(at);
            }
            let last = self.world.last_view();
            let agree = self.world.nodes.values().all(|node| node.view.number == last);
            if self.step() == 1 && agree {
                let names = self
                    .world
                    .history
                    .0
                    .values()
                    .map(|view| view.register.services.contains_key(NAME));
                assert!(names.is_sorted(), "a view has lost the service");
                return self.starts;
            }
        }
        let (now, nodes) = (self.world.network.now, self.world.nodes.values());
        let nodes = Vec::from_iter(nodes.map(|it| (it.view.number, it.is_held(now), self.hosts[&it.slot].running)));
        panic!(
            "the service does not run again: {nodes:?}\n{:?}",
            self.world.history.0.last_key_value()
        );
    }
}

#[test]
fn a_service_never_runs_twice_and_always_comes_back() {
    let seeds = crate::seeds(300);
    let count = seeds.end - seeds.start;
    let starts = seeds.map(|seed| {
        println!("DUNLIN_SEED={seed}");
        Services::new(seed, false).run()
    });
    let starts: u64 = starts.sum();
    println!("{count} clusters: {starts} starts");
    assert!(starts > 2 * count, "{starts} starts");
}

/// Shows that the simulation would notice a warden that does not wait for a silent node.
#[test]
fn a_hasty_warden_is_caught() {
    let is_caught = |seed| std::panic::catch_unwind(|| Services::new(seed, true).run()).is_err();
    assert!((0..300).any(is_caught), "no seed shows it");
}

/// Four nodes, of which the last is dead, with so many services each.
fn cluster(counts: [usize; 4]) -> Members {
    let mut table = World::new(0).nodes.into_values().next().unwrap().view;
    table.nodes = Vec::from_iter((1..=4).map(|slot| ClusterNode {
        slot: Slot(slot),
        is_away: slot == 4,
        ..table.nodes[0].clone()
    }));
    let nodes = (1..).zip(counts).flat_map(|(slot, count)| vec![Slot(slot); count]);
    table.register.services = (0u64..)
        .zip(nodes)
        .map(|(id, node)| (id.to_string(), portable(id, node)))
        .collect();
    table
}

/// Has one vote on all services of a node.
fn replace_all(table: &mut Members, node: Slot, fate: &Fate) {
    let before = table.clone();
    let own = || before.register.services.values().filter(|it| it.node == node);
    let all = own().zip(verdicts(&before, own().map(|it| (it, fate))));
    let all = all.map(|(old, verdict)| match verdict {
        Verdict::Replace(next) => (old.instance, next),
        other => panic!("{other:?}"),
    });
    let amendment = Amendment::ReplaceAll(before.number, all.collect());
    amendment
        .apply((Slot(1), &before), &mut [], &mut table.register)
        .unwrap();
}

#[test]
fn the_services_of_a_dead_node_go_where_the_fewest_are() {
    let mut table = cluster([60, 0, 0, 300]);
    replace_all(&mut table, Slot(4), &Fate::Unstarted);
    let count = |slot| {
        table
            .register
            .services
            .values()
            .filter(|it| it.node == Slot(slot))
            .count()
    };
    assert_eq!([1, 2, 3, 4].map(count), [120, 120, 120, 0]);
}

#[test]
fn the_nodes_take_turns_at_a_service_that_does_not_start() {
    let mut table = cluster([1, 0, 0, 0]);
    for (node, next, failures) in [(1, 2, 1), (2, 3, 1), (3, 1, 2), (1, 2, 2)] {
        replace_all(&mut table, Slot(node), &Fate::Unstartable);
        let service = &table.register.services["0"];
        assert_eq!((service.node, service.failures), (Slot(next), failures));
    }
    table.register.services.get_mut("0").unwrap().is_portable = false;
    replace_all(&mut table, Slot(2), &Fate::Unstartable);
    assert_eq!(
        table.register.services["0"].node,
        Slot(2),
        "it needs the files of its node"
    );
}

/// Many services make each step of a vote slow.
#[test]
fn a_vote_ends_although_each_message_takes_half_a_second() {
    let table = cluster([0; 4]);
    let mut voters = BTreeMap::from([1, 2, 3].map(|it| {
        (
            Slot(it),
            Views::restore(Slot(it), table.clone(), None, u64::from(it) << 8),
        )
    }));
    let next = successor(&table, table.nodes.clone());
    voters.get_mut(&Slot(1)).unwrap().propose(Duration::ZERO, next);
    let mut arriving: BTreeMap<(u64, Slot), Vec<(Slot, ViewMsg)>> = BTreeMap::new();
    for ms in (0..30_000).step_by(10) {
        for (slot, voter) in &mut voters {
            let now = Duration::from_millis(ms);
            for (from, message) in arriving.remove(&(ms, *slot)).unwrap_or_default() {
                voter.receive(now, from, message);
            }
            voter.tick(now);
            while let Some(action) = voter.poll_action() {
                if let ViewAction::Send(to, message) = action {
                    arriving.entry((ms + 500, to)).or_default().push((*slot, message));
                }
            }
        }
    }
    assert_eq!(voters[&Slot(1)].view().number, table.number + 1);
}

#[test]
fn a_bare_majority_decides_what_both_have_accepted_before() {
    let table = cluster([0; 4]);
    let round = Some(Round { number: 1, proposer: 3 });
    let promises = Promises {
        view: table.number,
        start: 1,
        promised: round,
        accepted_in: round,
        accepted: Some(successor(&table, table.nodes.clone())),
    };
    let mut voters = [1, 2].map(|it| Views::restore(Slot(it), table.clone(), Some(promises.clone()), it.into()));
    voters[0].tick(Duration::ZERO);
    for from in [0, 1].repeat(10) {
        while let Some(action) = voters[from].poll_action() {
            if let ViewAction::Send(Slot(1 | 2), message) = action {
                voters[1 - from].receive(Duration::ZERO, Slot(from as u16 + 1), message);
            }
        }
    }
    assert_eq!(voters.map(|it| it.view().number), [table.number + 1; 2]);
}
