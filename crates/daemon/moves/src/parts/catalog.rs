//! The rows of runs follow their processes, so that names and logs need no other node.

use super::{DestinationPart, Outlook, Part, SourcePart};
use crate::error::ArrivalError;
use crate::{Asker, Needs};
use dunlin_checkpoint::capture::Source;
use dunlin_checkpoint::capture::freeze::Frozen;
use dunlin_cluster::relocation::source::Plan;
use dunlin_peers::{PeerError, Peers};
use dunlin_process::descriptors::Common;
use dunlin_process::error::CaptureError;
use dunlin_process::image::Plan as ProcessPlan;
use dunlin_proto::ids::{MoveId, Slot};
use dunlin_runs::catalog::{AddRuns, Catalog};
use dunlin_tasks::Tasks;
use std::collections::{BTreeMap, BTreeSet};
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
    /// The destination opens the streams next. A run's origin may have forgotten in a power cut that the run is spread, and
    /// would then log its output where nobody finds it.
    fn accepted(&mut self, sources: &[&Source], _: Asker, _: bool) -> Result<(), CaptureError> {
        let CatalogPart { peers, catalog } = &self.part;
        let runs = BTreeSet::from_iter(sources.iter().flat_map(|it| it.streams()).map(|(run, _)| run));
        let spread = runs
            .into_iter()
            .filter_map(|run| catalog.get(run))
            .filter(|it| it.is_spread);
        let rows = Vec::from_iter(spread.map(|row| (row, false)));
        if !rows.is_empty() {
            peers.ask(self.destination, &AddRuns(rows)).map_err(io::Error::other)?;
        }
        Ok(())
    }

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
