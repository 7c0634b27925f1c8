//! A move whose processes an earlier daemon has rebuilt. They wait for the decision.

use crate::failure::log;
use crate::moves::destination::arrival::QUIET;
use crate::moves::locks::locker;
use crate::moves::mover::Mover;
use crate::moves::records::WaitingProcess;
use dunlin_pager::spaces::Withdrawn;
use dunlin_process::capture::abandoned::{Abandoned, Locker};
use dunlin_proto::ids::MoveId;
use std::collections::BTreeMap;
use std::time::Duration;

/// The processes, each with its address space if pages are missing.
pub(super) struct WaitingArrival(pub(super) Vec<(WaitingProcess, Option<Withdrawn>)>);

impl WaitingArrival {
    /// Lets the processes run.
    pub(super) fn resume(&mut self, mover: &Mover, id: MoveId) {
        /// The daemon of the node that has the pages may have to be restarted, too.
        const PATIENCE: Duration = Duration::from_secs(60);
        let mut spaces = BTreeMap::new();
        let (mut waiting, mut wanted) = (Vec::new(), Vec::new());
        for (process, space) in std::mem::take(&mut self.0) {
            let pid = process.pid;
            // If the earlier daemon was about to resume the process, it is known already, and its pages are served.
            let is_known = mover.arrivals.get(pid).is_some();
            mover.arrivals.remember(&process.arrival);
            mover.hidden.remove(pid);
            let arrived = match is_known {
                true => Ok(None),
                false => mover.arrivals.restore_one(process.arrival),
            };
            spaces.extend(space.map(|space| (pid, space)));
            wanted.extend((!process.locks.is_empty()).then_some((pid, process.host, process.locks)));
            waiting.push((pid, process.host, process.sockets, arrived));
        }
        mover.arrivals.serve_spaces_again(spaces);
        let stop = |(pid, host, locks)| locker(pid, host, |_: &Abandoned| Ok(locks));
        let lockers: Vec<Locker> = wanted.into_iter().filter_map(stop).collect();
        mover
            .takers
            .take(id, lockers.iter().filter_map(Locker::holder).collect());
        drop(lockers);
        for (pid, host, sockets, arrived) in waiting {
            log("unregistering a surrogate", mover.nest.unregister_surrogate(pid));
            let spoken = crate::network::sockets::recovery::speak(&mover.edge, host, &sockets);
            log("letting sockets of an earlier daemon go on", spoken);
            mover.let_run_on_within(pid, host, PATIENCE);
            match arrived {
                Ok(None) => {}
                Ok(Some(ended)) => mover.ends.vanished(ended, mover),
                Err(error) => tracing::error!(%pid, %error, "an arrived process cannot be watched"),
            }
        }
        std::thread::sleep(QUIET);
        mover.finish(id, false);
    }

    /// Turns the processes into surrogates.
    pub(super) fn destroy(&mut self, mover: &Mover) {
        for (process, space) in std::mem::take(&mut self.0) {
            mover.stand_for(process.pid, process.host, &process.comm);
            if let Some(space) = space {
                mover.arrivals.hand_over(BTreeMap::from([(process.pid, space)]), None);
            }
        }
    }
}
