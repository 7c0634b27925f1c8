//! Copies the volumes of a move before its first attempt. The plans of its processes would be outdated after a long copy.

use crate::asker::Asker;
use crate::outcome::{MoveOutcome, Report, Reporter};
use crate::records::{IncomingRecord, OutgoingRecord};
use crate::source::Mover;
use dunlin_peers::failure::failure;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{FailureKind, MovePhase, MoveProgress, MoveRequest};
use dunlin_storage::volumes::Departure;
use dunlin_sys::PAGE;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

/// The balancer makes one move at a time, and must not wait for a long copy.
const MOST_BALANCED: u64 = 64 << 20;

impl Mover {
    /// The moves of an earlier daemon have their threads now. So the offer of any other move has been forgotten.
    pub(crate) fn tell_volumes_of_moves(&self) {
        let router = self.router.clone();
        let nest = self.tasks.nest.clone();
        self.preflight.volumes.follow_moves(move |id| {
            let has_thread = router.sources().contains_key(&id) || router.destinations().contains_key(&id);
            // A move that could not go on waits for the next daemon.
            has_thread
                || !matches!(nest.shelf::<OutgoingRecord>().get(id), Ok(None))
                || !matches!(nest.shelf::<IncomingRecord>().get(id), Ok(None))
        });
    }

    /// Returns when the copies are close. Nothing is copied for a move that would be refused.
    pub(super) fn copy_volumes(
        self: &Arc<Self>,
        request: &MoveRequest,
        asker: Asker,
        reporter: &Reporter,
    ) -> Result<Vec<Arc<Departure>>, MoveOutcome> {
        let volumes = &self.preflight.volumes;
        let to = self.tasks.peers.slot_of(&request.to).filter(|to| *to != self.here);
        // The attempt reports what else is wrong.
        let Some(to) = to.filter(|_| !self.tasks.peers.members.table().register.volumes.is_empty()) else {
            return Ok(Vec::new());
        };
        let members = self
            .preflight
            .process_set(request.pid, request.tree, asker)
            .unwrap_or_default();
        let leaving = volumes.leaving_with(&members);
        if leaving.is_empty() {
            return Ok(Vec::new());
        }
        let unbalanced = |why: String| {
            MoveOutcome::Refused(vec![obstacle(
                request.pid,
                "volume",
                "of its run",
                why,
                "use `dunlin move`",
            )])
        };
        if asker == Asker::Balancer && leaving.iter().any(|id| volumes.is_mirror(*id)) {
            let why = "the balancer moves no mirror, because that has only one copy meanwhile";
            return Err(unbalanced(why.into()));
        }
        if asker == Asker::Balancer && volumes.bytes_leaving_with(&members) > MOST_BALANCED {
            let why = format!("the balancer copies no more than {} MiB", MOST_BALANCED >> 20);
            return Err(unbalanced(why));
        }
        let examined = self
            .preflight
            .examine_here(request.pid, Some(to), request.tree, asker, &mut BTreeSet::new());
        let obstacles = examined
            .map_err(|error| failure(FailureKind::Other, error.to_string(), None))?
            .unwrap_or_default();
        if obstacles
            .iter()
            .any(|found| !found.is_passing && found.tree_hint.is_none())
        {
            return Err(MoveOutcome::Refused(obstacles));
        }

        // A drain that is undone ends its copy.
        let is_of_drain = matches!(asker, Asker::Drain { .. }) && self.tasks.intake.is_drained();
        let refused =
            |error: dunlin_storage::volumes::VolumeError| MoveOutcome::Refused(vec![error.obstacle(request.pid)]);
        let departures: Vec<_> = leaving
            .iter()
            .map(|id| volumes.depart(*id, to))
            .collect::<Result<_, _>>()
            .map_err(refused)?;
        for departure in &departures {
            let most = Cell::new(0);
            let last = Cell::new((Instant::now(), 0u64));
            let goes_on = |left: u64| {
                let (then, before) = last.replace((Instant::now(), left));
                most.set(left.max(most.get()));
                let _ = reporter.send(Report::Progress(MoveProgress {
                    pid: request.pid,
                    phase: MovePhase::Prepare,
                    pages_left: left / PAGE,
                    pages_total: most.get() / PAGE,
                    bytes_per_second: (before.saturating_sub(left) as f64 / then.elapsed().as_secs_f64()) as u64,
                }));
                !self.tasks.intake.ends_programs() && (!is_of_drain || self.tasks.intake.is_drained())
            };
            departure.approach(&members, &goes_on).map_err(refused)?;
        }
        Ok(departures)
    }
}
