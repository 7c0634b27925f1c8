//! The background work of moves: repeats unanswered messages, and ends surrogates that are not needed any more.

use crate::Needs;
use crate::commits::Commits;
use crate::memory::Keepers;
use crate::parts::Parts;
use crate::relatives::Relatives;
use crate::router::Router;
use dunlin_pager::spaces::Pager;
use dunlin_peers::timers::{self, Next, Timer};
use dunlin_tasks::Tasks;
use dunlin_tasks::home::Home;
use std::io;
use std::sync::Arc;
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

/// Does the periodic work that moves need.
pub(super) struct Upkeep {
    home: Arc<Home>,
    pager: Pager,
    relatives: Arc<Relatives>,
    keepers: Arc<Keepers>,
    router: Arc<Router>,
    commits: Arc<Commits>,
    parts: Arc<Parts>,
}

impl Upkeep {
    pub(super) fn new(
        tasks: &Tasks,
        needs: &Needs,
        router: Arc<Router>,
        commits: Arc<Commits>,
        parts: Arc<Parts>,
    ) -> Arc<Upkeep> {
        Arc::new(Upkeep {
            home: tasks.home.clone(),
            pager: tasks.pager.clone(),
            relatives: needs.relatives.clone(),
            keepers: needs.keepers.clone(),
            router,
            commits,
            parts,
        })
    }

    /// Starts the timers. All records of the last daemon must have been restored, so that answers find their moves.
    pub(super) fn begin(self: &Arc<Self>) -> io::Result<()> {
        let conditions = self.home.when_unanswered().into_iter().chain(self.router.when_moving());
        let timer = conditions.fold(Timer::new("moves"), |timer, it| timer.polls(TICK, it));
        let mut last_busy = None;
        timer.start(self, move |upkeep| {
            upkeep.home.tick(&*upkeep.router);
            // The move that has armed the timer may be over.
            if last_busy.is_none() || upkeep.is_busy() {
                last_busy = Some(Instant::now());
            } else if last_busy.take_if(|last| last.elapsed() > IDLE_AFTER).is_some() {
                dunlin_sys::allocator::trim();
                return Next::Idle;
            }
            Next::Within(TICK)
        })?;
        // The kernel does not announce that the last relative of a surrogate has ended, or has left its group.
        let timer = Timer::new("sweep").polls(TICK, self.relatives.when_to_sweep());
        timer.after(SWEEP_AFTER).start(self, |upkeep| {
            let began = Instant::now();
            upkeep.relatives.clear_sweep_request();
            upkeep.sweep();
            upkeep.tidy();
            Next::Within(SWEEP_AFTER.max(began.elapsed() * SWEEP_SHARE))
        })?;
        timers::every("images", self, DROP_EVERY, |upkeep| {
            upkeep.keepers.drop_unneeded_images();
            upkeep.commits.drop_proofs();
        })
    }

    /// Ends the keepers and surrogates that are not needed any more.
    pub(super) fn sweep(&self) {
        self.relatives.forget_ended();
        self.keepers.end_spent_keepers();
        // Keep the lock, so that no process can begin to arrive.
        let arriving = self.router.destinations();
        match arriving.is_empty() {
            true => self.relatives.sweep(),
            false => self.relatives.sweep_soon(),
        }
    }

    fn tidy(&self) {
        // Keep the lock, so that no process can begin to arrive.
        let arriving = self.router.destinations();
        if arriving.is_empty() {
            self.parts.tidy();
        }
    }

    /// Whether a move is under way, or a process still has pages on another node.
    fn is_busy(&self) -> bool {
        !self.router.sources().is_empty()
            || !self.router.destinations().is_empty()
            || self.pager.spaces().iter().any(|it| !it.wait_moved(Duration::ZERO))
    }
}
