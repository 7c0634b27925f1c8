//! What this node keeps for the programs of other nodes. See docs/design/exports.md.
//!
//! The report that a user has gone could be lost with a daemon or a node. So each export has a thread that asks its
//! users, and releases it when none needs it.

use crate::timers::{self, Guard, Watched};
use crate::{LOOK_WITHIN, Peers, Request};
use dunlin_nest::Nest;
use dunlin_proto::ids::Slot;
use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How many exports of one kind a user may have on a node, and how many objects in place of other nodes' exports.
const MAX_PER_USER: usize = 256;

/// A kind of export.
pub trait Export: Send + Sync + 'static {
    /// The name of its thread.
    const NAME: &'static str;
    /// Blocks until the next check is due.
    fn wait(&self);
    /// Asks its users, by [`Exports::ask`].
    fn is_needed(&self, exports: &Exports) -> bool;
    /// Forgets its record. The table is locked, and still has the export.
    fn release(&self, nest: &Nest, table: &Table) -> io::Result<()>;
}

/// The exports of this node.
pub struct Exports {
    /// The nodes that can use exports.
    pub peers: Arc<Peers>,
    table: Watched<Table>,
}

/// The exports by kind and id.
pub struct Table {
    rows: BTreeMap<(TypeId, u64), Row>,
    nest: Nest,
    exports: Weak<Exports>,
}

struct Row {
    export: Arc<dyn Any + Send + Sync>,
    /// Until then it counts as needed, and nobody is asked.
    used_until: Instant,
}

/// The replies of the nodes that may need an export. `None` for a node that is silent.
pub struct Answers<T>(pub BTreeMap<Slot, Option<T>>);

impl Exports {
    /// An empty table. Each kind restores its own records.
    pub fn new(nest: Nest, peers: Arc<Peers>) -> Arc<Exports> {
        Arc::new_cyclic(|me| {
            let (rows, exports) = (BTreeMap::new(), me.clone());
            let table = Watched::new(Table { rows, nest, exports });
            Exports { peers, table }
        })
    }

    /// Locks the table of all exports.
    pub fn lock(&self) -> Guard<'_, Table> {
        self.table.lock()
    }

    /// Blocks until `holds` is true, at most for `within`. Returns whether it is.
    pub fn wait_until(&self, within: Duration, holds: impl Fn(&Table) -> bool) -> bool {
        self.table.wait_until(within, holds)
    }

    /// Asks these users. A node needs nothing if it is dead, or has left the cluster.
    pub fn ask<R: Request<Reply: Send> + Sync>(&self, mut users: Vec<Slot>, question: &R) -> Answers<R::Reply> {
        users.retain(|node| !self.peers.is_dead(*node));
        let answers = self.peers.ask_each(&users, question, LOOK_WITHIN);
        Answers(answers.into_iter().map(|(node, answer)| (node, answer.ok())).collect())
    }

    /// Makes the next check of an export. `None` if it has been released.
    fn check<E: Export>(&self, id: u64, export: &E) -> Option<()> {
        export.wait();
        let (key, began) = ((TypeId::of::<E>(), id), Instant::now());
        let is_used = self.lock().rows.get(&key)?.used_until > began;
        if is_used || export.is_needed(self) {
            return Some(());
        }
        let mut table = self.lock();
        // A node may have begun to use it after its answer.
        if table.rows.get(&key)?.used_until < began {
            table.release::<E>(id);
            return None;
        }
        Some(())
    }
}

impl<T> Answers<T> {
    /// Whether `user` needs an export, or any node if that is `None`. A silent node does: its daemon may come back.
    pub fn need(&self, user: Option<Slot>, says_so: impl Fn(&T) -> bool) -> bool {
        let mut users = self.0.iter().filter(|(node, _)| user.is_none_or(|user| user == **node));
        users.any(|(_, reply)| reply.as_ref().is_none_or(&says_so))
    }
}

impl Table {
    /// Adds an export whose record is stored. Its first user has `claim_within` to appear. An error releases it.
    pub fn add<E: Export>(&mut self, id: u64, export: &Arc<E>, claim_within: Duration) -> io::Result<()> {
        let row = Row {
            export: export.clone(),
            used_until: Instant::now() + claim_within,
        };
        self.rows.insert((TypeId::of::<E>(), id), row);
        // The thread keeps the export, because closing a descriptor may block, which must not happen under the lock.
        let (exports, export) = (self.exports.clone(), export.clone());
        let check = move || while exports.upgrade().and_then(|it| it.check(id, &*export)).is_some() {};
        timers::spawn(E::NAME, check).inspect_err(|_| self.release::<E>(id))
    }

    /// One export of a kind.
    pub fn get<E: Export>(&self, id: u64) -> Option<Arc<E>> {
        self.rows.get(&(TypeId::of::<E>(), id))?.export.clone().downcast().ok()
    }

    /// All exports of a kind.
    pub fn all<E: Export>(&self) -> impl Iterator<Item = &E> {
        let rows = self.rows.range((TypeId::of::<E>(), 0)..=(TypeId::of::<E>(), u64::MAX));
        rows.filter_map(|(_, row)| row.export.downcast_ref())
    }

    /// Like [`Table::get`]. The export counts as needed for this time, and a check that is under way cannot release it.
    pub fn renew<E: Export>(&mut self, id: u64, time: Duration) -> Option<Arc<E>> {
        self.rows.get_mut(&(TypeId::of::<E>(), id))?.used_until = Instant::now() + time;
        self.get(id)
    }

    /// Ends an export, also in init.
    pub fn release<E: Export>(&mut self, id: u64) {
        if let Some(Err(error)) = self.get::<E>(id).map(|export| export.release(&self.nest, self)) {
            tracing::error!(%error, kind = E::NAME, "init keeps an export that no node needs");
        }
        self.rows.remove(&(TypeId::of::<E>(), id));
    }
}

/// Fails if `owner` may have no more of these objects. `owners` has the owner of each.
pub fn check_limit(owners: impl IntoIterator<Item = u32>, owner: u32, objects: &str) -> io::Result<()> {
    let has_room = owners.into_iter().filter(|other| *other == owner).count() < MAX_PER_USER;
    let full = || io::Error::other(format!("a user has at most {MAX_PER_USER} {objects} on a node"));
    has_room.then_some(()).ok_or_else(full)
}
