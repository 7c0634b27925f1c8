//! [`Policy`], the subsystem of this crate: it decides where and when programs run.

use crate::balance::Balance;
use crate::containers::Containers;
use crate::launcher::Launcher;
use crate::supervisor::Supervisor;
use dunlin_moves::MovesSubsystem;
use dunlin_network::NetworkSubsystem;
use dunlin_peers::RequestHandlers;
use dunlin_proto::control::Failure;
use dunlin_proto::ids::Slot;
use dunlin_runs::RunsSubsystem;
use dunlin_storage::StorageSubsystem;
use dunlin_tasks::Tasks;
use dunlin_tasks::lifecycle::{IdleService, Subsystem};
use std::io;
use std::sync::Arc;

/// Starts programs, containers and services, and balances the load.
pub struct Policy {
    pub balance: Arc<Balance>,
    pub containers: Arc<Containers>,
    pub launcher: Arc<Launcher>,
    pub supervisor: Arc<Supervisor>,
}

impl Policy {
    pub fn new(
        tasks: &Arc<Tasks>,
        runs: &RunsSubsystem,
        storage: &StorageSubsystem,
        network: &Arc<NetworkSubsystem>,
        moves: &MovesSubsystem,
    ) -> io::Result<Arc<Policy>> {
        let StorageSubsystem { roots, volumes, .. } = storage;
        let balance = Balance::new(
            tasks,
            runs.locator.clone(),
            network.datapath.clone(),
            moves.mover.clone(),
            moves.preflight.clone(),
            roots.clone(),
        )?;
        let containers = Containers::new(
            tasks,
            (runs.catalog.clone(), roots.clone()),
            volumes.clone(),
            network.clone(),
        );
        let launcher = Launcher::new(
            tasks,
            runs.runs.clone(),
            runs.catalog.clone(),
            volumes.clone(),
            containers.clone(),
        );
        let starters = (launcher.clone(), containers.clone());
        let supervisor = Supervisor::new(tasks, runs, starters, storage, moves);
        Ok(Arc::new(Policy {
            balance,
            containers,
            launcher,
            supervisor,
        }))
    }
}

impl Subsystem for Policy {
    fn serve(&self, handlers: &mut RequestHandlers) {
        self.balance.serve(handlers);
        self.containers.serve_peers(handlers);
        self.supervisor.serve_peers(handlers);
    }

    /// The supervisor begins later, and not at all in a shutdown.
    fn start(&self) -> io::Result<()> {
        self.containers.begin_checks()?;
        self.containers.begin_naming()?;
        self.balance.begin()
    }

    fn idle_services(&self) -> Result<Vec<IdleService>, Failure> {
        self.supervisor.idle_services()
    }

    fn node_lost(&self, node: Slot) {
        self.supervisor.end_without_files(node);
    }
}
