//! The disk and the file service of a node, as in `filesd/src/volumes`. Both outlive the daemon.

use dunlin_proto::ids::Slot;
use dunlin_proto::volumes::{CopyKind, Offer, Standing, VolumeRole};
use std::collections::VecDeque;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stored {
    pub copy: CopyKind,
    pub epoch: u64,
    pub offer: Option<Offer>,
}

impl Stored {
    fn of(copy: CopyKind, epoch: u64) -> Stored {
        let offer = None;
        Stored { copy, epoch, offer }
    }
}

/// What the owner sends to the next one.
#[derive(Debug, Clone, Copy)]
pub enum Step {
    /// The files, with so many writes.
    Round(Option<u64>),
    Seal(Offer),
    Reopen,
}

/// The connection of a copy. Steps may still arrive when their sender is dead.
#[derive(Debug)]
pub struct Stream {
    pub from: Slot,
    pub flying: VecDeque<Step>,
    /// Whether the sender still has its end.
    pub is_open: bool,
}

#[derive(Debug)]
pub struct Host {
    /// The state in the memory of the file service.
    pub stored: Stored,
    /// The state in the page cache, which the next file service finds.
    written: Stored,
    /// The state that a power cut leaves.
    durable: Stored,
    pub role: VolumeRole,
    pub may_be_whole: bool,
    /// Whether the calls of other nodes wait, as they do in a freeze.
    pub holds_calls: bool,
    /// Whether a path leads to the plain directory.
    pub is_plain: bool,
    /// How many writes its files have. `None` while they are incomplete.
    pub writes: Option<u64>,
    pub incoming: Option<Stream>,
}

impl Host {
    pub fn new(copy: CopyKind) -> Host {
        let stored = Stored::of(copy, 0);
        Host {
            stored,
            written: stored,
            durable: stored,
            role: VolumeRole::Idle,
            may_be_whole: false,
            holds_calls: false,
            is_plain: false,
            writes: (copy == CopyKind::Live).then_some(0),
            incoming: None,
        }
    }

    pub fn standing(&self) -> Standing {
        Standing {
            copy: self.stored.copy,
            epoch: self.stored.epoch,
            offer: self.stored.offer,
            role: self.role,
        }
    }

    pub fn answers_calls(&self) -> bool {
        self.role == VolumeRole::Serving && !self.holds_calls
    }

    pub fn is_whole_for(&self, offer: Offer) -> bool {
        (self.stored.copy, self.stored.offer) == (CopyKind::Whole, Some(offer))
    }

    /// The directory stays as plain as it was, and its programs go on.
    pub fn restart_service(&mut self) {
        self.stored = self.written;
        self.role = VolumeRole::Idle;
        self.may_be_whole = self.stored.offer.is_some();
        self.incoming = None;
    }

    pub fn lose_power(&mut self) {
        self.written = self.durable;
        self.is_plain = false;
        self.restart_service();
        if self.stored.copy == CopyKind::Old {
            self.writes = None;
        }
    }

    fn store(&mut self, stored: Stored, syncs: bool) {
        self.stored = stored;
        self.written = stored;
        if syncs {
            self.durable = stored;
        }
    }

    /// The late store after [`Host::take`], or the kernel's writeback.
    pub fn flush(&mut self) {
        self.store(self.stored, true);
    }

    fn open_passage(&mut self) {
        self.role = VolumeRole::Serving;
        self.holds_calls = false;
    }

    pub fn serve(&mut self, epoch: u64) {
        self.store(Stored::of(CopyKind::Live, epoch), true);
        self.open_passage();
    }

    pub fn cede(&mut self, epoch: u64) {
        self.role = VolumeRole::Idle;
        self.store(Stored::of(CopyKind::Old, epoch), true);
        self.writes = None;
    }

    pub fn can_send(&self) -> bool {
        self.role == VolumeRole::Serving && self.stored.offer.is_none()
    }

    pub fn offer(&mut self, offer: Offer, syncs: bool) {
        let offer = Some(offer);
        self.store(Stored { offer, ..self.stored }, syncs);
    }

    /// Returns whether the offer stood.
    pub fn withdraw(&mut self, offer: Offer) -> bool {
        if self.stored.offer != Some(offer) || matches!(self.role, VolumeRole::Given(_)) {
            return false;
        }
        self.store(Stored::of(self.stored.copy, self.stored.epoch), self.may_be_whole);
        self.may_be_whole = false;
        self.holds_calls = false;
        true
    }

    pub fn give(&mut self, offer: Offer) {
        if self.stored.offer == Some(offer) {
            self.role = VolumeRole::Given(offer.to);
        }
    }

    /// Returns whether it accepts a copy.
    pub fn begin_receiving(&mut self, from: Slot, epoch: u64) -> bool {
        if self.incoming.is_some() || self.stored.copy == CopyKind::Live || epoch < self.stored.epoch {
            return false;
        }
        self.store(Stored::of(CopyKind::Old, epoch), true);
        self.writes = None;
        self.incoming = Some(Stream {
            from,
            flying: VecDeque::new(),
            is_open: true,
        });
        true
    }

    /// Takes the next step of a copy, or notices its end.
    pub fn receive(&mut self) {
        let Some(stream) = &mut self.incoming else { return };
        let Some(step) = stream.flying.pop_front() else {
            self.incoming.take_if(|stream| !stream.is_open);
            return;
        };
        match (self.stored.copy, step) {
            (CopyKind::Live, _) => self.incoming = None,
            (CopyKind::Whole, _) => self.store(Stored::of(CopyKind::Old, self.stored.epoch), true),
            (CopyKind::Old, Step::Round(writes)) => self.writes = writes,
            (CopyKind::Old, Step::Seal(offer)) => {
                let whole = Stored {
                    copy: CopyKind::Whole,
                    offer: Some(offer),
                    ..self.stored
                };
                self.store(whole, true);
            }
            (CopyKind::Old, Step::Reopen) => {}
        }
    }

    /// Nothing is written before the programs run.
    pub fn take(&mut self, offer: Offer) {
        if self.is_whole_for(offer) {
            self.stored = Stored::of(CopyKind::Live, self.stored.epoch + 1);
            self.open_passage();
        }
        assert_eq!(self.stored.copy, CopyKind::Live, "a committed move has lost its copy");
        self.is_plain = true;
    }
}
