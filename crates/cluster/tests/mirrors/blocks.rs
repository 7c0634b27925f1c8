//! A model of the disks, and of the engine and the standby of `dunlin_mirror`.

use crate::{Host, World, entries};
use dunlin_proto::ids::Slot;
use dunlin_proto::mirrors::{ImageKind, Pairing};
use std::collections::VecDeque;

/// A set with one bit for each write of a run.
pub type Writes = u128;

#[derive(Default, Clone, Copy)]
pub struct Disk {
    pub volatile: Writes,
    pub durable: Writes,
}

enum Step {
    Write(Writes),
    /// Makes the copies equal.
    Fill(Writes),
    Flush(u64),
    Complete(u64),
}

/// The standby's end of a connection, with all that is on its way.
pub struct Following {
    owner: Slot,
    pub term: u64,
    steps: VecDeque<Step>,
    receipts: VecDeque<u64>,
}

impl Following {
    pub fn new(owner: Slot, term: u64) -> Following {
        Following {
            owner,
            term,
            steps: VecDeque::new(),
            receipts: VecDeque::new(),
        }
    }
}

pub struct Server {
    pub pairing: Pairing,
    is_strict: bool,
    sent: u64,
    confirmed: u64,
    /// The writes that no flush has confirmed yet.
    written: Writes,
    /// The number of the flush that runs, and the writes before it.
    flush: Option<(u64, Writes)>,
}

impl Server {
    pub fn new(pairing: Pairing) -> Server {
        let is_strict = matches!(pairing, Pairing::Stalled { .. });
        Server {
            pairing,
            is_strict,
            sent: 0,
            confirmed: 0,
            written: 0,
            flush: None,
        }
    }

    pub fn part(&mut self, pairing: Pairing) {
        self.is_strict &= !matches!(pairing, Pairing::Alone { .. });
        self.pairing = pairing;
    }

    fn session(&self) -> Option<(Slot, u64)> {
        match self.pairing {
            Pairing::Filling { node, term } | Pairing::Paired { node, term } => Some((node, term)),
            Pairing::Alone { .. } | Pairing::Stalled { .. } | Pairing::Broken | Pairing::Failed => None,
        }
    }
}

impl Host {
    pub fn pairing(&self) -> Option<Pairing> {
        self.server.as_ref().map(|server| server.pairing)
    }

    fn has_working_server(&self) -> bool {
        !matches!(self.pairing(), None | Some(Pairing::Broken | Pairing::Failed))
    }

    /// Whether its programs can write. A deposed owner does not know that it is.
    pub fn is_serving(&self, own: Slot) -> bool {
        let (volume, _) = entries(&self.table);
        let has_given = self.given.is_some_and(|(epoch, _)| epoch == volume.epoch);
        volume.owner == own && !has_given && self.has_working_server()
    }
}

impl World {
    pub fn server(&mut self, slot: Slot) -> &mut Server {
        self.host(slot).server.as_mut().unwrap()
    }

    /// The other end of a server's connection, unless that has ended.
    fn connection(&mut self, owner: Slot) -> Option<&mut Following> {
        let (node, term) = self.server(owner).session()?;
        let following = self.host(node).following.as_mut()?;
        (following.owner == owner && following.term == term).then_some(following)
    }

    fn send(&mut self, owner: Slot, step: Step) {
        if let Some(following) = self.connection(owner) {
            following.steps.push_back(step);
        }
    }

    pub fn write(&mut self, slot: Slot) {
        if self.hosts[&slot].is_serving(slot) {
            let may_write = self.server(slot).is_strict || entries(&self.newest()).0.owner == slot;
            assert!(may_write, "seed {}: {slot} is a second writer", self.seed);
            let write = 1 << self.next_write;
            self.next_write += 1;
            self.send(slot, Step::Write(write));
            self.host(slot).disk.volatile |= write;
            self.server(slot).written |= write;
        }
    }

    /// One of the server's threads takes a step.
    pub fn serve(&mut self, slot: Slot) {
        if !self.hosts[&slot].has_working_server() {
            return;
        }
        match self.rng.below(3) {
            0 => self.flush(slot),
            1 => self.listen(slot),
            _ => self.fill(slot),
        }
    }

    fn flush(&mut self, slot: Slot) {
        let server = self.server(slot);
        match server.flush {
            None if server.written != 0 => {
                server.sent += 1;
                let number = server.sent;
                server.flush = Some((number, server.written));
                if server.is_strict {
                    self.send(slot, Step::Flush(number));
                }
            }
            Some((number, writes)) if !server.is_strict || server.confirmed >= number => {
                server.flush = None;
                server.written &= !writes;
                let is_strict = server.is_strict;
                let disk = &mut self.host(slot).disk;
                disk.durable = disk.volatile;
                self.confirmed |= writes;
                if is_strict && entries(&self.newest()).0.owner != slot {
                    self.seen.insert("confirmed by a deposed owner");
                }
            }
            None | Some(_) => {}
        }
    }

    fn listen(&mut self, slot: Slot) {
        let receipt = self.connection(slot).map(|following| following.receipts.pop_front());
        let server = self.server(slot);
        match (receipt, server.session()) {
            (Some(Some(number)), Some((node, term))) => {
                server.confirmed = number;
                server.pairing = Pairing::Paired { node, term };
            }
            (None, Some(_)) => server.part(server.pairing.without_connection()),
            _ => {}
        }
    }

    fn fill(&mut self, slot: Slot) {
        let server = self.server(slot);
        if matches!(server.pairing, Pairing::Filling { .. }) && !server.is_strict && server.flush.is_none() {
            server.is_strict = true;
            server.sent += 1;
            let number = server.sent;
            self.send(slot, Step::Fill(self.hosts[&slot].disk.volatile));
            self.send(slot, Step::Complete(number));
        }
    }

    /// The standby applies a step, even if the owner has ended since it was sent.
    pub fn follow(&mut self, slot: Slot) {
        let Host {
            following: Some(following),
            disk,
            image,
            ..
        } = self.host(slot)
        else {
            return;
        };
        match following.steps.pop_front() {
            None => {}
            Some(Step::Write(write)) => disk.volatile |= write,
            // A fill that is interrupted leaves nothing of use.
            Some(Step::Fill(writes)) => {
                *disk = Disk {
                    volatile: writes,
                    durable: 0,
                }
            }
            Some(step @ (Step::Flush(number) | Step::Complete(number))) => {
                disk.durable = disk.volatile;
                following.receipts.push_back(number);
                if matches!(step, Step::Complete(_)) {
                    *image = Some(ImageKind::Replica {
                        term: following.term,
                        is_whole: true,
                    });
                }
            }
        }
    }

    /// The successor has only the pairing. The kernel repeats the flush.
    pub fn replace_server(&mut self, slot: Slot) {
        if let Some(server) = &mut self.host(slot).server {
            *server = Server {
                written: server.written,
                ..Server::new(server.pairing.without_connection())
            };
        }
    }

    pub fn lose_unsynced(&mut self, slot: Slot) {
        let kept = Writes::from(self.rng.next()) << 64 | Writes::from(self.rng.next());
        let disk = &mut self.host(slot).disk;
        disk.volatile = disk.durable | disk.volatile & kept;
    }

    pub fn fail_disk(&mut self, slot: Slot) {
        self.lose_unsynced(slot);
        self.host(slot).following = None;
        if self.hosts[&slot].has_working_server() {
            self.server(slot).part(Pairing::Broken);
        }
    }
}
