//! Frees a drained node of the objects that processes on several nodes share. See docs/design/services.md.
//!
//! A relay or a segment ends when all its processes are on one node. So a drain *recalls* them to one node, and sends them
//! back later. That makes a new relay or segment, without the drained node. Each step is an ordinary move.

use super::forwarding::pass_on;
use super::{dependencies, moving};
use crate::balance::{Progress, first_of};
use crate::node::Node;
use dunlin_moves::Asker;
use dunlin_peers::failure::{nest_failure, unreachable};
use dunlin_peers::timers;
use dunlin_proto::control::{MoveMode, MoveRequest, Reply, Request, WaitFor};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::Caller;
use dunlin_runs::locator::Place;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long a relay may outlive the return of its process, and how often to check.
const RELAY_LINGERS: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// What a link of 1 Gbit/s carries.
const BYTES_PER_SECOND: u64 = 100 << 20;

/// The processes that a drain has taken from their nodes, parents first.
#[must_use]
pub(super) struct Recalled {
    returns: Vec<Trip>,
    mode: Option<MoveMode>,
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
        node: &Node,
        mode: Option<MoveMode>,
        within: Option<Duration>,
        tell: &mut dyn FnMut(Progress),
    ) -> Recalled {
        let mut recalled = Recalled {
            returns: Vec::new(),
            mode,
        };
        if node.relays.is_origin() {
            let (began, users) = (Instant::now(), users(node, &["pipes", "sockets"], tell));
            for (pid, from, bytes) in users {
                let expected = began.elapsed() + Duration::from_secs(bytes / BYTES_PER_SECOND);
                if within.is_some_and(|within| expected >= within) {
                    tell(Progress::Note(format!(
                        "no time is left for the pipes and sockets of {pid}"
                    )));
                    continue;
                }
                let (to, tree) = (node.slot(), true);
                let fetch = || recalled.fetch(node, Trip { pid, to, tree }, from, "pipes and sockets", tell);
                node.destination.admit_during(fetch);
            }
            let have_ended = || recalled.returns.is_empty() || !node.relays.is_origin();
            timers::wait_until(RELAY_LINGERS, LOOK_EVERY, have_ended);
        }
        recalled
    }

    /// Brings the processes whose shared memory this node manages to the node that has most of them.
    pub(super) fn for_segments(node: &Node, mode: Option<MoveMode>, tell: &mut dyn FnMut(Progress)) -> Recalled {
        let mut recalled = Recalled {
            returns: Vec::new(),
            mode,
        };
        let users = users(node, &["segments"], tell);
        let nodes = || users.iter().map(|(_, at, _)| *at);
        if let Some(to) = nodes().max_by_key(|one| nodes().filter(|other| other == one).count()) {
            for (pid, from, _) in users {
                recalled.fetch(node, Trip { pid, to, tree: false }, from, "shared memory", tell);
            }
        }
        recalled
    }

    pub(super) fn is_empty(&self) -> bool {
        self.returns.is_empty()
    }

    /// A process that cannot come goes on depending on this node, and the drain names it.
    fn fetch(&mut self, node: &Node, trip: Trip, from: Slot, what: &str, tell: &mut dyn FnMut(Progress)) {
        let (pid, there) = (trip.pid, node.peers.name(trip.to));
        match trip.make(node, self.mode) {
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
    pub(super) fn send_back(self, node: &Node, tell: &mut dyn FnMut(Progress)) {
        for trip in self.returns {
            let (pid, there) = (trip.pid, node.peers.name(trip.to));
            match trip.make(node, self.mode) {
                Ok(0) => {}
                Ok(_) => tell(Progress::Note(format!("{pid} runs on {there} again"))),
                Err(why) => tell(Progress::Note(format!(
                    "warning: {pid} has not gone back to {there}: {why}"
                ))),
            }
        }
    }
}

/// The processes that depend on this node for one of these words, parents first, with their nodes and the bytes of their
/// trees. Those of a run with `--stay` are left out.
fn users(node: &Node, words: &[&str], tell: &mut dyn FnMut(Progress)) -> Vec<(Pid, Slot, u64)> {
    let dependents = dependencies::on_this_node(node).map_err(|error| unreachable(&error));
    let (dependents, rows) = match (dependents, node.locator.all_rows(false).map_err(nest_failure)) {
        (Ok(dependents), Ok((rows, _))) => (dependents, rows),
        (Err(why), _) | (_, Err(why)) => {
            tell(Progress::Note(format!(
                "no {} are handed over: {}",
                words.join(" or "),
                why.message
            )));
            return Vec::new();
        }
    };
    let parents = BTreeMap::from_iter(rows.iter().map(|row| (row.pid, row.ppid)));
    let lineage = |pid| std::iter::successors(Some(pid), |pid| parents.get(pid).copied()).take(parents.len() + 1);
    let labels = node.locator.labels();
    let stays = |pid| lineage(pid).any(|above| labels.get(&above).is_some_and(|it| it.stays));
    let users = dependents
        .into_iter()
        .filter(|(_, it)| words.contains(&&*it.what) && !stays(it.pid));
    let by_depth = BTreeSet::from_iter(users.map(|(at, it)| (lineage(it.pid).count(), it.pid, at)));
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
    fn make(&self, node: &Node, mode: Option<MoveMode>) -> Result<usize, String> {
        let at = match node.locator.locate(self.pid).map_err(|why| why.message)? {
            Place::Here(_) => node.slot(),
            Place::At(slot) => slot,
            Place::Ended { .. } | Place::Nowhere => return Ok(0),
        };
        if at == self.to {
            return Ok(0);
        }
        let (caller, leaves_files, quiet) = (Caller::SYSTEM, false, &mut |_| Ok(()));
        let request = MoveRequest {
            pid: self.pid,
            to: node.peers.name(self.to),
            tree: self.tree,
            mode: mode.unwrap_or_default(),
            is_auto: mode.is_none(),
            wait: WaitFor::Drained,
            verify: false,
            leaves_files,
        };
        let reply = match at == node.slot() {
            true => moving::move_out(node, Asker::User { caller, leaves_files }, &request, quiet),
            false => pass_on(node, at, caller, &Request::Move(request), quiet),
        };
        match reply {
            Ok(Reply::Moved(reports)) => Ok(reports.len()),
            Ok(Reply::Refused(obstacles)) => Err(first_of(&obstacles)),
            Ok(Reply::Error(why)) | Err(why) => Err(why.message),
            Ok(_) => Err("its node has given no result".into()),
        }
    }
}
