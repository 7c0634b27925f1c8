//! Ends the services that have outlived the node of their file root or of a volume, so that they start anew.
//!
//! Their open files stay lost even if that node returns, and so do their programs' own pages. Such a service would seem
//! to run, and could get SIGBUS at any later time.

use super::Supervisor;
use dunlin_peers::events::What;
use dunlin_peers::failure::log;
use dunlin_peers::timers;
use dunlin_proto::control::RunRow;
use dunlin_proto::ids::Slot;
use dunlin_proto::peer::Caller;
use dunlin_runs::catalog::program_of;
use dunlin_runs::signals::{self, Sent};
use rustix::process::Signal;
use std::sync::Arc;

impl Supervisor {
    /// Kills the first process of each such service that is here, or is arriving or leaving. Its warden does the rest.
    pub fn end_without_files(self: &Arc<Self>, lost: Slot) {
        let table = self.tasks.peers.members.table();
        let has_lost_files = |run: &RunRow| {
            let mut volumes = table.register.volumes.values();
            volumes.any(|it| it.owner == lost && run.volumes.contains(&it.id))
                || self.roots.node_of(run.pid) == Some(lost)
        };
        let instances = table
            .register
            .services
            .values()
            .filter_map(|it| self.catalog.instance(it.instance));
        let here = instances.filter_map(|(run, has_it)| has_it.then_some(run));
        let runs = Vec::from_iter(here.filter(has_lost_files));
        if !runs.is_empty() {
            // A signal waits for the end of a freeze.
            let this = self.clone();
            let kill = move || runs.iter().for_each(|run| this.kill(run, lost));
            log(
                "ending the services that have lost their files",
                timers::spawn("lost files", kill),
            );
        }
    }

    fn kill(&self, run: &RunRow, lost: Slot) {
        let signal = Sent::bare(Signal::KILL.as_raw(), Caller::SYSTEM);
        match signals::send(&self.signals, run.pid, signal) {
            Ok(()) => self
                .tasks
                .events
                .record(&What::FilesLost(program_of(run), self.tasks.peers.name(lost))),
            Err(why) => tracing::warn!(why = why.message, "a service that has lost its files is not killed"),
        }
    }
}
