//! Frees a drained node of the objects that processes on several nodes share. See docs/design/services.md.
//!
//! A relay or a segment ends when all its processes are on one node. So a drain *recalls* them to one node, and sends them
//! back later. That makes a new relay or segment, without the drained node. Each step is an ordinary move.

use super::{Drain, Progress};
use crate::balance::{MoveTerms, first_of};
use crate::forwarding::{move_out, pass_on};
use dunlin_moves::Asker;
use dunlin_peers::failure::nest_failure;
use dunlin_proto::control::{MoveRequest, Reply, Request, WaitFor};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::Caller;
use dunlin_tasks::lifecycle::Dependency;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// What a process can take along only from the node that has it.
const RELAYED: [Dependency; 2] = [Dependency::Pipes, Dependency::Sockets];
/// How long a relay may outlive the return of its process.
const RELAY_LINGERS: Duration = Duration::from_secs(3);
/// What a link of 1 Gbit/s carries.
const BYTES_PER_SECOND: u64 = 100 << 20;

/// The processes that a drain has taken from their nodes, parents first.
#[must_use]
pub(super) struct Recalled {
    returns: Vec<Trip>,
    terms: MoveTerms,
}

struct Trip {
    pid: Pid,
    to: Slot,
    tree: bool,
}

impl Recalled {
    /// Brings the processes here that have proxies of this node's objects, so that they can leave with those.
    /// It leaves out those that are not expected to be here `within` that time.
    pub(super) fn for_relays(
        drain: &Drain,
        terms: MoveTerms,
        within: Option<Duration>,
        tell: &mut dyn FnMut(Progress),
    ) -> Recalled {
        let mut recalled = Recalled {
            returns: Vec::new(),
            terms,
        };
        let has_none = |within| RELAYED.iter().all(|it| drain.rules_out(*it, within).unwrap_or(false));
        if !has_none(Duration::ZERO) {
            let (began, users) = (Instant::now(), users(drain, &RELAYED, tell));
            for (pid, from, bytes) in users {
                let expected = began.elapsed() + Duration::from_secs(bytes / BYTES_PER_SECOND);
                if within.is_some_and(|within| expected >= within) {
                    tell(Progress::Note(format!(
                        "no time is left for the pipes and sockets of {pid}"
                    )));
                    continue;
                }
                let (to, tree) = (drain.tasks.peers.own(), true);
                let fetch = || recalled.fetch(drain, Trip { pid, to, tree }, from, "pipes and sockets", tell);
                drain.tasks.intake.admit_during(fetch);
            }
            if !recalled.is_empty() {
                has_none(RELAY_LINGERS);
            }
        }
        recalled
    }

    /// Brings the processes whose shared memory this node manages to the node that has most of them.
    pub(super) fn for_segments(drain: &Drain, terms: MoveTerms, tell: &mut dyn FnMut(Progress)) -> Recalled {
        let mut recalled = Recalled {
            returns: Vec::new(),
            terms,
        };
        let users = users(drain, &[Dependency::Segments], tell);
        let nodes = || users.iter().map(|(_, at, _)| *at);
        if let Some(to) = nodes().max_by_key(|one| nodes().filter(|other| other == one).count()) {
            for (pid, from, _) in users {
                recalled.fetch(drain, Trip { pid, to, tree: false }, from, "shared memory", tell);
            }
        }
        recalled
    }

    pub(super) fn is_empty(&self) -> bool {
        self.returns.is_empty()
    }

    /// A process that cannot come goes on depending on this node, and the drain names it.
    fn fetch(&mut self, drain: &Drain, trip: Trip, from: Slot, what: &str, tell: &mut dyn FnMut(Progress)) {
        let (pid, there) = (trip.pid, drain.tasks.peers.name(trip.to));
        match trip.make(drain, self.terms) {
            Ok(0) => {}
            Ok(count) => {
                tell(Progress::Note(format!(
                    "{pid} visits {there} for the handover of its {what}"
                )));
                let (to, tree) = (from, count > 1);
                self.returns.push(Trip { pid, to, tree });
            }
            Err(why) => tell(Progress::Note(format!(
                "{pid} has not gone to {there} for its {what}: {why}"
            ))),
        }
    }

    /// Moves the processes to the nodes from which they have come, whether or not the handover has succeeded.
    pub(super) fn send_back(self, drain: &Drain, tell: &mut dyn FnMut(Progress)) {
        for trip in self.returns {
            let (pid, there) = (trip.pid, drain.tasks.peers.name(trip.to));
            match trip.make(drain, self.terms) {
                Ok(0) => {}
                Ok(_) => tell(Progress::Note(format!("{pid} runs on {there} again"))),
                Err(why) => tell(Progress::Warning(
                    format!("{pid} has not gone back to {there}: {why}").into(),
                )),
            }
        }
    }
}

/// The processes that depend on this node for one of these kinds, parents first, with their nodes and the bytes of their
/// trees. Those of a run with `--stay` are left out.
fn users(drain: &Drain, kinds: &[Dependency], tell: &mut dyn FnMut(Progress)) -> Vec<(Pid, Slot, u64)> {
    let (users, rows) = match (
        drain.remote_users(super::dependencies::SEARCH_WITHIN),
        drain.balance.all_processes().map_err(nest_failure),
    ) {
        (Ok(users), Ok(rows)) => (users, rows),
        (Err(why), _) | (_, Err(why)) => {
            tell(Progress::Note(format!(
                "no {} are handed over: {}",
                Vec::from_iter(kinds.iter().map(|it| it.word())).join(" or "),
                why.message
            )));
            return Vec::new();
        }
    };
    let parents = BTreeMap::from_iter(rows.iter().map(|row| (row.pid, row.ppid)));
    let lineage = |pid| std::iter::successors(Some(pid), |pid| parents.get(pid).copied()).take(parents.len() + 1);
    let pinned = drain.balance.pinned();
    let stays = |pid| lineage(pid).any(|above| pinned.contains(&above));
    let users = users
        .into_iter()
        .filter(|it| it.what.is_some_and(|what| kinds.contains(&what)) && !stays(it.pid));
    let by_depth = BTreeSet::from_iter(users.map(|it| (lineage(it.pid).count(), it.pid, it.node)));
    let bytes = |pid| {
        rows.iter()
            .filter(|row| lineage(row.pid).any(|it| it == pid))
            .map(|row| row.rss_bytes)
            .sum()
    };
    by_depth.into_iter().map(|(_, pid, at)| (pid, at, bytes(pid))).collect()
}

impl Trip {
    /// Returns how many processes have moved: none if this one is there already, or has ended.
    fn make(&self, drain: &Drain, terms: MoveTerms) -> Result<usize, String> {
        let found = drain.balance.node_of(self.pid).map_err(|why| why.message)?;
        let Some(at) = found.filter(|at| *at != self.to) else {
            return Ok(0);
        };
        let (caller, leaves_files, quiet) = (Caller::SYSTEM, false, &mut |_| Ok(()));
        let request = MoveRequest {
            wait: WaitFor::Drained,
            ..terms.request(self.pid, self.tree, &drain.tasks.peers.name(self.to))
        };
        let reply = match at == drain.tasks.peers.own() {
            true => move_out(
                &drain.moves.mover,
                Asker::User { caller, leaves_files },
                &request,
                quiet,
            ),
            false => pass_on(&drain.tasks.peers, at, caller, &Request::Move(request), quiet),
        };
        match reply {
            Ok(Reply::Moved(reports)) => Ok(reports.len()),
            Ok(Reply::Refused(obstacles)) => Err(first_of(&obstacles)),
            Ok(Reply::Error(why)) | Err(why) => Err(why.message),
            Ok(_) => Err("its node has given no result".into()),
        }
    }
}
