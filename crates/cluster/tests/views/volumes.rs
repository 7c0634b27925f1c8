//! A volume on the nodes of the simulation. It is written, and copied to other nodes at random.
//!
//! The promises:
//! - No two nodes answer its calls at once.
//! - The node that answers has each write that was confirmed. So has the disk of the owner in the last view.
//! - When the faults end, a node answers.

use crate::{CALM_STEPS, FAULTY_STEPS, World};
use dunlin_cluster::register::Amendment;
use dunlin_cluster::volumes::{Duty, duty};
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::{CopyKind, Standing, Volume, VolumeId, VolumeRole};
use std::collections::BTreeMap;

const PATH: &str = "/srv/data";
const ID: VolumeId = VolumeId(7);
/// The node whose directory becomes the volume.
const FIRST: Slot = Slot(1);

/// The disk and the file service of a node. Both outlive its daemon.
struct Host {
    standing: Standing,
    /// How many writes its copy has. `None` while that is incomplete.
    writes: Option<u64>,
}

struct Volumes {
    world: World,
    hosts: BTreeMap<Slot, Host>,
    /// The requests that are on their way to a voter, and who has asked.
    asked: Vec<(Slot, Amendment)>,
    /// The sender and the receiver of the copy that is under way.
    copy: Option<(Slot, Slot)>,
    confirmed: u64,
    arrivals: u64,
    /// Whether an owner answers calls after a power cut without a vote.
    is_hasty: bool,
}

impl Volumes {
    fn new(seed: u64, is_hasty: bool) -> Volumes {
        let world = World::new(seed);
        let host = |slot| Host {
            standing: Standing {
                copy: if slot == FIRST { CopyKind::Live } else { CopyKind::Old },
                epoch: 0,
                role: VolumeRole::Idle,
            },
            writes: (slot == FIRST).then_some(0),
        };
        Volumes {
            hosts: world.nodes.keys().map(|slot| (*slot, host(*slot))).collect(),
            world,
            asked: Vec::new(),
            copy: None,
            confirmed: 0,
            arrivals: 0,
            is_hasty,
        }
    }

    fn host(&mut self, slot: Slot) -> &mut Host {
        self.hosts.get_mut(&slot).unwrap()
    }

    /// What the daemon of a node does.
    fn look(&mut self, own: Slot) {
        let node = &self.world.nodes[&own];
        if node.machine.is_none() || self.copy.is_some_and(|(from, to)| own == from || own == to) {
            return;
        }
        let Some(volume) = node.view.register.volumes.get(PATH).cloned() else {
            let volume = Volume {
                id: ID,
                uid: 0,
                groups: Vec::new(),
                owner: own,
                epoch: 0,
            };
            let add = (own, Amendment::AddVolume(PATH.into(), volume));
            return self.asked.extend((own == FIRST).then_some(add));
        };
        let standing = self.hosts[&own].standing;
        let (copy, role) = match duty(own, &volume, standing) {
            Duty::Wait => return,
            Duty::Vote(to) if to == own && self.is_hasty => (CopyKind::Live, VolumeRole::Serving),
            Duty::Vote(to) => return self.asked.push((own, Amendment::PassVolume(ID, volume.epoch, to))),
            Duty::Serve => (CopyKind::Live, VolumeRole::Serving),
            Duty::Cede => (CopyKind::Old, VolumeRole::Idle),
            Duty::Fail => panic!("{own} is the owner, and has {standing:?}"),
        };
        self.arrivals += u64::from((standing.copy, copy) == (CopyKind::Whole, CopyKind::Live));
        let epoch = volume.epoch;
        self.host(own).standing = Standing { copy, epoch, role };
    }

    /// What the file services do: they begin a copy to this node, or end the one that is under way.
    fn copy_to(&mut self, owner: Slot, other: Slot) {
        let (epoch, writes) = (self.hosts[&owner].standing.epoch, self.hosts[&owner].writes);
        let Some((_, to)) = self.copy.take() else {
            let host = self.host(other);
            if host.standing.copy != CopyKind::Live && host.standing.epoch <= epoch {
                (host.standing.copy, host.standing.epoch, host.writes) = (CopyKind::Old, epoch, None);
                self.copy = Some((owner, other));
            }
            return;
        };
        if self.world.network.is_cut(owner, to) {
            return;
        }
        (self.host(to).standing.copy, self.host(to).writes) = (CopyKind::Whole, writes);
        // The last receipt may be lost.
        if self.world.network.rng.chance(800) {
            self.host(owner).standing.role = VolumeRole::Offered(to);
        }
    }

    /// Returns whether a node answers calls.
    fn step(&mut self) -> bool {
        let slots = Vec::from_iter(self.hosts.keys().copied());
        let [slot, other] = [(); 2].map(|()| self.world.network.rng.pick(&slots).unwrap());
        let is_calm = self.world.network.is_calm;
        if !is_calm {
            self.world.disturb();
            if self.world.network.rng.chance(3) {
                let is_drained = self.world.network.rng.chance(300);
                self.asked.push((slot, Amendment::Drained(is_drained)));
            }
        }
        for slot in std::mem::take(&mut self.world.rebooted) {
            self.host(slot).standing.role = VolumeRole::Idle;
            self.copy.take_if(|(from, to)| slot == *from || slot == *to);
        }
        self.world.step();
        if self.world.network.rng.chance(300) {
            self.look(slot);
        }
        if self.world.network.rng.chance(200) {
            self.world.deliver(&mut self.asked);
        }
        if let Some(volume) = self.world.history.0[&self.world.last_view()].register.volumes.get(PATH) {
            let writes = self.hosts[&volume.owner].writes;
            assert_eq!(writes, Some(self.confirmed), "{volume:?} lacks writes");
        }
        let serving = Vec::from_iter(
            slots
                .iter()
                .filter(|it| self.hosts[it].standing.role == VolumeRole::Serving),
        );
        assert!(serving.len() <= 1, "two nodes answer calls: {serving:?}");
        let Some(&&owner) = serving.first() else { return false };
        assert_eq!(self.hosts[&owner].writes, Some(self.confirmed), "{owner} lacks writes");
        self.confirmed += 1;
        self.host(owner).writes = Some(self.confirmed);
        if !is_calm && self.world.network.rng.chance(100) {
            self.copy_to(owner, other);
        }
        true
    }

    /// Returns how often the volume has changed its node.
    fn run(mut self) -> u64 {
        (0..FAULTY_STEPS).for_each(|_| _ = self.step());
        self.world.network.is_calm = true;
        self.world.network.cut.clear();
        self.copy = None;
        let slots = Vec::from_iter(self.hosts.keys().copied());
        for at in 0..CALM_STEPS {
            for slot in slots.iter().filter(|_| at % 50 == 0) {
                self.world.restart(*slot);
                self.world.ask_around(*slot);
                self.world.return_to(*slot);
            }
            if self.step() && self.asked.is_empty() {
                return self.arrivals;
            }
        }
        let standings = Vec::from_iter(self.hosts.values().map(|it| it.standing));
        panic!(
            "no node answers: {standings:?}\n{:?}",
            self.world.history.0.last_key_value()
        );
    }
}

#[test]
fn a_volume_has_one_owner_with_all_that_was_confirmed() {
    let seeds = crate::seeds(300);
    let count = seeds.end - seeds.start;
    let arrivals = seeds.map(|seed| {
        println!("DUNLIN_SEED={seed}");
        Volumes::new(seed, false).run()
    });
    let arrivals: u64 = arrivals.sum();
    println!("{count} clusters: {arrivals} changes of the owner");
    assert!(arrivals > 2 * count, "{arrivals} changes of the owner");
}

/// Shows that the simulation would notice an owner that forgets its offer in a power cut, and goes on.
#[test]
fn a_hasty_owner_is_caught() {
    let is_caught = |seed| std::panic::catch_unwind(|| Volumes::new(seed, true).run()).is_err();
    assert!((0..300).any(is_caught), "no seed shows it");
}
