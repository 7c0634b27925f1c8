//! Tells where the semaphore sets and message queues of each node are, and keeps those that are here.
//!
//! The node that has made them is their *maker*. While it is drained, a *custodian* has them (docs/design/ipc.md).
//! `ipc::handover` moves them.

use dunlin_cluster::custody::Holding;
use dunlin_nest::{Nest, Record, Shelf};
use dunlin_peers::failure::{nest_failure, not_yet};
use dunlin_peers::members::Membership;
use dunlin_proto::control::Failure;
use dunlin_proto::ids::Slot;
use dunlin_proto::register::Custodian;
use dunlin_sys::mutex::IgnorePoison;
use dunlin_sys::procfs::ProcDir;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, RwLock};

/// The record of a copy. Its descriptor is the IPC namespace. A node that serves its own objects has no record of them.
#[derive(Serialize, Deserialize)]
struct ObjectsRecord {
    maker: Slot,
    holding: Holding,
}

impl Record for ObjectsRecord {
    const KIND: &'static str = "ipc-custody";
    const VERSION: u16 = 1;
}

/// A copy of the objects of one maker.
#[derive(Clone)]
pub struct Held {
    /// The state of the copy.
    pub holding: Holding,
    /// The IPC namespace that has it.
    pub namespace: Arc<OwnedFd>,
}

/// The copies on this node.
pub struct Custody {
    members: Arc<Membership>,
    shelf: Shelf<ObjectsRecord>,
    /// The IPC namespace of the nest.
    pub nest: Arc<OwnedFd>,
    /// Whoever uses an object reads this. So a copy changes its state only between uses.
    held: RwLock<BTreeMap<Slot, Held>>,
}

/// The result of [`Custody::find`].
pub enum Lookup<T> {
    /// This node serves the object.
    Found(T),
    /// A handover may hide it.
    Unsure,
    /// It is certainly not here.
    Absent,
}

impl Custody {
    /// Reads the copies that init keeps.
    pub fn restore(nest: &Nest, members: Arc<Membership>) -> io::Result<Custody> {
        let (shelf, mut held) = (nest.shelf::<ObjectsRecord>(), BTreeMap::new());
        for mut entry in shelf.all()? {
            let ObjectsRecord { maker, holding } = entry.record;
            let namespace = Arc::new(entry.fds.pop().ok_or(io::ErrorKind::InvalidData)?);
            held.insert(maker, Held { holding, namespace });
        }
        Ok(Custody {
            members,
            shelf,
            nest: Arc::new(File::open(ProcDir::process(nest.init_pid()).path("ns/ipc"))?.into()),
            held: RwLock::new(held),
        })
    }

    /// The node that has a maker's objects by the last vote.
    pub fn custodian(&self, maker: Slot) -> Custodian {
        self.members.table().register.custodian(maker)
    }

    /// How many epochs have ended in the cluster, as far as this node knows.
    pub fn epochs(&self) -> u64 {
        let table = self.members.table();
        table.register.custodians.iter().map(|(_, it)| it.epoch).sum()
    }

    /// Whether this node's objects are in its nest. Otherwise no program may run here: its calls on them would be native.
    pub fn has_own(&self) -> bool {
        self.with(self.members.own(), |_| Ok(())).is_ok()
    }

    /// Runs `work` with the namespace of a maker's objects, or with `None` if this node has lost them in a reboot.
    /// Fails if they are elsewhere, or on their way.
    pub fn with<T>(
        &self,
        maker: Slot,
        work: impl FnOnce(Option<BorrowedFd<'_>>) -> io::Result<T>,
    ) -> Result<T, Failure> {
        let (held, own) = (self.held.read().ignore_poison(), self.members.own());
        let copy = held.get(&maker);
        if self.custodian(maker).node != own || copy.is_some_and(|it| it.holding != Holding::Serving) {
            return Err(not_yet("the IPC objects are changing their node"));
        }
        let namespace = copy.map(|it| &it.namespace).or((maker == own).then_some(&self.nest));
        work(namespace.map(AsFd::as_fd)).map_err(nest_failure)
    }

    /// Runs `find` for each maker whose objects this node serves, until it finds something. `epochs` is what
    /// [`Custody::epochs`] gave on the asking node before it asked any node.
    pub fn find<T>(
        &self,
        epochs: u64,
        find: impl Fn(Slot, BorrowedFd<'_>) -> io::Result<Option<T>>,
    ) -> io::Result<Lookup<T>> {
        let (held, own) = (self.held.read().ignore_poison(), self.members.own());
        let serves =
            |(maker, copy): &(&Slot, &Held)| copy.holding == Holding::Serving && self.custodian(**maker).node == own;
        let nest = (!held.contains_key(&own)).then_some((own, &self.nest));
        let others = held
            .iter()
            .filter(serves)
            .map(|(maker, copy)| (*maker, &copy.namespace));
        for (maker, namespace) in nest.into_iter().chain(others) {
            if let Some(found) = find(maker, namespace.as_fd())? {
                return Ok(Lookup::Found(found));
            }
        }
        // After a later vote, the object may be on a node that has answered already.
        let is_sure = held.iter().all(|it| serves(&it)) && self.epochs() <= epochs;
        Ok(if is_sure { Lookup::Absent } else { Lookup::Unsure })
    }

    /// The copies that have a record, by maker.
    pub fn held(&self) -> BTreeMap<Slot, Held> {
        self.held.read().ignore_poison().clone()
    }

    /// The namespace of the nest, and those of the whole copies of other makers.
    pub fn namespaces(&self) -> Vec<Arc<OwnedFd>> {
        let mut held = self.held();
        held.retain(|maker, copy| *maker != self.members.own() && !matches!(copy.holding, Holding::Partial(_)));
        let others = held.into_values().map(|copy| copy.namespace);
        std::iter::once(self.nest.clone()).chain(others).collect()
    }

    /// Stores the state of a copy.
    pub fn keep(&self, maker: Slot, holding: Holding, namespace: Arc<OwnedFd>) -> io::Result<()> {
        if (maker, holding) == (self.members.own(), Holding::Serving) {
            return self.forget(maker);
        }
        let mut held = self.held.write().ignore_poison();
        self.shelf
            .keep(maker, &ObjectsRecord { maker, holding }, &[namespace.as_fd()])?;
        held.insert(maker, Held { holding, namespace });
        Ok(())
    }

    /// Drops the record of a copy.
    pub fn forget(&self, maker: Slot) -> io::Result<()> {
        let mut held = self.held.write().ignore_poison();
        self.shelf.forget(maker)?;
        held.remove(&maker);
        Ok(())
    }
}
