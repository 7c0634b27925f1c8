//! Finds the objects of other nodes that the programs here use, for `dunlin ps` and `dunlin drain`. See docs/design/exports.md.

use super::Drain;
use dunlin_peers::failure::{nest_failure, unreachable};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::control::{Failure, ProcessRow};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_tasks::lifecycle::{Dependency, Inquiry, OpenObject, RemoteObjects};
use dunlin_tasks::processes::programs;
use serde::{Deserialize, Serialize};
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long descriptors are read. The node that asks for the rows does not wait much longer.
const SCAN_WITHIN: Duration = Duration::from_millis(500);
/// How many descriptors of a process `dunlin ps` looks at.
const MAX_LISTED: usize = 4096;

/// How long a node may take to read all descriptors for a drain.
pub(super) const SEARCH_WITHIN: Duration = Duration::from_secs(30);

/// Asks a node which of its processes use something of the caller.
#[derive(Debug, Serialize, Deserialize)]
struct GetDependents;

request!(GetDependents, "dependents", Vec<Dependent>);

/// A process that uses something of another node, as it is sent.
#[derive(Debug, Serialize, Deserialize)]
struct Dependent {
    pid: Pid,
    /// A [`Dependency::word`].
    what: String,
    /// Whether its run has no caller. Only a user of streams tells that.
    is_detached: bool,
}

/// A process elsewhere that uses something of this node.
pub(super) struct RemoteUser {
    pub pid: Pid,
    pub node: Slot,
    /// `None` if only a later version knows it.
    pub what: Option<Dependency>,
    pub is_detached: bool,
}

impl Drain {
    /// Registers the requests of other nodes.
    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, GetDependents| {
            this.dependents_of(from).map_err(nest_failure)
        });
        self.serve_state(handlers);
        self.serve_returns(handlers);
    }

    /// Fills in [`ProcessRow::depends_on`] for processes of this node.
    pub fn fill_in(&self, rows: &mut [ProcessRow]) {
        let (mut objects, deadline) = (self.remote_objects(Inquiry::Listing), Instant::now() + SCAN_WITHIN);
        for row in rows {
            if Instant::now() > deadline {
                objects.clear();
            }
            let used = self.used_by(row.pid, Inquiry::Listing, &objects).unwrap_or_default();
            for (origin, what) in used.into_iter().filter(|it| it.0 != self.tasks.peers.own()) {
                let words = row.depends_on.entry(self.tasks.peers.name(origin)).or_default();
                words.insert(what.word().into());
            }
        }
    }

    /// Fails unless all other nodes answer.
    pub(super) fn remote_users(&self, within: Duration) -> Result<Vec<RemoteUser>, Failure> {
        let mut all = Vec::new();
        for (node, answer) in self
            .tasks
            .peers
            .ask_all(&self.tasks.peers.others(), &GetDependents, within)
        {
            for Dependent { pid, what, is_detached } in answer.map_err(|error| unreachable(&error))? {
                let what = Dependency::from_word(&what);
                all.push(RemoteUser {
                    pid,
                    node,
                    what,
                    is_detached,
                });
            }
        }
        Ok(all)
    }

    /// Whether this node is known to have no object for such a dependency, now or `within` that time.
    pub(super) fn rules_out(&self, dependency: Dependency, within: Duration) -> io::Result<bool> {
        let mut all = self.subsystems.iter();
        all.try_fold(false, |is_known, it| Ok(is_known || it.rules_out(dependency, within)?))
    }

    /// The programs here with a connection at this node's own address.
    pub(super) fn connected_here(&self) -> BTreeSet<Pid> {
        let dependents = self.dependents_of(self.tasks.peers.own()).unwrap_or_default();
        let all = dependents
            .into_iter()
            .filter(|it| it.what == Dependency::Connections.word());
        all.map(|it| it.pid).collect()
    }

    fn dependents_of(&self, node: Slot) -> io::Result<Vec<Dependent>> {
        let (objects, mut found) = (self.remote_objects(Inquiry::Drain), Vec::new());
        let detached = OnceCell::new();
        for pid in programs(&self.tasks.proc, &self.tasks.hidden)? {
            for (origin, what) in self.used_by(pid, Inquiry::Drain, &objects)? {
                if origin == node {
                    let find_detached = || self.moves.preflight.partners.detached();
                    found.push(Dependent {
                        pid,
                        what: what.word().into(),
                        is_detached: what == Dependency::Streams && detached.get_or_init(find_detached).contains(&pid),
                    });
                }
            }
        }
        Ok(found)
    }

    fn used_by(&self, pid: Pid, inquiry: Inquiry, objects: &RemoteObjects) -> io::Result<BTreeSet<(Slot, Dependency)>> {
        let mut used = BTreeSet::<(Slot, Dependency)>::new();
        for subsystem in &self.subsystems {
            used.extend(subsystem.dependencies(pid, inquiry)?);
        }
        if !objects.is_empty() {
            let (host, most) = match inquiry {
                // A process whose descriptors cannot be read is still listed.
                Inquiry::Listing => (self.tasks.nest.host_pid(pid).unwrap_or(None), MAX_LISTED),
                Inquiry::Drain => (self.tasks.nest.host_pid(pid)?, usize::MAX),
            };
            let open = host.into_iter().flat_map(dunlin_sys::holders::descriptors).take(most);
            used.extend(open.filter_map(|it| objects.get(&OpenObject::of(&it))));
        }
        Ok(used)
    }

    fn remote_objects(&self, inquiry: Inquiry) -> RemoteObjects {
        let mut all = RemoteObjects::new();
        for subsystem in &self.subsystems {
            subsystem.remote_objects(inquiry, &mut all);
        }
        all
    }
}
