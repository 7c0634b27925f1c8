//! Simulates a mirror on three or four nodes, each with its own table. Votes are late or lost, connections end, nodes are cut off
//! and called dead, daemons and servers are killed, disks fail and lose power, and the mirror moves. The duties and the votes are
//! the real ones. One seed determines a whole run.
//!
//! The promises:
//! - The owner and the standby in the register have each confirmed write on their disks, whoever has confirmed it.
//! - Only the owner in the register takes writes that it could confirm without a standby.
//! - When the faults end, flushes go on, and there are two copies.
//!
//! The model leaves out `Force`, and disks that lose what they have synced.

mod blocks;
mod duties;
mod plain;
#[path = "../simulation/rng.rs"]
mod rng;

use blocks::{Disk, Following, Server, Writes};
use dunlin_cluster::register::Amendment;
use dunlin_proto::ids::Slot;
use dunlin_proto::members::{ClusterNode, Members, NodeKey};
use dunlin_proto::mirrors::{ImageKind, Mirror, Pairing};
use dunlin_proto::volumes::{Volume, VolumeId};
use duties::Move;
use rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

const PATH: &str = "/srv/data";
const ID: VolumeId = VolumeId(7);
const SLOTS: [Slot; 4] = [Slot(1), Slot(2), Slot(3), Slot(4)];
const FIRST: Slot = SLOTS[0];
/// How many clusters each run simulates, unless `DUNLIN_SEEDS` in the environment says otherwise.
const SEEDS: u64 = 300;
const FAULTY_STEPS: u64 = 10_000;
const CALM_STEPS: u64 = 3000;
/// After so many steps a node gives a vote up, and asks again.
const VOTE_WITHIN: u64 = 40;

#[derive(Default)]
struct Host {
    // These outlast a power cut.
    table: Rc<Members>,
    image: Option<ImageKind>,
    disk: Disk,
    /// The epoch in which it has given the volume away, and the destination.
    given: Option<(u64, Slot)>,
    server: Option<Server>,
    // These end with the daemon.
    unserved_in: Option<u64>,
    following: Option<Following>,
    leaving: Option<Move>,
    /// Whether it is cut off from the voters. Its connection to another copy fails separately.
    is_cut: bool,
}

struct World {
    seed: u64,
    rng: Rng,
    now: u64,
    /// All tables that the voters have decided. The last one has the register.
    tables: Vec<Rc<Members>>,
    hosts: BTreeMap<Slot, Host>,
    /// When each request reaches the voters, and who has asked.
    asked: Vec<(u64, Slot, Amendment)>,
    next_write: u32,
    confirmed: Writes,
    /// The rare events that have occurred.
    seen: BTreeSet<&'static str>,
}

fn entries(table: &Members) -> (&Volume, Mirror) {
    let volume = &table.register.volumes[PATH];
    (volume, volume.mirror.unwrap())
}

fn first_table(nodes: u16) -> Members {
    let node = |number| ClusterNode {
        name: String::new(),
        slot: Slot(number),
        address: ([127, 0, 0, 1], number).into(),
        key: NodeKey([0; 32]),
        next_key: None,
        is_away: false,
        entered: 0,
        protocol: 0,
    };
    let mirror = Mirror {
        grows: false,
        bytes: 0,
        term: 1,
        seized: 0,
        standby: None,
    };
    let volume = Volume {
        id: ID,
        uid: 0,
        groups: Vec::new(),
        owner: FIRST,
        epoch: 1,
        mirror: Some(mirror),
    };
    let mut table = Members::default();
    table.nodes.extend((1..=nodes).map(node));
    table.register.volumes.insert(PATH.into(), volume);
    table
}

impl World {
    fn new(seed: u64) -> World {
        let table = Rc::new(first_table(3 + (seed % 2) as u16));
        let host = |slot| Host {
            table: table.clone(),
            image: (slot == FIRST).then_some(ImageKind::Mounted { since: 1 }),
            ..Host::default()
        };
        World {
            seed,
            rng: Rng::new(seed),
            now: 0,
            hosts: table.nodes.iter().map(|node| (node.slot, host(node.slot))).collect(),
            tables: vec![table],
            asked: Vec::new(),
            next_write: 0,
            confirmed: 0,
            seen: BTreeSet::new(),
        }
    }

    fn host(&mut self, slot: Slot) -> &mut Host {
        self.hosts.get_mut(&slot).unwrap()
    }

    fn any_node(&mut self) -> Slot {
        self.rng.pick(&SLOTS[..self.hosts.len()]).unwrap()
    }

    fn newest(&self) -> Rc<Members> {
        self.tables.last().unwrap().clone()
    }

    fn is_calm(&self) -> bool {
        self.now >= FAULTY_STEPS
    }

    /// The request stays on its way, whatever happens to the node that has asked.
    fn ask(&mut self, from: Slot, amendment: Amendment) {
        let mut soon = self.asked.iter().filter(|(due, ..)| *due < self.now + VOTE_WITHIN);
        let is_waiting = soon.any(|(_, asker, _)| *asker == from);
        if is_waiting || self.hosts[&from].is_cut || !self.is_calm() && self.rng.chance(100) {
            return;
        }
        let spread = if !self.is_calm() && self.rng.chance(200) {
            600
        } else {
            VOTE_WITHIN
        };
        self.asked
            .push((self.now + 1 + self.rng.below(spread), from, amendment));
    }

    fn decide(&mut self, change: impl FnOnce(&Members, &mut Members)) {
        let table = self.newest();
        let mut next = Members::clone(&table);
        change(&table, &mut next);
        if next != *table {
            next.number += 1;
            self.tables.push(Rc::new(next));
        }
    }

    fn vote(&mut self, from: Slot, amendment: &Amendment) {
        self.decide(|table, next| {
            amendment
                .apply((from, table), &mut next.nodes, &mut next.register)
                .unwrap()
        });
    }

    /// The voters call a node dead that is cut off, and let it in again afterwards.
    fn judge(&mut self, slot: Slot) {
        let is_cut = self.hosts[&slot].is_cut;
        if self.newest().is_living(slot) == is_cut {
            self.decide(|_, next| next.nodes[usize::from(slot.0) - 1].is_away = is_cut);
        }
    }

    /// A node gets a later table, which need not be the newest one.
    fn learn(&mut self, slot: Slot) {
        let host = &self.hosts[&slot];
        let later = self.tables.len() as u64 - 1 - host.table.number;
        if later > 0 && !host.is_cut {
            let number = host.table.number + 1 + self.rng.below(later);
            self.host(slot).table = self.tables[number as usize].clone();
        }
    }

    fn kill_daemon(&mut self, slot: Slot) {
        let host = self.host(slot);
        host.unserved_in = None;
        host.following = None;
        host.leaving = None;
    }

    fn cut_power(&mut self, slot: Slot) {
        self.kill_daemon(slot);
        self.host(slot).server = None;
        self.lose_unsynced(slot);
    }

    fn disturb(&mut self, slot: Slot) {
        match self.rng.below(20) {
            0 => self.cut_power(slot),
            1 => {
                self.cut_power(slot);
                self.host(slot).is_cut = true;
            }
            2 | 3 => self.host(slot).is_cut = true,
            4 => self.kill_daemon(slot),
            5 => self.replace_server(slot),
            // Its parent is killed too.
            6 => self.host(slot).server = None,
            7 => self.fail_disk(slot),
            8 | 9 => self.host(slot).following = None,
            10 => self.vote(slot, &Amendment::Drained(true)),
            11 | 12 => self.begin_move(slot),
            // An owner whose file service has restarted asks for this.
            13 if self.hosts[&slot].is_serving(slot) => {
                let epoch = entries(&self.hosts[&slot].table).0.epoch;
                self.ask(slot, Amendment::PassVolume(ID, epoch, slot));
            }
            _ => self.mend(slot),
        }
    }

    fn mend(&mut self, slot: Slot) {
        self.host(slot).is_cut = false;
        self.vote(slot, &Amendment::Drained(false));
        if self.hosts[&slot].pairing() == Some(Pairing::Failed) {
            self.cut_power(slot);
        }
    }

    fn step(&mut self) {
        self.now += 1;
        while let Some(index) = self.asked.iter().position(|(due, ..)| *due <= self.now) {
            let (_, from, amendment) = self.asked.remove(index);
            self.vote(from, &amendment);
        }
        let slot = self.any_node();
        match self.rng.below(20) {
            0 if !self.is_calm() && self.rng.chance(300) => self.disturb(slot),
            0 if self.is_calm() => self.mend(slot),
            1 => self.judge(slot),
            2..=4 => self.learn(slot),
            5..=8 => self.do_duty(slot),
            9 => self.advance_move(slot),
            // One bit is left for the last write.
            10 if self.rng.chance(600) && self.next_write < Writes::BITS - 1 => self.write(slot),
            11..=15 => self.serve(slot),
            _ => self.follow(slot),
        }
        self.check();
    }

    fn check(&self) {
        let (volume, mirror) = entries(self.tables.last().unwrap());
        for slot in [volume.owner].into_iter().chain(mirror.standby) {
            let missing = self.confirmed & !self.hosts[&slot].disk.durable;
            assert_eq!(
                missing, 0,
                "seed {}, step {}: {slot} lacks confirmed writes: {volume:?}",
                self.seed, self.now
            );
        }
    }

    fn run(&mut self) {
        (0..FAULTY_STEPS + CALM_STEPS).for_each(|_| self.step());
        let last_write = 1 << self.next_write;
        self.write(entries(&self.newest()).0.owner);
        (0..CALM_STEPS / 3).for_each(|_| self.step());

        let table = self.newest();
        let (volume, mirror) = entries(&table);
        let pairing = self.hosts[&volume.owner].pairing();
        let paired = mirror.standby.map(|node| Pairing::Paired {
            node,
            term: mirror.term,
        });
        assert!(
            paired.is_some() && pairing == paired,
            "seed {}: one copy: {pairing:?}, {volume:?}",
            self.seed
        );
        assert_ne!(
            self.confirmed & last_write,
            0,
            "seed {}: a flush waits for ever",
            self.seed
        );
    }
}

#[test]
fn no_confirmed_write_is_lost_and_a_second_copy_appears() {
    let seeds = std::env::var("DUNLIN_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let mut seen = BTreeSet::new();
    for seed in 0..seeds {
        let mut world = World::new(seed);
        world.run();
        seen.append(&mut world.seen);
    }
    if seeds >= SEEDS {
        let all = [
            "adopted",
            "confirmed by a deposed owner",
            "failed",
            "moved",
            "released",
            "yielded",
        ];
        assert_eq!(Vec::from_iter(seen), all);
    }
}
