//! Answers semget(2), msgget(2) and shmget(2): a key has one object in the whole cluster.
//!
//! Only the kernels know which keys exist. A key is looked up here first, and then on all living nodes. A node that
//! wants to make a key *reserves* it before it asks the others. So of two such nodes at least one sees the other's
//! reservation or object. The node with the higher slot gives way.
//!
//! The program's own call makes the object; we only choose its id. So the kernel records the right creator, and a
//! daemon's death cannot make the object twice.

use crate::calls::Call;
use crate::directory::Directory;
use crate::failure::nest_failure;
use crate::peers::{LOOK_WITHIN, PeerError, Request, Services};
use dunlin_nest::Response;
use dunlin_process::tracee::injection::ERESTARTNOINTR;
use dunlin_proto::ids::Pid;
use dunlin_sys::ipc::{FIRST_CLUSTER_ID, KeyQuery, NextId, ObjectKind, cluster_id};
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::in_ipc;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::rights::Rights;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// How long a call waits for another node that makes the same key.
const DECIDE_WITHIN: Duration = Duration::from_secs(30);
/// After this time, a silent node counts as not having the key. Otherwise no database could start while a daemon is down.
const SILENCE: Duration = Duration::from_secs(10);
/// How long a program may take to make its object after we have let it.
const CREATE_WITHIN: Duration = Duration::from_secs(5);
/// The pauses between two looks begin with the first, and double up to the longest.
const FIRST_PAUSE: Duration = Duration::from_micros(50);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// Asks a node for the object with a key.
#[derive(Debug, Serialize, Deserialize)]
struct FindKey {
    query: KeyQuery,
    rights: Rights,
}

impl Request for FindKey {
    const NAME: &'static str = "ipc key";
    type Reply = KeyState;
}

#[derive(Debug, Serialize, Deserialize)]
enum KeyState {
    /// The call has this result: an id, or a negated error number.
    Found(i64),
    /// The node may be about to make the object.
    Reserved,
    Free,
}

/// The keys and ids of this node.
pub struct Keys {
    directory: Arc<Directory>,
    namespace: File,
    reserved: Mutex<BTreeSet<(ObjectKind, i32)>>,
    /// The thread that was last allowed to make an object of each kind, until it calls again.
    creators: Mutex<BTreeMap<ObjectKind, Pid>>,
    /// Counts the ids. It begins at random, so that a new daemon or nest does not repeat the last ones.
    count: AtomicU32,
}

struct Reservation<'a>(&'a Keys, (ObjectKind, i32));

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        lock(&self.0.reserved).remove(&self.1);
    }
}

enum Decision<'a> {
    Answer(Response),
    Create(Option<Reservation<'a>>),
}

impl Keys {
    pub fn new(directory: Arc<Directory>) -> io::Result<Arc<Keys>> {
        Ok(Arc::new(Keys {
            namespace: File::open(ProcDir::process(directory.nest.init_pid()).path("ns/ipc"))?,
            directory,
            reserved: Mutex::default(),
            creators: Mutex::default(),
            count: AtomicU32::new(dunlin_sys::random() as u32),
        }))
    }

    pub fn serve(self: &Arc<Self>, services: &mut Services) {
        services.add(self, |keys, _, find: FindKey| keys.state(&find).map_err(nest_failure));
    }

    /// Answers a call from another thread.
    pub fn take(self: &Arc<Self>, call: Call) {
        lock(&self.creators).retain(|_, tid| *tid != call.tid());
        let (Ok(Some(arguments)), Ok(sender)) = (call.ipc_arguments(), call.sender()) else {
            return;
        };
        let Some(query) = KeyQuery::of(call.nr, arguments) else {
            return;
        };
        let keys = self.clone();
        call.pass_on(
            sender.who.uid,
            Response::Errno(Errno::NOMEM.raw_os_error()),
            move |call| {
                if let Err(error) = keys.answer(call, query) {
                    tracing::warn!(pid = %sender.process, ?query, %error, "a program gets no System V object");
                }
            },
        );
    }

    fn answer(&self, call: Call, query: KeyQuery) -> io::Result<()> {
        match self.decide(&call, query)? {
            Decision::Answer(response) => call.answer(response),
            Decision::Create(_reservation) => self.create(call, query.kind)?,
        }
        Ok(())
    }

    fn state(&self, FindKey { query, rights }: &FindKey) -> io::Result<KeyState> {
        // The ids of an older nest mean nothing on other nodes.
        if !self.directory.nest.shares_objects() {
            return Ok(KeyState::Free);
        }
        // Read this first: a reservation ends only after its object exists.
        let is_reserved = lock(&self.reserved).contains(&(query.kind, query.key));
        let found = in_ipc(self.namespace.as_fd(), || {
            rights.assume()?;
            Ok(query.find())
        })?;
        Ok(match found {
            Some(result) => KeyState::Found(result),
            None if is_reserved => KeyState::Reserved,
            None => KeyState::Free,
        })
    }

    fn decide(&self, call: &Call, query: KeyQuery) -> io::Result<Decision<'_>> {
        if query.is_private() {
            return Ok(Decision::Create(None));
        }
        let find = FindKey {
            query,
            rights: call.rights()?,
        };
        let (mut reservation, mut silent) = (None, None);
        let asked_at = Instant::now();
        for pause in pauses(DECIDE_WITHIN) {
            let name = (query.kind, query.key);
            if query.may_create() && reservation.is_none() && lock(&self.reserved).insert(name) {
                reservation = Some(Reservation(self, name));
            }
            if let KeyState::Found(result) = self.state(&find)? {
                return Ok(Decision::Answer(Response::Value(result)));
            }
            let mut is_contested = false;
            silent = None;
            for (node, state) in self.directory.peers.ask_others(&find, LOOK_WITHIN) {
                match state {
                    // Such an id would mean another object here. A 32-bit program has made it.
                    Ok(KeyState::Found(id)) if (0..FIRST_CLUSTER_ID.into()).contains(&id) => {}
                    Ok(KeyState::Found(result)) => return Ok(Decision::Answer(Response::Value(result))),
                    Ok(KeyState::Reserved) if node < self.directory.slot => reservation = None,
                    Ok(KeyState::Reserved) => is_contested = true,
                    Ok(KeyState::Free) | Err(PeerError::NotUnderstood { .. }) => {}
                    Err(error) if asked_at.elapsed() > SILENCE => tracing::warn!(%error, "a key may exist twice"),
                    Err(error) => silent = Some(error),
                }
            }
            if silent.is_none() && !query.may_create() {
                return Ok(Decision::Answer(Response::Errno(Errno::NOENT.raw_os_error())));
            }
            if silent.is_none() && !is_contested && reservation.is_some() {
                return Ok(Decision::Create(reservation));
            }
            if call.is_interrupted()? {
                return Ok(Decision::Answer(Response::Errno(ERESTARTNOINTR)));
            }
            thread::sleep(pause);
        }
        Err(silent.map_or(io::ErrorKind::TimedOut.into(), io::Error::other))
    }

    /// Lets the call make its object, and waits until it has done so or has failed.
    fn create(&self, call: Call, kind: ObjectKind) -> io::Result<()> {
        /// No call takes so many clock ticks of processor time.
        const TICKS: u64 = 3;
        let directory = &self.directory;
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let id = cluster_id(kind, (directory.modulus.0, directory.slot.0), count);
        let tid = call.tid();
        in_ipc(self.namespace.as_fd(), || {
            let next = NextId::set(kind, id)?;
            let Some((_, before)) = directory.proc.activity(tid)? else {
                return Ok(());
            };
            lock(&self.creators).insert(kind, tid);
            call.answer(Response::Continue);
            // The answer has woken the thread, and the call has no interruptible sleep.
            let is_in_call = |(state, ticks)| matches!(state, 'R' | 'D') && ticks < before + TICKS;
            for pause in pauses(CREATE_WITHIN) {
                // A thread that waits in its next call looks like one that is still in this call, if it has a signal.
                let has_called_again = lock(&self.creators).get(&kind) != Some(&tid);
                if has_called_again || next.is_taken()? || !directory.proc.activity(tid)?.is_some_and(is_in_call) {
                    return Ok(());
                }
                thread::sleep(pause);
            }
            tracing::warn!(%tid, "a thread does not run: other nodes may not find the System V object that it makes");
            Ok(())
        })
    }
}

/// Growing pauses, until the time is over.
fn pauses(within: Duration) -> impl Iterator<Item = Duration> {
    let deadline = Instant::now() + within;
    std::iter::successors(Some(FIRST_PAUSE), move |pause| {
        (Instant::now() < deadline).then(|| LONGEST_PAUSE.min(*pause * 2))
    })
}
