//! Holds the calls on a volume while its owner changes.

use dunlin_sys::mutex::{lock, lock_after};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Passage {
    Open,
    #[default]
    Held,
    /// Another server has the volume.
    Ended,
}

#[derive(Default)]
pub(crate) struct Turnstile {
    /// With the number of calls that are being carried out.
    state: Mutex<(Passage, usize)>,
    changed: Condvar,
}

/// A call that is being carried out.
pub(super) struct Pass<'a>(&'a Turnstile);

impl Turnstile {
    pub fn set(&self, passage: Passage) {
        let mut state = lock(&self.state);
        if state.0 != Passage::Ended {
            state.0 = passage;
        }
        self.changed.notify_all();
    }

    /// Holds new calls. Returns whether the others have ended in time.
    pub fn hold(&self, within: Duration) -> bool {
        self.set(Passage::Held);
        *lock_after(&self.state, &self.changed, within, |it| it.1 > 0) == (Passage::Held, 0)
    }

    pub(super) fn enter(&self, within: Duration) -> Option<Pass<'_>> {
        let mut state = lock_after(&self.state, &self.changed, within, |it| it.0 == Passage::Held);
        (state.0 == Passage::Open).then(|| {
            state.1 += 1;
            Pass(self)
        })
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.1 -= 1;
        if *state == (Passage::Held, 0) {
            self.0.changed.notify_all();
        }
    }
}
