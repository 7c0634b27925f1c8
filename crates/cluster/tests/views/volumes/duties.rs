//! What a daemon does about the volume outside a move, as in `daemon/storage/src/volumes/duties.rs`.

use super::host::Step;
use super::{FIRST, Flaw, ID, PATH, Volumes};
use dunlin_cluster::register::Amendment;
use dunlin_cluster::volumes::{Duty, Settlement, duty, settle};
use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::{CopyKind, Offer, Standing, Volume, VolumeRole};

/// The answer of the other node of a move. It may be out of date when it is read.
pub struct Answer {
    offer: Offer,
    own: Standing,
    theirs: Standing,
}

impl Volumes {
    pub(super) fn look(&mut self, own: Slot) {
        if !self.has_daemon(own) {
            return;
        }
        if let Some(answer) = self.answers.remove(&own) {
            return self.settle(own, &answer);
        }
        let Some(volume) = self.world.nodes[&own].view.register.volumes.get(PATH).cloned() else {
            return self.asked.extend((own == FIRST).then(add_volume));
        };
        self.uncover_served(own);
        let standing = self.hosts[&own].standing();
        match duty(own, &volume, standing) {
            Duty::Wait => {}
            Duty::Vote(to) => self.asked.push((own, Amendment::PassVolume(ID, volume.epoch, to))),
            Duty::Serve if self.is_copying(own) => {}
            Duty::Serve => {
                self.host(own).serve(volume.epoch);
                self.uncover_served(own);
            }
            Duty::Cede => self.cede(own, standing, volume.epoch),
            Duty::Ask(offer) => self.ask(own, offer),
            Duty::Fail => panic!("{own} is the owner, and has {standing:?}"),
        }
    }

    fn uncover_served(&mut self, own: Slot) {
        let host = self.host(own);
        host.is_plain |= host.role == VolumeRole::Serving && host.stored.offer.is_none();
    }

    fn cede(&mut self, own: Slot, seen: Standing, epoch: u64) {
        // A late answer must not cover a volume that has arrived since.
        if self.hosts[&own].standing() == seen && !self.is_copying(own) {
            self.host(own).is_plain = false;
            self.host(own).cede(epoch);
        }
    }

    fn ask(&mut self, own: Slot, offer: Offer) {
        if self.takes_part(own, offer) {
            return;
        }
        let standing = self.hosts[&own].standing();
        let is_source = standing.copy == CopyKind::Live;
        if is_source && self.flaw == Some(Flaw::WithdrawsWithoutAsking) {
            return self.withdraw(offer);
        }
        let other = if is_source { offer.to } else { offer.by.source };
        let is_undecided = self.takes_part(other, offer) && self.flaw != Some(Flaw::AnswersDuringTheMove);
        if self.has_daemon(other) && !self.world.network.is_cut(own, other) && !is_undecided {
            let answer = Answer {
                offer,
                own: standing,
                theirs: self.hosts[&other].standing(),
            };
            self.answers.insert(own, answer);
        }
    }

    fn settle(&mut self, own: Slot, answer: &Answer) {
        let settlement = settle(answer.offer, answer.own, answer.theirs);
        self.seen.insert(format!("{settlement:?}"));
        match settlement {
            Settlement::Open => {}
            Settlement::Give => self.give(answer.offer),
            Settlement::Withdraw => self.withdraw(answer.offer),
            Settlement::Cede => self.cede(own, answer.own, answer.own.epoch),
        }
    }

    pub(super) fn give(&mut self, offer: Offer) {
        self.host(offer.by.source).give(offer);
        self.end_copy(offer.by.source);
    }

    pub(super) fn withdraw(&mut self, offer: Offer) {
        let skips_sync = self.flaw == Some(Flaw::WithdrawalIsNotSynced);
        let host = self.host(offer.by.source);
        host.may_be_whole &= !skips_sync;
        host.is_plain = true;
        if host.withdraw(offer) {
            self.send(offer, Step::Reopen);
        }
    }
}

fn add_volume() -> (Slot, Amendment) {
    let volume = Volume {
        id: ID,
        uid: 0,
        groups: Vec::new(),
        owner: FIRST,
        epoch: 0,
        mirror: None,
    };
    (FIRST, Amendment::AddVolume(PATH.into(), volume))
}
