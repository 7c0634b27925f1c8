//! Looks at processes while they run: which of them a move covers, and what is in its way here and at the destination.

pub(crate) mod death_signals;
mod discovery;
mod examination;
mod outsider;
mod partners;
mod paths;
mod reapers;
mod sessions;
mod sharing;

pub(super) use discovery::{Purpose, Scope};
pub(super) use outsider::Outsiders;
pub use partners::Group;

use crate::Needs;
use crate::files::SharedFiles;
use crate::memory::Arrivals;
use crate::own_files::OwnFiles;
use crate::parts::streams::StreamsPart;
use dunlin_network::datapath::Datapath;
use dunlin_process::surroundings::OpenFiles;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_relays::Relays;
use dunlin_runs::catalog::Catalog;
use dunlin_shm::SharedMemory;
use dunlin_storage::volumes::Volumes;
use dunlin_tasks::Tasks;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

/// Looks at processes that are to move, and reserves them.
pub struct Preflight {
    /// The ids of the checkpoints that have processes reserved, or are about to.
    checkpoints: Mutex<BTreeSet<MoveId>>,
    tasks: Arc<Tasks>,
    here: Slot,
    streams: StreamsPart,
    datapath: Datapath,
    segments: Arc<SharedMemory>,
    relays: Arc<Relays>,
    catalog: Arc<Catalog>,
    arrivals: Arc<Arrivals>,
    files: Arc<SharedFiles>,
    own_files: Arc<OwnFiles>,
    open_files: Arc<OpenFiles>,
    /// The directories that follow processes.
    pub volumes: Arc<Volumes>,
    /// Finds the trees that must move along.
    pub partners: partners::Partners,
}

impl Preflight {
    pub(super) fn new(tasks: &Arc<Tasks>, needs: &Needs, files: Arc<SharedFiles>) -> Arc<Preflight> {
        let open_files = Arc::<OpenFiles>::default();
        Arc::new(Preflight {
            checkpoints: Default::default(),
            tasks: tasks.clone(),
            here: Slot(tasks.config.slot),
            streams: StreamsPart::new(needs),
            datapath: needs.network.datapath.clone(),
            segments: needs.segments.clone(),
            relays: needs.relays.clone(),
            catalog: needs.catalog.clone(),
            volumes: needs.volumes.clone(),
            arrivals: needs.arrivals.clone(),
            partners: partners::Partners::new(tasks, needs, open_files.clone()),
            files,
            own_files: needs.own_files.clone(),
            open_files,
        })
    }
}
