//! The nodes of the simulation keep starting runs with one name.
//!
//! The promises:
//! - No two runs that a vote has named live at once. A run is lost when its node is called dead.
//! - When the faults end, the name is given again.

use crate::{CALM_STEPS, FAULTY_STEPS, World};
use dunlin_cluster::names::{Sightings, is_over};
use dunlin_cluster::register::Amendment;
use dunlin_proto::ids::{RunId, Slot};
use dunlin_proto::register::Bearer;
use std::collections::BTreeMap;

const NAME: &str = "web";

#[derive(Default)]
struct Host {
    starting: Option<RunId>,
    running: Option<RunId>,
    ended: Vec<RunId>,
}

struct Names {
    world: World,
    hosts: BTreeMap<Slot, Host>,
    asked: Vec<(Slot, Amendment)>,
    starts: u64,
    /// Whether the silence of a node is taken for "it is not here".
    is_hasty: bool,
}

impl Names {
    /// The next step of a `dunlin run --name` on this node.
    fn want(&mut self, own: Slot) {
        let (table, host) = (self.world.nodes[&own].view.clone(), self.hosts.get_mut(&own).unwrap());
        match table.register.names.get(NAME).map(|it| it.run()) {
            None => {
                let run = *host.starting.get_or_insert(RunId {
                    origin: own,
                    nonce: self.world.network.rng.next(),
                });
                self.asked
                    .push((own, Amendment::Name(NAME.into(), Bearer::new(run, 0))));
            }
            Some(run) if host.starting.take() == Some(run) => {
                assert_eq!(host.running.replace(run), None);
                self.starts += 1;
            }
            Some(run) => {
                let sight = |slot: Slot| {
                    let (node, host) = (&self.world.nodes[&slot], &self.hosts[&slot]);
                    (node.machine.is_some() && (slot == own || !self.world.network.is_cut(own, slot))).then(|| {
                        Sightings {
                            table: node.view.number,
                            living: host.starting.into_iter().chain(host.running).collect(),
                            ended: host.ended.iter().copied().collect(),
                        }
                    })
                };
                let answers = table.nodes.iter().filter(|it| !it.is_away).map(|it| sight(it.slot));
                let all = Vec::from_iter(answers.filter(|it| it.is_some() || !self.is_hasty));
                if is_over(run, &table, &all) == Some(true) {
                    self.asked.push((own, Amendment::Unname([run].into())));
                }
            }
        }
    }

    fn is_living(&self, slot: Slot) -> bool {
        let known = self.world.nodes[&slot].view.number;
        self.world
            .history
            .0
            .range(known..)
            .all(|(_, view)| view.is_living(slot))
    }

    fn step(&mut self) {
        let slots = Vec::from_iter(self.hosts.keys().copied());
        let [slot, other] = [(); 2].map(|()| self.world.network.rng.pick(&slots).unwrap());
        if !self.world.network.is_calm {
            self.world.disturb();
        }
        self.world.step();
        for slot in slots {
            // A power cut loses the rows, which are not synced.
            if self.world.rebooted.contains(&slot) || !self.is_living(slot) {
                self.hosts.insert(slot, Host::default());
            } else if self.world.nodes[&slot].machine.is_none() {
                self.hosts.get_mut(&slot).unwrap().starting = None;
            }
        }
        self.world.rebooted.clear();
        let is_up = |it: Slot| self.is_living(it) && self.world.nodes[&it].machine.is_some();
        let is_known = self.world.nodes[&slot].view.number == self.world.nodes[&other].view.number;
        let (is_up, can_move) = (
            is_up(slot),
            is_up(other) && is_known && !self.world.network.is_cut(slot, other),
        );
        let host = self.hosts.get_mut(&slot).unwrap();
        match self.world.network.rng.below(1000) {
            0..20 => host.ended.extend(host.running.take()),
            20..70 if is_up && can_move => {
                if let Some(run) = host.running.take() {
                    self.hosts.get_mut(&other).unwrap().running = Some(run);
                }
            }
            100..250 if is_up => self.want(slot),
            300..500 => self.world.deliver(&mut self.asked),
            _ => {}
        }
        let running = Vec::from_iter(self.hosts.values().filter_map(|it| it.running));
        assert!(running.len() <= 1, "two runs have the name: {running:?}");
    }
}

/// Returns how often the name was given.
fn simulate(seed: u64, is_hasty: bool) -> u64 {
    println!("DUNLIN_SEED={seed}");
    let world = World::new(seed);
    let slots = Vec::from_iter(world.nodes.keys().copied());
    let hosts = slots.iter().map(|slot| (*slot, Host::default())).collect();
    let mut names = Names {
        world,
        hosts,
        asked: Vec::new(),
        starts: 0,
        is_hasty,
    };
    (0..FAULTY_STEPS).for_each(|_| names.step());
    names.world.network.is_calm = true;
    names.world.network.cut.clear();
    let before = names.starts;
    for at in 0..4 * CALM_STEPS {
        for slot in slots.iter().filter(|_| at % 50 == 0) {
            names.world.restart(*slot);
            names.world.ask_around(*slot);
            names.world.return_to(*slot);
        }
        names.step();
        if names.starts > before {
            return names.starts;
        }
    }
    panic!(
        "the name is not given again: {:?}",
        names.world.history.0.last_key_value()
    );
}

#[test]
fn a_name_has_one_run_and_becomes_free_again() {
    let seeds = crate::seeds(200);
    let count = seeds.end - seeds.start;
    let starts: u64 = seeds.map(|seed| simulate(seed, false)).sum();
    assert!(starts > 2 * count, "{starts} starts");
}

#[test]
fn a_node_that_frees_the_name_of_a_silent_one_is_caught() {
    assert!((0..200).any(|seed| std::panic::catch_unwind(|| simulate(seed, true)).is_err()));
}
