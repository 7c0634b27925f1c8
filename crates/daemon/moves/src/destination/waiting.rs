//! A move whose processes an earlier daemon has rebuilt. They wait for the decision.

use crate::destination::Destination;
use crate::destination::arrival::QUIET;
use crate::destination::site::Site;
use crate::leftovers::let_run_on;
use crate::records::WaitingProcess;
use dunlin_checkpoint::capture::abandoned::Abandoned;
use dunlin_pager::spaces::Withdrawn;
use dunlin_peers::failure::log;
use dunlin_proto::ids::Pid;
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::collections::BTreeMap;
use std::time::Duration;

/// The processes, each with its address space if pages are missing.
pub(super) struct WaitingArrival(pub(super) Vec<(WaitingProcess, Option<Withdrawn>)>);

impl WaitingArrival {
    /// Those of the recorded processes that still wait. They are hidden, and take their address spaces from `withdrawn`.
    pub(super) fn find(
        destination: &Destination,
        mut recorded: Vec<WaitingProcess>,
        withdrawn: &mut BTreeMap<Pid, Withdrawn>,
    ) -> WaitingArrival {
        recorded.retain(|process| {
            let found = Abandoned::find(process.pid, process.host).ok().flatten();
            found.is_some_and(|found| found.is_blank() && found.waits())
        });
        let with_space = |process: WaitingProcess| {
            destination.tasks.hidden.insert(process.pid, HiddenKind::Blank);
            let space = withdrawn.remove(&process.pid);
            (process, space)
        };
        WaitingArrival(recorded.into_iter().map(with_space).collect())
    }

    /// Their PIDs on the machine.
    pub(super) fn hosts(&self) -> Vec<i32> {
        self.0.iter().map(|(process, _)| process.host).collect()
    }

    /// Lets the processes run.
    pub(super) fn resume(&mut self, site: &mut Site) {
        /// The daemon of the node that has the pages may have to be restarted, too.
        const PATIENCE: Duration = Duration::from_secs(60);
        let mut spaces = BTreeMap::new();
        let (destination, mut waiting) = (&*site.destination, Vec::new());
        for (process, space) in std::mem::take(&mut self.0) {
            let pid = process.pid;
            site.parts.iter_mut().for_each(|part| part.recover(&process));
            // If the earlier daemon was about to resume the process, it is known already, and its pages are served.
            let is_known = destination.arrivals.get(pid).is_some();
            destination.arrivals.remember(&process.arrival);
            destination.tasks.hidden.remove(pid);
            let arrived = match is_known {
                true => Ok(None),
                false => destination.arrivals.restore_one(process.arrival),
            };
            spaces.extend(space.map(|space| (pid, space)));
            waiting.push((pid, process.host, arrived));
        }
        destination.arrivals.serve_spaces_again(spaces);
        site.parts.iter_mut().for_each(|part| part.commit(&[]));
        for (pid, host, arrived) in waiting {
            log(
                "unregistering a surrogate",
                destination.tasks.nest.unregister_surrogate(pid),
            );
            let_run_on(pid, host, PATIENCE);
            match arrived {
                Ok(None) => {}
                Ok(Some(ended)) => destination.tasks.exits.vanished(ended),
                Err(error) => tracing::error!(%pid, %error, "an arrived process cannot be watched"),
            }
        }
        site.parts.iter_mut().for_each(|part| part.running());
        std::thread::sleep(QUIET);
        site.parts.iter_mut().for_each(|part| part.settled());
        destination.finish(site.id, false);
    }

    /// Turns the processes into surrogates.
    pub(super) fn destroy(&mut self, destination: &Destination) {
        for (process, space) in std::mem::take(&mut self.0) {
            destination
                .leftovers
                .stand_for(process.pid, process.host, &process.comm);
            if let Some(space) = space {
                destination
                    .arrivals
                    .hand_over(BTreeMap::from([(process.pid, space)]), None);
            }
        }
    }
}
