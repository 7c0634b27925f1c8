//! Steers a copy that goes ahead of a move. The volume stays until the daemon says that the programs have left.

use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::{lock, lock_after};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// What becomes of the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Aim {
    KeepClose,
    HandOver,
    /// The move has failed.
    Discard,
    /// The daemon is gone, and the move may still succeed. What has arrived is an old copy.
    Stop,
}

pub(crate) struct Lead {
    pub to: Slot,
    /// With whether the move gains by waiting.
    state: Mutex<(Aim, bool)>,
    changed: Condvar,
}

/// The daemon's end, which lasts as long as its connection.
pub(crate) struct Leader(pub Arc<Lead>);

impl Lead {
    pub fn new(to: Slot) -> Lead {
        Lead {
            to,
            state: Mutex::new((Aim::KeepClose, true)),
            changed: Condvar::new(),
        }
    }

    /// The first decision counts.
    pub fn decide(&self, aim: Aim) {
        let mut state = lock(&self.state);
        if state.0 == Aim::KeepClose {
            state.0 = aim;
        }
        self.changed.notify_all();
    }

    pub fn aim(&self) -> Aim {
        lock(&self.state).0
    }

    /// Waits for a decision.
    pub fn rest(&self, longest: Duration) {
        drop(lock_after(&self.state, &self.changed, longest, |it| {
            it.0 == Aim::KeepClose
        }));
    }

    /// The copy is close, comes no closer, or has failed.
    pub fn release_move(&self) {
        lock(&self.state).1 = false;
        self.changed.notify_all();
    }

    /// Returns whether the move is released in time.
    pub fn await_release(&self, within: Duration) -> bool {
        !lock_after(&self.state, &self.changed, within, |it| it.1).1
    }
}

impl Drop for Leader {
    fn drop(&mut self) {
        self.0.decide(Aim::Stop);
    }
}
