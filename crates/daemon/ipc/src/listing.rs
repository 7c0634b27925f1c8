//! Answers the calls by which ipcs(1) lists System V objects, with the objects of all nodes.
//!
//! A program asks for the highest index, and then for the object at each index. The indexes of the kernels overlap, so
//! this node has a table of its own. An object keeps its place there, because another program may be walking the table.
//! The status at an index is read when it is asked for, so a program sees its own changes.

use super::attachments::Attachments;
use super::requests::ListObjects;
use super::search::Search;
use dunlin_nest::Response;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::{LOOK_WITHIN, RequestHandlers};
use dunlin_proto::ids::Slot;
use dunlin_sys::ipc::listing::{ListCommand, ListQuery, ListedObject};
use dunlin_sys::ipc::{FIRST_CLUSTER_ID, ObjectKind, residue};
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::in_ipc;
use dunlin_tasks::calls::{Call, fail};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long the table tells which object is at an index. A question for the highest index always gets a new table.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// The most objects of a kind from one node. A kernel has no more indexes.
const MAX_OBJECTS: usize = 1 << 15;
const OTHERWISE: Response = fail(Errno::NOMEM);

/// The objects of the cluster, as this node lists them.
pub struct Listing {
    search: Arc<Search>,
    attachments: Arc<Attachments>,
    /// One for each kind.
    tables: [Mutex<Table>; 3],
}

#[derive(Default)]
struct Table {
    places: Vec<Option<ListedObject>>,
    /// When the nodes were asked, and when they had answered.
    gathered: Option<(Instant, Instant)>,
}

impl Table {
    fn update(&mut self, mut objects: BTreeMap<i32, ListedObject>) {
        for place in &mut self.places {
            *place = place.as_ref().and_then(|old| objects.remove(&old.id));
        }
        let mut new = objects.into_values();
        for place in self.places.iter_mut().filter(|place| place.is_none()) {
            *place = new.next();
        }
        self.places.extend(new.map(Some));
        while self.places.pop_if(|last| last.is_none()).is_some() {}
    }
}

impl Listing {
    pub fn new(search: Arc<Search>, attachments: Arc<Attachments>) -> Arc<Listing> {
        Arc::new(Listing {
            search,
            attachments,
            tables: Default::default(),
        })
    }

    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ListObjects { kind, only }| {
            this.own(kind, only).map_err(nest_failure)
        });
    }

    /// Answers a listing call from another thread. Returns any other call.
    pub fn take(self: &Arc<Self>, call: Call) -> Option<Call> {
        let Some(query) = ListQuery::of(call.nr, std::array::from_fn(|index| call.number(index))) else {
            return Some(call);
        };
        if let Ok(Some(_)) = call.ipc_arguments() {
            let this = self.clone();
            call.answer_by(OTHERWISE, move |call| {
                match this
                    .answer(query)
                    .and_then(|(value, output)| call.write(query.address, &output).map(|()| value))
                {
                    Ok(value) => Response::Value(value),
                    Err(error) => error.raw_os_error().map_or(OTHERWISE, Response::Errno),
                }
            });
        }
        None
    }

    /// The result of a call, and what it writes.
    fn answer(&self, query: ListQuery) -> io::Result<(i64, Vec<u8>)> {
        let called_at = Instant::now();
        let mut table = lock(&self.tables[query.kind as usize]);
        let is_fresh = table.gathered.is_some_and(|(_, at)| at.elapsed() < FRESH_FOR);
        if let (ListCommand::Status(index), true) = (query.command, is_fresh)
            && let Some(place) = table.places.get(index)
            // If the object is not found, it was removed or has moved. A new table tells which.
            && let Some(object) = self.present(query.kind, place.as_ref().ok_or(Errno::INVAL)?.id)
        {
            return Ok((object.id.into(), object.status));
        }
        // All callers that have waited for the lock share the next table.
        if table.gathered.is_none_or(|(asked_at, _)| asked_at <= called_at) {
            let asked_at = Instant::now();
            table.update(self.gather(query.kind)?);
            table.gathered = Some((asked_at, Instant::now()));
        }
        if let ListCommand::Status(index) = query.command {
            let object = table.places.get(index).cloned().flatten().ok_or(Errno::INVAL)?;
            return Ok((object.id.into(), object.status));
        }
        let objects: Vec<&ListedObject> = table.places.iter().flatten().collect();
        let summary = self.search.in_nest(|| query.summary(&objects))?;
        Ok((table.places.len().saturating_sub(1) as i64, summary))
    }

    fn own(&self, kind: ObjectKind, only: Option<i32>) -> io::Result<Vec<ListedObject>> {
        let mut all = Vec::new();
        for namespace in self.search.custody.namespaces() {
            all.extend(in_ipc(namespace.as_fd(), || ListedObject::all(kind, only))?);
        }
        Ok(all)
    }

    /// A list of `/proc/sysvipc` with the objects of all nodes.
    pub fn text(&self, kind: ObjectKind) -> io::Result<String> {
        let own = self.search.in_nest(|| kind.kernel_list())?;
        let mut text = format!("{}\n", own.lines().next().unwrap_or_default());
        for object in self.gather(kind)?.into_values() {
            let line = object
                .line
                .ok_or_else(|| io::Error::other("a node has listed an object without its line"))?;
            text.extend([&line, "\n"]);
        }
        Ok(text)
    }

    /// The present status of an object, from its maker or custodian, or else from this node.
    fn present(&self, kind: ObjectKind, id: i32) -> Option<ListedObject> {
        let (peers, modulus) = (&self.search.peers, self.search.modulus);
        let (maker, only) = (Slot(residue(id, modulus.0)), Some(id));
        let find =
            |objects: Vec<ListedObject>| objects.into_iter().find(|object| object.id == id && object.is_of(kind));
        let node = match kind {
            ObjectKind::Memory => maker,
            ObjectKind::Semaphores | ObjectKind::Queue => self.search.custody.custodian(maker).node,
        };
        let made = peers.ask_within(node, &ListObjects { kind, only }, LOOK_WITHIN);
        let mut object = made.ok().and_then(find).or_else(|| find(self.own(kind, only).ok()?))?;
        let may_be_segment = || maker != peers.own() || self.attachments.is_segment_here(id);
        if kind == ObjectKind::Memory
            && may_be_segment()
            && let Some(count) = self.attachments.count([id].into()).get(&id)
        {
            object.set_attachments(*count);
        }
        Some(object)
    }

    fn gather(&self, kind: ObjectKind) -> io::Result<BTreeMap<i32, ListedObject>> {
        let (peers, modulus) = (&self.search.peers, self.search.modulus);
        let mut all: BTreeMap<_, _> = self
            .own(kind, None)?
            .into_iter()
            .map(|object| (object.id, object))
            .collect();
        for (node, answer) in peers.ask_others(&ListObjects { kind, only: None }, LOOK_WITHIN) {
            if let Err(error) = &answer {
                tracing::warn!(%error, "a list of System V objects lacks those of a node");
            }
            for object in answer.into_iter().flatten().take(MAX_OBJECTS) {
                // Several nodes may have a replica of shared memory. The one that made it knows its creator.
                let is_preferred = !all.contains_key(&object.id) || residue(object.id, modulus.0) == node.0;
                if object.id >= FIRST_CLUSTER_ID as i32 && object.is_of(kind) && is_preferred {
                    all.insert(object.id, object);
                }
            }
        }
        if kind == ObjectKind::Memory {
            for (id, count) in self.attachments.count(all.keys().copied().collect()) {
                all.entry(id).and_modify(|object| object.set_attachments(count));
            }
        }
        Ok(all)
    }
}
