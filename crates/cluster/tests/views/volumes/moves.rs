//! The steps of a move that takes the volume along, as in `daemon/moves/src/parts/volumes.rs`, and those of a handover without
//! programs. `tests/simulation` checks how a move reaches its one decision. Here, the decision is a field of the move.

use super::host::Step;
use super::{Flaw, PATH, Volumes};
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_proto::volumes::Offer;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceStage {
    Copying,
    Offered,
    /// The programs are stopped, and the last round is sent. They go on by themselves if the daemon dies.
    Frozen,
    /// The record is stored, so the programs wait for the decision.
    Parked,
    /// The seal is sent, or an earlier daemon has parked the programs.
    Waiting,
    /// The move is aborted, and the programs go on next.
    Withdrawn,
    Over,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestinationStage {
    /// The new processes die with the daemon.
    Prepared,
    /// The copy is whole, and the record is stored.
    Asking,
    /// The programs run next.
    Taken,
    Over,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Commit,
    Abort,
    /// The home died with the destination, which had the essence. The source gives its programs up, because their copies may
    /// have run. It does not know whether the copy of the volume has become whole.
    Lost,
}

#[derive(Debug)]
pub struct Move {
    pub offer: Offer,
    pub has_programs: bool,
    pub source: SourceStage,
    pub destination: DestinationStage,
    decision: Option<Decision>,
}

impl Move {
    pub fn is_over(&self) -> bool {
        (self.source, self.destination) == (SourceStage::Over, DestinationStage::Over)
    }

    fn is_parked(&self) -> bool {
        matches!(self.source, SourceStage::Parked | SourceStage::Waiting)
    }
}

impl Volumes {
    pub(super) fn takes_part(&self, node: Slot, offer: Offer) -> bool {
        let mut same = self.moves.iter().filter(|found| found.offer == offer);
        same.any(|found| match node == offer.to {
            true => found.destination != DestinationStage::Over,
            false => found.source != SourceStage::Over,
        })
    }

    /// Begins an attempt. It uses the copy of the last attempt if that is still open.
    pub(super) fn begin_move(&mut self, source: Slot, to: Slot) {
        let is_busy = |found: &Move| {
            let leaves = found.offer.by.source == source && found.source != SourceStage::Over;
            // Programs that wait for their decision use the volume, and do not move along.
            let arrives = found.offer.to == source && found.destination != DestinationStage::Over;
            leaves || arrives
        };
        let epoch = self.hosts[&source].stored.epoch;
        let recorded = self.world.nodes[&source].view.register.volumes.get(PATH);
        let can_leave = self.hosts[&source].can_send() && recorded.is_some_and(|volume| volume.epoch >= epoch);
        let are_up = self.has_daemon(source) && self.has_daemon(to) && !self.world.network.is_cut(source, to);
        if source == to || !are_up || !can_leave || self.moves.iter().any(is_busy) {
            return;
        }
        if self.receiver_of(source) != Some(to) {
            self.end_copy(source);
            if !self.host(to).begin_receiving(source, epoch) {
                return;
            }
        }
        let has_programs = self.programs == Some(source);
        let nonce = self.world.network.rng.next();
        self.moves.push(Move {
            offer: Offer {
                by: MoveId { source, nonce },
                to,
            },
            has_programs,
            source: SourceStage::Copying,
            destination: match has_programs {
                true => DestinationStage::Prepared,
                false => DestinationStage::Over,
            },
            decision: None,
        });
    }

    pub(super) fn step_source(&mut self, at: usize) {
        let Move { offer, source, .. } = self.moves[at];
        let own = offer.by.source;
        if !self.has_daemon(own) {
            return;
        }
        let is_hindered = self.receiver_of(own) != Some(offer.to) || self.is_faulty(40);
        self.moves[at].source = match source {
            SourceStage::Copying if is_hindered || !self.hosts[&own].can_send() => {
                self.moves[at].decision = Some(Decision::Abort);
                SourceStage::Over
            }
            SourceStage::Offered | SourceStage::Frozen if is_hindered => {
                self.moves[at].decision = Some(Decision::Abort);
                self.withdraw(offer);
                SourceStage::Withdrawn
            }
            SourceStage::Parked if is_hindered => SourceStage::Waiting,
            SourceStage::Copying => {
                let syncs = self.flaw != Some(Flaw::OfferIsNotSynced);
                self.host(own).offer(offer, syncs);
                SourceStage::Offered
            }
            SourceStage::Offered => {
                self.programs.take_if(|node| *node == own);
                self.host(own).holds_calls = true;
                self.send(offer, Step::Round(self.hosts[&own].writes));
                SourceStage::Frozen
            }
            SourceStage::Frozen => SourceStage::Parked,
            SourceStage::Parked => {
                self.host(own).is_plain = false;
                self.host(own).may_be_whole = true;
                self.send(offer, Step::Seal(offer));
                SourceStage::Waiting
            }
            SourceStage::Waiting => self.await_decision(at, is_hindered),
            SourceStage::Withdrawn => {
                self.thaw(at);
                SourceStage::Over
            }
            SourceStage::Over => SourceStage::Over,
        };
    }

    fn await_decision(&mut self, at: usize, gives_up: bool) -> SourceStage {
        let found = &mut self.moves[at];
        let offer = found.offer;
        if gives_up {
            found.decision.get_or_insert(Decision::Abort);
        } else if !found.has_programs && self.hosts[&offer.to].is_whole_for(offer) {
            found.decision = Some(Decision::Commit);
        }
        match found.decision {
            None => return SourceStage::Waiting,
            Some(Decision::Abort) => {
                self.withdraw(offer);
                return SourceStage::Withdrawn;
            }
            Some(Decision::Commit) => self.give(offer),
            Some(Decision::Lost) if self.flaw == Some(Flaw::GivesToALostDestination) => self.give(offer),
            // The offer stands until the destination answers.
            Some(Decision::Lost) => self.end_copy(offer.by.source),
        }
        SourceStage::Over
    }

    fn thaw(&mut self, at: usize) {
        if self.moves[at].has_programs {
            self.run_programs(self.moves[at].offer.by.source);
        }
    }

    pub(super) fn step_destination(&mut self, at: usize) {
        let offer = self.moves[at].offer;
        if !self.has_daemon(offer.to) {
            return;
        }
        let is_whole = self.hosts[&offer.to].is_whole_for(offer);
        let gives_up = self.is_faulty(10);
        let found = &mut self.moves[at];
        self.moves[at].destination = match found.destination {
            DestinationStage::Prepared if is_whole => DestinationStage::Asking,
            DestinationStage::Prepared if gives_up || found.source == SourceStage::Over => DestinationStage::Over,
            DestinationStage::Prepared => DestinationStage::Prepared,
            DestinationStage::Asking => match found.decision {
                None => {
                    found.decision = Some(Decision::Commit);
                    DestinationStage::Asking
                }
                Some(Decision::Commit) => {
                    self.host(offer.to).take(offer);
                    DestinationStage::Taken
                }
                Some(Decision::Abort | Decision::Lost) => DestinationStage::Over,
            },
            DestinationStage::Taken => {
                self.run_programs(offer.to);
                DestinationStage::Over
            }
            DestinationStage::Over => DestinationStage::Over,
        };
        self.end_unanswered(at);
    }

    /// The source's time limit ends a move whose destination will not ask for the commit.
    fn end_unanswered(&mut self, at: usize) {
        let found = &mut self.moves[at];
        if found.has_programs && found.destination == DestinationStage::Over && found.source == SourceStage::Waiting {
            found.decision.get_or_insert(Decision::Abort);
        }
    }

    /// Only the moves with a record survive a daemon.
    pub(super) fn lose_daemon(&mut self, node: Slot) {
        self.answers.remove(&node);
        self.end_copy(node);
        for at in 0..self.moves.len() {
            let found = &mut self.moves[at];
            let offer = found.offer;
            if offer.to == node && found.destination == DestinationStage::Prepared {
                found.destination = DestinationStage::Over;
            }
            if offer.by.source != node || found.source == SourceStage::Over {
                continue;
            }
            if found.has_programs && found.is_parked() {
                found.source = SourceStage::Waiting;
            } else {
                found.source = SourceStage::Over;
                found.decision.get_or_insert(Decision::Abort);
                self.thaw(at);
            }
            // The file service notices that the daemon's connection has ended.
            if !self.hosts[&node].may_be_whole {
                self.host(node).withdraw(offer);
            }
        }
    }

    /// No record of a move survives a power cut. Nor does the decision, if this node is the home.
    pub(super) fn lose_records(&mut self, node: Slot) {
        for found in &mut self.moves {
            let was_home = found.has_programs && self.world.network.rng.chance(500);
            if found.offer.by.source == node && found.source != SourceStage::Over {
                found.source = SourceStage::Over;
                if was_home && found.destination != DestinationStage::Taken {
                    found.decision = Some(Decision::Abort);
                }
            }
            if found.offer.to == node {
                found.destination = DestinationStage::Over;
                if was_home && found.is_parked() && found.decision != Some(Decision::Abort) {
                    found.decision = Some(Decision::Lost);
                }
            }
        }
    }
}
