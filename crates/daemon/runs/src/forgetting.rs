//! Removes the rows and the logs of runs from all nodes, for `dunlin rm`.

use crate::catalog::Catalog;
use crate::logs::Logs;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::{LOOK_WITHIN, Peers, RequestHandlers, request};
use dunlin_proto::ids::RunId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Has a node remove what it keeps of these runs, which are over.
#[derive(Debug, Serialize, Deserialize)]
struct ForgetRuns(Vec<RunId>);

request!(ForgetRuns, "forget runs", ());

/// What this node keeps of runs that are over.
pub struct Remains {
    pub(crate) peers: Arc<Peers>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) logs: Arc<Logs>,
}

impl Remains {
    pub(crate) fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ForgetRuns(runs)| {
            runs.iter().for_each(|run| this.catalog.forget(*run));
            runs.iter()
                .try_for_each(|run| this.logs.forget(run.nonce))
                .map_err(nest_failure)
        });
    }

    /// Has all nodes forget these runs. Returns the names of the nodes that have not.
    pub fn forget(&self, runs: Vec<RunId>) -> Vec<String> {
        let all = [self.peers.others(), vec![self.peers.own()]].concat();
        let answers = self.peers.ask_each(&all, &ForgetRuns(runs), LOOK_WITHIN).into_iter();
        answers
            .filter(|it| it.1.is_err())
            .map(|it| self.peers.name(it.0))
            .collect()
    }
}
