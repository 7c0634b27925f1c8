//! The source of a move. One thread handles it from the request until the last page has been fetched.
//!
//! Each stage has a module and a type that holds what the stage needs: [`prepared`], [`frozen`] and [`departed`].
//! [`outgoing`] goes through them, and [`resumed`] continues the move of an earlier daemon. A state machine of
//! `dunlin_cluster::relocation` asks for every step, and [`driver`] runs it.

mod choice;
mod departed;
mod driver;
mod frozen;
mod held;
mod outgoing;
mod pause;
mod prepared;
mod process_set;
mod progress;
mod queues;
mod resumed;
mod retry;
mod saving;
mod shared_memory;
mod sleeplessness;
mod volumes;

pub(crate) use saving::{Still, Stored, unstored};
pub use sleeplessness::Bedfellows;

use crate::Needs;
use crate::commits::Commits;
use crate::ends::ExitForwarder;
use crate::files::SharedFiles;
use crate::memory::shared::{SharedPlace, open_served};
use crate::memory::{Arrivals, Keepers};
use crate::parts::Parts;
use crate::parts::streams::StreamsPart;
use crate::preflight::Preflight;
use crate::relatives::Relatives;
use crate::router::Router;
use crate::upkeep::Upkeep;
use dunlin_cluster::relocation::source::{Plan, SourceEvent};
use dunlin_pager::server::{NewImage, NewKeeper, Owner, ToTracer};
use dunlin_peers::speed::Speeds;
use dunlin_proto::ids::{ImageId, MoveId, Pid, Slot};
use dunlin_shm::SharedMemory;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use dunlin_tasks::processes::forecast::Forecaster;
use std::fs::File;
use std::io;
use std::sync::Arc;

/// Moves processes away from this node.
pub struct Mover {
    tasks: Arc<Tasks>,
    here: Slot,
    streams: StreamsPart,
    ipc: Arc<dunlin_ipc::IpcSubsystem>,
    segments: Arc<SharedMemory>,
    arrivals: Arc<Arrivals>,
    keepers: Arc<Keepers>,
    relatives: Arc<Relatives>,
    ends: Arc<ExitForwarder>,
    router: Arc<Router>,
    commits: Arc<Commits>,
    files: Arc<SharedFiles>,
    pub(crate) preflight: Arc<Preflight>,
    upkeep: Arc<Upkeep>,
    parts: Arc<Parts>,
    /// How fast the links to other nodes are.
    speeds: Speeds,
    forecaster: Forecaster,
}

impl Mover {
    pub(super) fn new(
        tasks: &Arc<Tasks>,
        needs: &Needs,
        (router, commits): (Arc<Router>, Arc<Commits>),
        files: Arc<SharedFiles>,
        preflight: Arc<Preflight>,
        upkeep: Arc<Upkeep>,
        parts: Arc<Parts>,
    ) -> Arc<Mover> {
        Arc::new(Mover {
            tasks: tasks.clone(),
            here: Slot(tasks.config.slot),
            streams: StreamsPart::new(needs),
            ipc: needs.ipc.clone(),
            segments: needs.segments.clone(),
            arrivals: needs.arrivals.clone(),
            keepers: needs.keepers.clone(),
            relatives: needs.relatives.clone(),
            ends: needs.ends.clone(),
            router,
            commits,
            files,
            preflight,
            upkeep,
            parts,
            speeds: Speeds::default(),
            forecaster: Forecaster::default(),
        })
    }

    /// Forgets a move that has ended, and frees its processes for others.
    fn end(&self, id: MoveId) {
        self.router.remove_source(id);
        self.commits.remove(id);
        lock(&self.tasks.busy).retain(|_, by| *by != id);
    }

    /// The keeper with this PID on the machine. The kernel copies each pinned page that is shared since a fork. The copies
    /// count against a memory limit, and could get a process killed.
    fn keeper(&self, pid: i32) -> NewKeeper {
        let grouping = self.tasks.nest.grouping_for_move(pid);
        let may_pin = grouping.is_ok_and(|it| it.quota.is_none_or(|quota| quota.limits.memory_bytes.is_none()));
        NewKeeper { pid, may_pin }
    }

    /// The way to the thread that traces the processes of a move.
    fn tracer_of(&self, id: MoveId) -> ToTracer {
        let router = self.router.clone();
        Box::new(move |errand| router.to_tracer(id, errand))
    }

    /// Serves the image of a process whose move an earlier daemon has begun. `keeper` is a PID on the machine.
    fn serve_kept(
        self: &Arc<Self>,
        plan: &Plan,
        (pid, id): (Pid, ImageId),
        keeper: i32,
        regions: &[(u64, u64)],
        shared: &[SharedPlace],
    ) -> io::Result<()> {
        let open = |name: &str| File::open(ProcDir::process(keeper).path(name));
        self.tasks.images.register(NewImage {
            id,
            mem: open("mem")?,
            pagemap: open("pagemap")?,
            owner: Owner::Keeper(self.keeper(keeper), Some(self.tracer_of(plan.move_id))),
            regions: regions.into(),
            shared: open_served(keeper, shared)?,
            had_clients: true,
            on_unused: self.on_unused(plan, pid),
        });
        Ok(())
    }

    /// What is done when all nodes have released the image that a move has left of a process.
    fn on_unused(self: &Arc<Self>, plan: &Plan, pid: Pid) -> Box<dyn FnOnce(ImageId) + Send> {
        let (mover, id, destination) = (self.clone(), plan.move_id, plan.destination);
        Box::new(move |_| {
            mover.keepers.image_is_unused(id, pid);
            mover.router.to_source(id, SourceEvent::Drained(destination, pid));
        })
    }
}
