//! The background work of a mover: repeats unanswered messages, and ends surrogates that are not needed any more.

use crate::moves::mover::Mover;
use dunlin_sys::mutex::lock;
use std::io;
use std::time::{Duration, Instant};

pub(crate) const TICK: Duration = Duration::from_millis(100);
/// After this time without a move, free memory is returned to the kernel.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// How often to look for surrogates that are not needed any more. The look takes longer in a larger nest, and the pause
/// after it is at least `SWEEP_SHARE` times as long.
const SWEEP_AFTER: Duration = Duration::from_secs(1);
const SWEEP_SHARE: u32 = 50;
/// How often to look for images and proofs that no node needs.
const DROP_EVERY: Duration = Duration::from_secs(1);

impl Mover {
    /// Starts the threads. All records of the last daemon must have been restored, so that answers find their moves.
    pub(crate) fn begin(&self) -> io::Result<()> {
        let weak = self.me.clone();
        std::thread::Builder::new().name("mover-tick".into()).spawn(move || {
            let mut next_sweep = Instant::now() + SWEEP_AFTER;
            let mut last_busy = None;
            while let Some(mover) = weak.upgrade() {
                mover.home.tick(&*mover);
                if mover.is_busy() {
                    last_busy = Some(Instant::now());
                } else if last_busy.take_if(|last| last.elapsed() > IDLE_AFTER).is_some() {
                    dunlin_sys::allocator::trim();
                }
                let began = Instant::now();
                if mover.relatives.take_sweep_request() || began >= next_sweep {
                    mover.sweep();
                    next_sweep = Instant::now() + SWEEP_AFTER.max(began.elapsed() * SWEEP_SHARE);
                }
                drop(mover);
                std::thread::sleep(TICK);
            }
        })?;
        let weak = self.me.clone();
        let watch = move || {
            while let Some(mover) = weak.upgrade() {
                mover.keepers.drop_unneeded_images();
                mover.drop_proofs();
                drop(mover);
                std::thread::sleep(DROP_EVERY);
            }
        };
        std::thread::Builder::new().name("images".into()).spawn(watch).map(drop)
    }

    /// Ends the keepers and surrogates that are not needed any more.
    pub(super) fn sweep(&self) {
        self.relatives.forget_ended();
        self.keepers.end_spent_keepers();
        // Keep the lock, so that no process can begin to arrive.
        let arriving = lock(&self.destinations);
        match arriving.is_empty() {
            true => self.relatives.sweep(),
            false => self.relatives.sweep_soon(),
        }
    }

    /// Whether a move is under way, or a process still has pages on another node.
    fn is_busy(&self) -> bool {
        !lock(&self.sources).is_empty() || !lock(&self.destinations).is_empty() || !self.pager.spaces().is_empty()
    }
}
