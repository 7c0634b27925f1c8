//! The rows of runs follow their processes, so that names and logs need no other node.

use super::{DestinationPart, Outlook, Part, SourcePart};
use crate::Needs;
use crate::error::ArrivalError;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_cluster::relocation::source::Plan;
use dunlin_peers::{PeerError, Peers};
use dunlin_process::descriptors::Common;
use dunlin_process::error::CaptureError;
use dunlin_process::image::Plan as ProcessPlan;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_runs::catalog::{AddRuns, Catalog};
use dunlin_tasks::Tasks;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct CatalogPart {
    peers: Arc<Peers>,
    catalog: Arc<Catalog>,
}

struct AtSource {
    part: CatalogPart,
    destination: Slot,
    /// Why the destination lacks the rows. A service that nobody finds would be started a second time.
    failure: Option<PeerError>,
}

impl CatalogPart {
    pub(super) fn new(tasks: &Tasks, needs: &Needs) -> CatalogPart {
        CatalogPart {
            peers: tasks.peers.clone(),
            catalog: needs.catalog.clone(),
        }
    }
}

impl Part for CatalogPart {
    fn at_source(&self, plan: &Plan) -> Box<dyn SourcePart> {
        Box::new(AtSource {
            part: self.clone(),
            destination: plan.destination,
            failure: None,
        })
    }

    fn at_destination(&self, _: MoveId) -> Box<dyn DestinationPart> {
        Box::new(self.clone())
    }
}

impl SourcePart for AtSource {
    fn prepare(&mut self, outlook: &Outlook<'_>) -> Result<usize, CaptureError> {
        let (CatalogPart { peers, catalog }, all) = (&self.part, &outlook.examined);
        let of_streams = all.iter().flat_map(|source| source.streams());
        let of_streams = of_streams.filter_map(|(run, _)| Some((catalog.get(run)?, false)));
        let first = all.iter().filter_map(|source| Some((catalog.bound(source.pid)?, true)));
        let rows = BTreeMap::from_iter(of_streams.chain(first).map(|entry| (entry.0.run, entry)));
        if !rows.is_empty() {
            let sent = peers.ask(self.destination, &AddRuns(rows.into_values().collect()));
            self.failure = sent.err();
        }
        Ok(0)
    }

    fn freeze(&mut self, _: &[Frozen]) -> Result<(), CaptureError> {
        self.failure
            .take()
            .map_or(Ok(()), |error| Err(io::Error::other(error).into()))
    }
}

impl DestinationPart for CatalogPart {
    fn prepare(&mut self, plan: &ProcessPlan, _: &mut Common) -> Result<(), ArrivalError> {
        self.catalog.unbind(plan.image.lineage.pid);
        Ok(())
    }
}
