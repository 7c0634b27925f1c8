//! Keeps the register's entries of this node equal to the runs that sleep on its disk. The disk decides, and the register follows.

use super::Sleepers;
use dunlin_cluster::register::Amendment;
use dunlin_cluster::sleep::is_entered;
use dunlin_peers::timers::{Next, Timer};
use dunlin_proto::control::Failure;
use dunlin_sys::mutex::lock;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How soon a new table is followed, and a failed vote repeated.
const FOLLOWS_WITHIN: Duration = Duration::from_millis(500);

impl Sleepers {
    /// Corrects the entries from now on. A daemon may have died before its vote, or a vote may have come late.
    pub(super) fn keep_entries(self: &Arc<Self>) -> io::Result<()> {
        let changed = self.tasks.peers.members.when_changed_or(|_| false);
        let timer = Timer::new("sleepers").polls(FOLLOWS_WITHIN, changed);
        timer.woken_by(&self.vote_failed).start(self, |this| match this.vote() {
            Ok(()) => Next::Idle,
            Err(why) => {
                tracing::debug!(why = why.message, "the register does not know yet who sleeps here");
                Next::After(FOLLOWS_WITHIN)
            }
        })
    }

    /// Returns when the register knows who sleeps here. After an error, it learns that later.
    pub(super) fn enter(&self) -> Result<(), Failure> {
        self.vote().inspect_err(|_| self.vote_failed.fire())
    }

    fn vote(&self) -> Result<(), Failure> {
        // An older list must not overtake this one.
        let _alone = lock(&self.voting);
        let runs = self.checkpoints.sleeping_runs();
        let table = self.tasks.peers.members.table();
        if is_entered(&table.register, self.tasks.peers.own(), &runs) {
            return Ok(());
        }
        self.tasks.consensus.amend(Amendment::Sleeping(runs))
    }
}
