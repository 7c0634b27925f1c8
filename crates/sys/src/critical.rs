//! Critical sections: work that an orderly end of this process must not cut short.
//!
//! [`close`] waits for a moment at which no [`Section`] exists. A thread that begins one after that waits for the exit. So
//! sections may nest, and wait for each other.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::{Duration, Instant};

/// Added to the number of sections while [`close`] waits. The last section that ends thereby closes the gate.
const CLOSING: usize = 1 << (usize::BITS - 1);
const LOOK_EVERY: Duration = Duration::from_micros(200);

static GATE: Gate = Gate(AtomicUsize::new(0));
static IS_ENDING: AtomicBool = AtomicBool::new(false);

struct Gate(AtomicUsize);

impl Gate {
    /// Returns `false`, and changes nothing, if the gate is closed.
    fn change(&self, change: impl Fn(usize) -> usize) -> bool {
        self.0
            .try_update(SeqCst, SeqCst, |state| (state != CLOSING).then(|| change(state)))
            .is_ok()
    }

    fn enter(&self) -> bool {
        self.change(|state| state + 1)
    }

    fn leave(&self) {
        self.0.fetch_sub(1, SeqCst);
    }

    fn close(&self, deadline: Instant) -> bool {
        self.0.fetch_or(CLOSING, SeqCst);
        while self.0.load(SeqCst) != CLOSING && Instant::now() < deadline {
            thread::sleep(LOOK_EVERY);
        }
        !self.change(|state| state & !CLOSING)
    }
}

/// A critical section, which lasts until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Section(());

impl Section {
    /// Does not return if [`close`] has succeeded.
    pub fn begin() -> Section {
        while !GATE.enter() {
            thread::park();
        }
        Section(())
    }
}

impl Drop for Section {
    fn drop(&mut self) {
        GATE.leave();
    }
}

/// Makes [`is_ending`] true.
pub fn announce_end() {
    IS_ENDING.store(true, SeqCst);
}

/// Whether this process is about to end, and should begin no long work.
pub fn is_ending() -> bool {
    IS_ENDING.load(SeqCst)
}

/// Returns whether all sections have ended by the deadline. If so, the caller must exit, and take no lock of other threads.
pub fn close(deadline: Instant) -> bool {
    GATE.close(deadline)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gate_closes_with_its_last_section_and_not_before() {
        let gate = Gate(AtomicUsize::new(0));
        assert!(gate.enter() && !gate.close(Instant::now()));
        gate.leave();
        assert!(gate.enter(), "a close that has failed has no effect");
        thread::scope(|scope| {
            let closer = scope.spawn(|| gate.close(Instant::now() + Duration::from_secs(60)));
            while gate.0.load(SeqCst) < CLOSING {
                thread::yield_now();
            }
            assert!(gate.enter(), "a section may need another one");
            gate.leave();
            gate.leave();
            assert!(!gate.enter() && closer.join().unwrap());
        });
    }
}
