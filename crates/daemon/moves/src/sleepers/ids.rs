//! Keeps the PIDs free that this node has given out, and that programs have which sleep on other nodes.
//!
//! The entries of such processes go when their node is off, and with a reboot of this one. So the register has the numbers too.

use super::Sleepers;
use dunlin_cluster::sleep::foreign_ids;
use dunlin_peers::failure::log;
use dunlin_peers::timers::{Next, Timer};
use dunlin_proto::ids::{Modulus, Pid};
use dunlin_sys::mutex::lock;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The end of an entry releases its numbers. They are reserved again so soon.
const RENEWS_EVERY: Duration = Duration::from_millis(500);

impl Sleepers {
    pub(super) fn follow_ids(self: &Arc<Self>) -> io::Result<()> {
        let any = self
            .tasks
            .peers
            .members
            .when_changed_or(|table| foreign_ids(&table.register).next().is_some());
        Timer::new("PIDs of sleepers")
            .polls(RENEWS_EVERY, any)
            .start(self, |this| {
                log("keeping the PIDs of sleeping programs free", this.keep_ids_free());
                Next::Idle
            })
    }

    pub(super) fn keep_ids_free(&self) -> io::Result<()> {
        let mut reserved = lock(&self.reserved_ids);
        let (table, modulus) = (self.tasks.peers.members.table(), Modulus(self.tasks.config.modulus));
        let is_own = |id: &Pid| modulus.home(*id) == Some(self.tasks.peers.own());
        let wanted = BTreeSet::from_iter(foreign_ids(&table.register).filter(is_own));
        if wanted.is_empty() && reserved.is_empty() {
            return Ok(());
        }
        // A wake makes its entries before it leaves the register, and those release the numbers in their time.
        let held = self.destination.ids_in_entries(|_| true);
        let free = reserved.difference(&wanted).filter(|id| !held.contains(id));
        self.tasks.nest.release(&Vec::from_iter(free.copied()))?;
        *reserved = wanted;
        self.tasks.nest.reserve(&Vec::from_iter(reserved.iter().copied()))
    }
}
