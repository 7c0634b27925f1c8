//! Lets the shm service make names in the root without asking, while no other node makes any. See docs/design/shm.md.
//!
//! Each node probes all others before it makes a name, and a probe ends the monopoly. So the other nodes keep no record of it.

use super::{Silence, Union};
use dunlin_cluster::services::is_open;
use dunlin_files::errno;
use dunlin_files::local::link_of;
use dunlin_files::shm::store::is_hidden;
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::ids::Slot;
use dunlin_sys::mutex::lock;
use rustix::io::{Errno, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Shutdown;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// No other node gets a monopoly while this one has more names in the root.
const MAX_NAMES: usize = 4096;

/// Asks for all names in a node's root. The reply is `None` if the node may get another one without a further probe.
#[derive(Debug, Serialize, Deserialize)]
struct YieldShm {}

request!(YieldShm, "yield shm", Option<BTreeSet<Vec<u8>>>);

pub(super) struct Monopoly {
    /// The service has the monopoly while this connection is open.
    line: Option<UnixStream>,
    /// How often a monopoly was ended, or would have been.
    ends: u64,
    /// How many were granted, and how many of those have no call under way any more.
    granted: u64,
    finished: u64,
}

impl Default for Monopoly {
    /// The last daemon may have granted one.
    fn default() -> Monopoly {
        Monopoly {
            line: None,
            ends: 0,
            granted: 1,
            finished: 0,
        }
    }
}

impl Monopoly {
    fn close(&mut self) {
        self.ends += 1;
        if let Some(line) = self.line.take() {
            let _ = line.shutdown(Shutdown::Both);
        }
    }
}

impl Union {
    pub(super) fn serve_monopoly(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |union, from, YieldShm {}| {
            union.end_monopoly();
            Ok(union.settled_names(from))
        });
    }

    /// Grants the monopoly to the service at the other end of `line`. Returns the names of the other nodes, without types.
    /// Fails with EAGAIN unless each living node yields. A native node does not know the request.
    pub fn monopolize(&self, line: &UnixStream) -> Result<BTreeMap<Vec<u8>, u32>> {
        let ends = lock(&self.monopoly).ends;
        // The other nodes do not wait for a drained or a dead one.
        let is_counted = is_open(&self.peers.members.table(), self.peers.own());
        if !is_counted || self.is_changing() || !self.silent.lock().is_empty() {
            return Err(Errno::AGAIN);
        }
        let round = self.ask(&YieldShm {}, Silence::Awaited);
        let round = round.filter(|it| it.natives.is_empty()).ok_or(Errno::AGAIN)?;
        let mut all = BTreeMap::new();
        for (_, names) in round.replies {
            let names = names.filter(|it| it.len() <= MAX_NAMES).ok_or(Errno::AGAIN)?;
            all.extend(names.into_iter().map(|name| (name, 0)));
        }
        let mut monopoly = lock(&self.monopoly);
        if monopoly.ends != ends {
            return Err(Errno::AGAIN);
        }
        monopoly.close();
        monopoly.line = Some(line.try_clone().map_err(errno)?);
        monopoly.granted += 1;
        Ok(all)
    }

    /// Has the service ask again. A call that it has begun may still make its name.
    pub fn close_monopoly(&self) {
        lock(&self.monopoly).close();
    }

    /// Like [`Union::close_monopoly`], but the store has all names of the monopoly afterwards.
    pub fn end_monopoly(&self) {
        let mut monopoly = lock(&self.monopoly);
        monopoly.close();
        let granted = monopoly.granted;
        if monopoly.finished < granted {
            drop(monopoly);
            // This fails only if the service has ended, and its calls with it.
            let _ = self.shm.await_calls();
            let mut monopoly = lock(&self.monopoly);
            monopoly.finished = monopoly.finished.max(granted);
        }
    }

    /// Whether this node is making a name, or sending one away.
    fn is_changing(&self) -> bool {
        Arc::strong_count(&self.claims) > 1 || !lock(&self.shm.departing).is_empty()
    }

    /// The claims are read first, because each ends only after its change. A recent change may have passed between the
    /// answers of two nodes.
    fn settled_names(&self, asker: Slot) -> Option<BTreeSet<Vec<u8>>> {
        let is_awaited = is_open(&self.peers.members.table(), asker) && !self.silent.lock().contains_key(&asker);
        if !is_awaited || self.is_changing() {
            return None;
        }
        let entries = std::fs::read_dir(link_of(&self.shm.store.0)).ok()?.take(MAX_NAMES + 1);
        let names: BTreeSet<_> = entries
            .map(|entry| Some(entry.ok()?.file_name().into_vec()))
            .collect::<Option<_>>()?;
        // A move gives a hidden file its name without a claim.
        let is_arriving = names.iter().any(|name| is_hidden(name));
        (names.len() <= MAX_NAMES && !is_arriving && !self.is_changing() && !self.has_changed()).then_some(names)
    }
}
