//! A model of the daemon: it carries the real duties out, and moves the mirror.

use crate::blocks::{Disk, Following, Server};
use crate::{ID, World, entries};
use dunlin_cluster::mirrors::{Holding, MirrorDuty, duty};
use dunlin_cluster::register::Amendment;
use dunlin_cluster::services::is_open;
use dunlin_proto::ids::Slot;
use dunlin_proto::mirrors::{ImageKind, Pairing};

const UNPAIRED: Pairing = Pairing::Alone { last_term: 0 };

/// The stage of a move, with its destination.
#[derive(Clone, Copy)]
pub enum Move {
    Parting(Slot),
    Branched(Slot),
}

impl World {
    pub fn do_duty(&mut self, slot: Slot) {
        let host = self.host(slot);
        let table = host.table.clone();
        let (volume, mirror) = entries(&table);
        if host.server.is_none() {
            host.unserved_in = host.unserved_in.or(Some(mirror.term));
        }
        host.following.take_if(|following| following.term < mirror.term);
        let holding = Holding {
            image: host.image,
            server: host.pairing(),
            unserved_in: host.unserved_in,
            is_leaving: host.leaving.is_some(),
        };
        match duty(slot, (volume, &mirror), &table, holding) {
            MirrorDuty::Wait => {}
            MirrorDuty::Vote(vote) => self.ask(slot, Amendment::Mirror(ID, mirror.term, vote)),
            MirrorDuty::Adopt => {
                host.following = None;
                host.image = Some(ImageKind::Mounted { since: volume.epoch });
                host.unserved_in = Some(0);
                self.seen.insert("adopted");
            }
            MirrorDuty::Mount => self.mount(slot),
            MirrorDuty::Release => {
                let last_term = holding.server.and_then(Pairing::term).unwrap();
                self.server(slot).part(Pairing::Alone { last_term });
                self.seen.insert("released");
            }
            MirrorDuty::Pair => self.pair(slot),
            MirrorDuty::Yield => {
                let is_whole = !matches!(holding.server, Some(Pairing::Broken | Pairing::Failed));
                host.server = None;
                host.image = Some(ImageKind::Replica { term: 0, is_whole });
                self.seen.insert("yielded");
            }
            MirrorDuty::Unmount => host.server = None,
            MirrorDuty::Fail => {
                self.server(slot).part(Pairing::Failed);
                self.seen.insert("failed");
            }
            MirrorDuty::Lack => panic!("seed {}, step {}: the owner has {holding:?}", self.seed, self.now),
        }
    }

    fn mount(&mut self, slot: Slot) {
        let host = self.host(slot);
        host.unserved_in = None;
        host.server = Some(Server::new(UNPAIRED));
    }

    /// Whether a request of the owner reaches a node that has the same owner and term in its table.
    fn agrees(&self, owner: Slot, node: Slot) -> bool {
        let (ours, theirs) = (&self.hosts[&owner], &self.hosts[&node]);
        let (volume, mirror) = entries(&theirs.table);
        let is_reached = node != owner && !ours.is_cut && !theirs.is_cut;
        is_reached && volume.owner == owner && mirror.term == entries(&ours.table).1.term
    }

    fn pair(&mut self, owner: Slot) {
        let node = self.any_node();
        let host = &self.hosts[&owner];
        if !host.is_serving(owner) || !is_open(&host.table, node) || !self.agrees(owner, node) {
            return;
        }
        let term = entries(&host.table).1.term;
        let standby = self.host(node);
        standby.server = None;
        standby.image = Some(ImageKind::Replica { term, is_whole: false });
        standby.following = Some(Following::new(owner, term));
        // The server has one session in each term, and the order may not reach it.
        let is_new = matches!(self.server(owner).pairing, Pairing::Alone { last_term } if last_term < term);
        if is_new && (self.is_calm() || self.rng.chance(900)) {
            self.server(owner).pairing = Pairing::Filling { node, term };
        }
    }

    pub fn begin_move(&mut self, slot: Slot) {
        let to = self.any_node();
        if to != slot && self.hosts[&slot].is_serving(slot) {
            self.host(slot).leaving = Some(Move::Parting(to));
        }
    }

    /// The offer, the copy and the commit are one step here. The simulation of volumes has them apart.
    pub fn advance_move(&mut self, slot: Slot) {
        let host = &self.hosts[&slot];
        let epoch = entries(&host.table).0.epoch;
        if let Some((_, to)) = host.given.filter(|(given_in, _)| *given_in == epoch) {
            return self.ask(slot, Amendment::PassVolume(ID, epoch, to));
        }
        let is_alone = |pairing| matches!(pairing, Some(Pairing::Alone { .. }));
        let next = match host.leaving {
            _ if !host.is_serving(slot) => None,
            Some(Move::Parting(to)) if is_alone(host.pairing()) && self.agrees(slot, to) => {
                self.branch(to).then_some(Move::Branched(to))
            }
            Some(Move::Branched(to)) if is_alone(self.hosts[&to].pairing()) => {
                let files = host.disk.volatile;
                self.host(to).disk = Disk {
                    volatile: files,
                    durable: files,
                };
                self.host(slot).given = Some((epoch, to));
                self.seen.insert("moved");
                None
            }
            // The move may be given up.
            stage => stage.filter(|_| self.rng.chance(800)),
        };
        self.host(slot).leaving = next;
    }

    /// Returns whether the destination has mounted an image that it will not yield.
    fn branch(&mut self, to: Slot) -> bool {
        let host = self.host(to);
        let table = host.table.clone();
        let (volume, mirror) = entries(&table);
        match host.image {
            _ if mirror.standby.is_some() => false,
            Some(ImageKind::Mounted { since }) => since >= mirror.seized,
            Some(ImageKind::Replica { .. }) | None => {
                host.following = None;
                host.image = Some(ImageKind::Mounted { since: volume.epoch });
                self.mount(to);
                true
            }
        }
    }
}
