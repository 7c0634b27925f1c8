//! Keeps the options of a run away from nodes of release 0.2.0, which would drop them.

use super::Catalog;
use dunlin_peers::failure::failure;
use dunlin_peers::{LOOK_WITHIN, PeerError, request};
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, FailureKind, Obstacle};
use dunlin_proto::ids::{Pid, Slot};
use serde::{Deserialize, Serialize};

const HINT: &str = "install this version of dunlin there, too";

/// A daemon of release 0.2.0 answers that it does not know this request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct KnowsOptions;

request!(KnowsOptions, "options of runs", ());

fn is_old<T>(answer: &Result<T, PeerError>) -> bool {
    matches!(answer, Err(PeerError::NotUnderstood { .. }))
}

impl Catalog {
    /// Fails if a node that answers lacks these flags of `dunlin run`. Any node may have to start or stop the program.
    pub fn check_options(&self, flags: &[String]) -> Result<(), Failure> {
        let answers = self.tasks.peers.ask_others(&KnowsOptions, LOOK_WITHIN);
        let Some((node, _)) = answers.iter().find(|it| is_old(&it.1)) else {
            return Ok(());
        };
        let (node, flags) = (self.tasks.peers.name(*node), flags.join(" and "));
        let message = format!("node {node} has an earlier dunlin, which lacks {flags}");
        Err(failure(FailureKind::Other, message, Some(HINT)))
    }

    /// The obstacle for these processes at such a node, which was away or no member when they were started.
    /// Each comes with such an option that the process itself shows.
    pub fn lost_option(
        &self,
        mut process_set: impl Iterator<Item = (Pid, Option<&'static str>)>,
        to: Slot,
    ) -> Option<Obstacle> {
        let signal = |pid| {
            self.bound(pid)
                .filter(|it| it.is_signal_chosen)
                .map(|_| "--stop-signal")
        };
        let (pid, option) = process_set.find_map(|(pid, shown)| Some((pid, shown.or_else(|| signal(pid))?)))?;
        let why = format!("it has an earlier dunlin, which lacks {option}");
        is_old(&self.tasks.peers.ask(to, &KnowsOptions))
            .then(|| obstacle(pid, "node", self.tasks.peers.name(to), why, HINT))
    }
}
