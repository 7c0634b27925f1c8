//! [`MovesSubsystem`] builds the parts of this crate, and ties them into the life of the daemon.

use crate::checkpoints::Checkpoints;
use crate::commits::Commits;
use crate::ends::ExitForwarder;
use crate::failover::Failover;
use crate::leftovers::Leftovers;
use crate::memory::borrowing::Borrowing;
use crate::memory::loans::Loans;
use crate::memory::{Arrivals, Keepers, advice, copies};
use crate::parts::Parts;
use crate::recovery::Recovery;
use crate::relatives::Relatives;
use crate::upkeep::Upkeep;
use crate::{Destination, Mover, Needs, OwnFiles, Preflight, RestorePoints, Router, SharedFiles, Sleepers};
use dunlin_ipc::IpcSubsystem;
use dunlin_network::NetworkSubsystem;
use dunlin_peers::RequestHandlers;
use dunlin_proto::control::Failure;
use dunlin_proto::members::Members;
use dunlin_relays::RelaysSubsystem;
use dunlin_runs::RunsSubsystem;
use dunlin_shm::{SharedMemory, ShmSubsystem};
use dunlin_storage::StorageSubsystem;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Handler;
use dunlin_tasks::lifecycle::{Evacuation, Phase, Subsystem, Transfer};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Moves processes, and keeps up what a move leaves on both nodes.
pub struct MovesSubsystem {
    /// Moves processes away.
    pub mover: Arc<Mover>,
    /// Takes processes in.
    pub destination: Arc<Destination>,
    /// Puts programs to sleep on this node's disk, and wakes them.
    pub sleepers: Arc<Sleepers>,
    /// Makes and restores the checkpoints after which programs run on.
    pub points: Arc<RestorePoints>,
    /// Finds obstacles.
    pub preflight: Arc<Preflight>,
    /// Carries the messages of moves and of the home.
    pub router: Arc<Router>,
    /// Knows which files the nodes share.
    pub files: Arc<SharedFiles>,
    /// Takes the small files of runs along in a drain.
    pub own_files: Arc<OwnFiles>,
    /// Knows which surrogates are needed.
    pub relatives: Arc<Relatives>,
    /// Passes on the ends of processes that have moved.
    pub ends: Arc<ExitForwarder>,
    /// Follows the deaths, returns and reboots of nodes.
    pub failover: Arc<Failover>,
    tasks: Arc<Tasks>,
    segments: Arc<SharedMemory>,
    arrivals: Arc<Arrivals>,
    borrowing: Arc<Borrowing>,
    loans: Arc<Loans>,
    commits: Arc<Commits>,
    parts: Arc<Parts>,
    recovery: Arc<Recovery>,
}

impl MovesSubsystem {
    /// Takes the subsystems whose state follows a process. Sends nothing yet.
    pub fn new(
        tasks: &Arc<Tasks>,
        runs: &RunsSubsystem,
        storage: &StorageSubsystem,
        relays: &RelaysSubsystem,
        shm: &ShmSubsystem,
        ipc: &Arc<IpcSubsystem>,
        network: &Arc<NetworkSubsystem>,
    ) -> Arc<MovesSubsystem> {
        let (arrivals, ipc) = (Arrivals::new(tasks), ipc.clone());
        let relatives = Relatives::new(tasks, arrivals.clone());
        let ends = ExitForwarder::new(tasks, runs.catalog.clone(), arrivals.clone(), relatives.clone());
        let files = SharedFiles::new(tasks, storage.roots.clone(), storage.volumes.clone());
        let own_files = OwnFiles::new(tasks, storage.roots.clone(), runs.catalog.clone(), files.clone());
        let checkpoints = Checkpoints::new(tasks, runs.catalog.clone(), arrivals.clone(), network.datapath.clone());
        let needs = &Needs {
            checkpoints: Arc::new(checkpoints),
            own_files: own_files.clone(),
            ipc,
            volumes: storage.volumes.clone(),
            roots: storage.roots.clone(),
            catalog: runs.catalog.clone(),
            streams: relays.streams.clone(),
            terminals: relays.terminals.clone(),
            relays: relays.relays.clone(),
            network: network.clone(),
            segments: shm.segments.clone(),
            arrivals: arrivals.clone(),
            keepers: Arc::new(Keepers::new(tasks, arrivals.clone())),
            relatives: relatives.clone(),
            ends: ends.clone(),
        };
        let router = Router::new(tasks, needs);
        let commits = Commits::new(tasks, router.clone());
        let parts = Arc::new(Parts::new(tasks, needs, &router));
        let preflight = Preflight::new(tasks, needs, files.clone());
        let leftovers = Leftovers::new(tasks, needs);
        let upkeep = Upkeep::new(tasks, needs, router.clone(), commits.clone(), parts.clone());
        let destination = Destination::new(
            tasks,
            needs,
            router.clone(),
            commits.clone(),
            files.clone(),
            leftovers.clone(),
            parts.clone(),
        );
        let mover = Mover::new(
            tasks,
            needs,
            (router.clone(), commits.clone()),
            files.clone(),
            preflight.clone(),
            upkeep.clone(),
            parts.clone(),
        );
        let points = RestorePoints::new(tasks, needs, runs.runs.clone(), mover.clone(), destination.clone());
        let sleepers = Sleepers::new(
            tasks,
            runs.runs.clone(),
            needs.checkpoints.clone(),
            mover.clone(),
            destination.clone(),
        );
        let recovery = Recovery::new(
            tasks,
            needs,
            router.clone(),
            leftovers,
            (mover.clone(), destination.clone()),
            sleepers.clone(),
            upkeep,
        );
        Arc::new(MovesSubsystem {
            failover: Failover::new(
                tasks,
                arrivals.clone(),
                relatives.clone(),
                router.clone(),
                commits.clone(),
            ),
            borrowing: Borrowing::new(tasks, arrivals.clone()),
            loans: Loans::new(tasks),
            tasks: tasks.clone(),
            segments: shm.segments.clone(),
            mover,
            destination,
            sleepers,
            points,
            preflight,
            router,
            files,
            own_files,
            relatives,
            ends,
            arrivals,
            commits,
            parts,
            recovery,
        })
    }

    /// Has the pages that this node holds for borrowers leave it in any case, because it shuts down.
    pub fn give_up_loans(&self) {
        self.loans.insist();
    }
}

impl Subsystem for MovesSubsystem {
    fn call_handlers(&self) -> io::Result<Vec<Handler>> {
        Ok(vec![
            advice::handler(&self.tasks, self.segments.clone()),
            copies::handler(&self.tasks),
        ])
    }

    fn serve(&self, handlers: &mut RequestHandlers) {
        self.commits.serve_peers(handlers);
        self.files.serve_peers(handlers);
        crate::binds::serve(&self.files, handlers);
        self.parts.serve_peers(handlers);
        self.destination.serve_peers(handlers);
        self.arrivals.serve_peers(handlers);
        self.loans.serve_peers(handlers);
        self.borrowing.serve_peers(handlers);
        self.failover.serve_peers(handlers);
        self.points.serve_peers(handlers);
    }

    fn restore(&self) -> io::Result<()> {
        self.parts.start()?;
        self.loans.restore()?;
        self.commits.restore()?;
        self.points.read_shelf()?;
        self.recovery.recover()
    }

    fn start(&self) -> io::Result<()> {
        self.recovery.finish()?;
        self.borrowing.start()?;
        self.points.start()?;
        self.relatives.start()?;
        self.failover.start()?;
        self.tasks.home.carry_out(&*self.router);
        self.tasks.home.send_notices(&*self.router);
        self.failover.introduce()
    }

    fn members_changed(&self, _: &Members) -> io::Result<()> {
        self.sleepers.discard_superseded();
        self.failover.follow_members()
    }

    fn evacuate(&self, phase: Phase, _: &mut dyn Evacuation) -> Result<(), Failure> {
        match phase {
            Phase::AfterPrograms => self.own_files.settle(),
            Phase::Objects => {
                self.own_files.store_records();
                Ok(())
            }
            Phase::Memory | Phase::Roles => Ok(()),
        }
    }

    fn await_memory(&self) -> Option<Transfer> {
        self.tasks.images.wait_until_empty(Duration::from_secs(1));
        Transfer::of(&self.tasks.images.status())
    }
}
