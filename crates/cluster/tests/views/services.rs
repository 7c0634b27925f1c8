//! A service on the nodes of the simulation, which are also drained at random. It falls asleep and wakes, too. For each second seed
//! it is a job, which saves checkpoints on two nodes and goes on from the newest that a node answers for.
//!
//! The promises:
//! - No two instances run at once. One runs where its node holds a lease.
//! - An instance is not replaced while the register knows that it sleeps.
//! - A job goes back beyond a checkpoint only if no living node has that.
//! - When the faults end, one instance runs, and the name has been in each view.

use crate::{CALM_STEPS, FAULTY_STEPS, World};
use dunlin_cluster::register::Amendment;
use dunlin_cluster::services::{Fate, Testimony, Verdict, fate, prefer_holder, verdicts, warden};
use dunlin_cluster::sleep;
use dunlin_cluster::views::{Promises, Round, ViewAction, ViewMsg, Views, successor};
use dunlin_proto::control::{ExitStatus, Labels, RunEnd, RunRow};
use dunlin_proto::ids::{Pid, RunId, Slot};
use dunlin_proto::members::{ClusterNode, Members};
use dunlin_proto::register::{Bearer, Instance, Restart, Service, SleepingRun};
use std::collections::BTreeMap;
use std::time::Duration;

const NAME: &str = "web";

/// What a node has of the service.
#[derive(Default)]
struct Host {
    running: Option<Instance>,
    rows: Vec<RunRow>,
    /// The instance whose checkpoint is on its disk.
    asleep: Option<Instance>,
    /// The newest checkpoint of the job on its disk.
    point: u64,
}

struct Services {
    world: World,
    hosts: BTreeMap<Slot, Host>,
    /// The requests that are on their way to a voter, and who has asked.
    asked: Vec<(Slot, Amendment)>,
    starts: u64,
    wakes: u64,
    restart: Restart,
    /// How many checkpoints the job has made.
    points: u64,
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
        is_asleep: false,
        has_checkpoint: false,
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
            wakes: 0,
            restart: if seed.is_multiple_of(2) {
                Restart::Always
            } else {
                Restart::OnLoss
            },
            points: 0,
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
            let service = Service {
                restart: self.restart,
                ..portable(1, own)
            };
            return self.asked.push((own, Amendment::Add(NAME.into(), service)));
        };
        let sleeping = Vec::from_iter(self.hosts[&own].asleep.map(|instance| SleepingRun {
            bearer: Bearer::new(row(instance, own).run, 0),
            word: NAME.into(),
            instance: Some(instance),
            volumes: Default::default(),
            endpoints: Default::default(),
            foreign_ids: Default::default(),
        }));
        if !sleep::is_entered(&table.register, own, &sleeping) {
            self.asked.push((own, Amendment::Sleeping(sleeping)));
        }
        let testify = |slot: Slot| {
            let (node, host) = (&self.world.nodes[&slot], &self.hosts[&slot]);
            (node.machine.is_some() && (slot == own || !network.is_cut(own, slot))).then(|| Testimony {
                table: node.view.number,
                run: host
                    .rows
                    .iter()
                    .find(|row| row.instance == host.running.or(host.asleep).or(Some(service.instance)))
                    .cloned(),
                has_it: host.running.or(host.asleep).is_some(),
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
        let answering = self.hosts.iter().filter(|(slot, _)| testify(**slot).is_some());
        let newest = answering.map(|(_, host)| host.point).max().unwrap_or(0);
        let network = &mut self.world.network;
        let fate = match fate {
            Fate::Unstarted if !network.is_calm && network.rng.chance(100) => Fate::Unstartable,
            fate => fate,
        };
        match verdicts(&table, [(service, &fate)]).remove(0) {
            Verdict::Wait => {}
            Verdict::Replace(mut next) => {
                if let Some(next) = next.as_mut().filter(|_| newest > 0 && !table.is_living(service.node)) {
                    let holders = self.hosts.iter().filter(|(_, host)| host.point == newest);
                    prefer_holder(next, &table, &holders.map(|(slot, _)| *slot).collect());
                }
                let successors = vec![(service.instance, next)];
                self.asked.push((own, Amendment::ReplaceAll(table.number, successors)));
            }
            Verdict::Start(_) => {
                let mut living = self.hosts.iter().filter(|(slot, _)| table.is_living(**slot));
                assert!(
                    self.is_hasty || living.all(|(_, host)| host.point <= newest),
                    "a checkpoint is passed over"
                );
                let host = self.hosts.get_mut(&own).unwrap();
                host.point = newest;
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
                    let (status, at_ms, node) = (ExitStatus::Signal { signal: 9, core: false }, 0, String::new());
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
            60..80 if self.world.nodes[&slot].is_held(now) && host.asleep.is_none() => {
                host.asleep = host.running.take()
            }
            80..100 => self.wake(slot),
            100..200 if self.restart == Restart::OnLoss && host.running.is_some() => {
                self.points += 1;
                host.point = self.points;
                if self.world.nodes[&other].machine.is_some() && !self.world.network.is_cut(slot, other) {
                    self.hosts.get_mut(&other).unwrap().point = self.points;
                }
            }
            _ => {}
        }
    }

    /// A checkpoint is given up if its service has started anew.
    fn wake(&mut self, slot: Slot) {
        let (node, host) = (&self.world.nodes[&slot], self.hosts.get_mut(&slot).unwrap());
        let may_wake = node.machine.is_some() && node.is_held(self.world.network.now) && node.view.is_living(slot);
        if let Some(instance) = host.asleep.take_if(|_| may_wake)
            && node.view.register.services[NAME].instance == instance
        {
            host.running = Some(instance);
            host.rows.push(row(instance, slot));
            self.wakes += 1;
        }
    }

    fn assert_no_sleeper_was_replaced(&self) {
        let views = Vec::from_iter(self.world.history.0.values());
        for [before, after] in views.array_windows() {
            let present = after.register.services.get(NAME).map(|it| it.instance);
            let sleeping = before.register.sleeping.iter();
            assert!(sleeping.clone().all(|run| run.instance == present), "{sleeping:?}");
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

    /// Returns how many instances were started, and how many have woken.
    fn run(mut self) -> [u64; 2] {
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
                self.wake(*slot);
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
                self.assert_no_sleeper_was_replaced();
                return [self.starts, self.wakes];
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
    let counts = seeds.map(|seed| {
        println!("DUNLIN_SEED={seed}");
        Services::new(seed, false).run()
    });
    let [starts, wakes] = counts.fold([0; 2], |sum, one| [sum[0] + one[0], sum[1] + one[1]]);
    println!("{count} clusters: {starts} starts, {wakes} wakes");
    assert!(starts > 2 * count && wakes > count, "{starts} starts, {wakes} wakes");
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
