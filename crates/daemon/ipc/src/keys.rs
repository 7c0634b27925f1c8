//! Answers semget(2), msgget(2) and shmget(2): finds the object with a key, or chooses the id of a new one.

use super::requests::{FindKey, NameState};
use super::search::{Decision, ObjectName, Search};
use dunlin_nest::Response;
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::nest_failure;
use dunlin_proto::ids::Slot;
use dunlin_sys::ipc::{FIRST_CLUSTER_ID, KeyQuery, NextId, ObjectKind, cluster_id};
use dunlin_sys::namespace::in_ipc;
use dunlin_tasks::calls::{Call, fail};
use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The keys and ids of this node.
pub struct Keys {
    search: Arc<Search>,
    /// Counts the ids. It begins at random, so that a new daemon or nest does not repeat the last ones.
    count: AtomicU32,
}

impl Keys {
    pub fn new(search: Arc<Search>) -> Arc<Keys> {
        Arc::new(Keys {
            search,
            count: AtomicU32::new(dunlin_sys::random() as u32),
        })
    }

    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |keys, from, find: FindKey| {
            keys.state(from, &find).map_err(nest_failure)
        });
    }

    /// Answers a call from another thread.
    pub fn take(self: &Arc<Self>, call: Call) {
        self.search.note(&call);
        let (Ok(Some(arguments)), Ok(sender)) = (call.ipc_arguments(), call.sender()) else {
            return;
        };
        let Some(query) = KeyQuery::of(call.nr, arguments) else {
            return;
        };
        let keys = self.clone();
        call.pass_on(sender.who.uid, fail(Errno::NOMEM), move |call| {
            if let Err(error) = keys.answer(call, query) {
                tracing::warn!(pid = %sender.process, ?query, %error, "a program gets no System V object");
            }
        });
    }

    fn answer(&self, call: Call, query: KeyQuery) -> io::Result<()> {
        if query.is_private() {
            return self.create(call, query.kind);
        }
        let rights = call.rights()?;
        let find = |epochs| FindKey {
            query,
            rights: rights.clone(),
            epochs,
        };
        let new = query.may_create().then_some(ObjectName::Key(query.kind, query.key));
        match self.search.decide(&call, find, new)? {
            Decision::Found(result) => call.answer(Response::Value(result)),
            Decision::Fail(errno) => call.answer(Response::Errno(errno)),
            Decision::Create(_reservation) => self.create(call, query.kind)?,
        }
        Ok(())
    }

    fn state(&self, from: Slot, FindKey { query, rights, epochs }: &FindKey) -> io::Result<NameState<i64>> {
        // A 32-bit program makes ids that would mean other objects on other nodes.
        let is_usable = |id: &i64| from == self.search.peers.own() || !(0..FIRST_CLUSTER_ID.into()).contains(id);
        self.search
            .state(&ObjectName::Key(query.kind, query.key), *epochs, |_, namespace| {
                in_ipc(namespace, || {
                    rights.assume()?;
                    Ok(query.find().filter(is_usable))
                })
            })
    }

    fn create(&self, call: Call, kind: ObjectKind) -> io::Result<()> {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let id = cluster_id(kind, (self.search.modulus.0, self.search.peers.own().0), count);
        self.search.in_nest(|| {
            let next = NextId::set(kind, id)?;
            self.search.create(call, || next.is_taken())
        })
    }
}
