//! Looks at processes while they run: which of them a move covers, and what is in its way here and at the destination.

mod death_signals;
mod discovery;
mod examination;
mod outsider;
mod partners;
mod sessions;
mod sharing;

pub(super) use discovery::Purpose;

use crate::basics::Basics;
use crate::config::NodeConfig;
use crate::memory::Arrivals;
use crate::moves::Needs;
use crate::moves::files::SharedFiles;
use crate::moves::parts::streams::StreamsPart;
use crate::network::edge::Edge;
use crate::peers::Peers;
use crate::processes::Busy;
use crate::relays::Relays;
use crate::segments::Sharing;
use crate::surrogates::registry::{Hidden, Residents};
use crate::volumes::Volumes;
use dunlin_nest::Nest;
use dunlin_process::surroundings::OpenFiles;
use dunlin_proto::ids::Slot;
use std::sync::Arc;

/// Looks at processes that are to move, and reserves them.
pub struct Examiner {
    here: Slot,
    config: Arc<NodeConfig>,
    nest: Nest,
    peers: Arc<Peers>,
    hidden: Arc<Hidden>,
    residents: Arc<Residents>,
    busy: Arc<Busy>,
    streams: StreamsPart,
    edge: Edge,
    segments: Arc<Sharing>,
    relays: Arc<Relays>,
    arrivals: Arc<Arrivals>,
    files: Arc<SharedFiles>,
    open_files: Arc<OpenFiles>,
    volumes: Arc<Volumes>,
    pub(crate) partners: partners::Partners,
}

impl Examiner {
    pub(super) fn new(basics: &Basics, needs: &Needs, files: Arc<SharedFiles>) -> Arc<Examiner> {
        let open_files = Arc::<OpenFiles>::default();
        Arc::new(Examiner {
            here: Slot(basics.config.slot),
            config: basics.config.clone(),
            nest: basics.nest.clone(),
            peers: basics.peers.clone(),
            hidden: basics.hidden.clone(),
            residents: basics.residents.clone(),
            busy: basics.busy.clone(),
            streams: StreamsPart::new(needs),
            edge: needs.edge.clone(),
            segments: needs.segments.clone(),
            relays: needs.relays.clone(),
            volumes: needs.volumes.clone(),
            arrivals: needs.arrivals.clone(),
            partners: partners::Partners::new(basics, needs, open_files.clone()),
            files,
            open_files,
        })
    }
}
