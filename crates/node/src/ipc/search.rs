//! Finds the object with a key or a name, so that the whole cluster has one at most.
//!
//! Only the kernels know which names exist. A name is looked up here first, and then on all living nodes. A node that
//! wants to make a name *reserves* it before it asks the others. So of two such nodes at least one sees the other's
//! reservation or object. The node with the higher slot gives way.
//!
//! The program's own call makes the object. So the kernel records the right creator, and a daemon's death cannot make
//! the object twice.

use super::requests::NameState;
use crate::calls::Call;
use crate::directory::Directory;
use crate::peers::{LOOK_WITHIN, PeerError, Request};
use dunlin_nest::Response;
use dunlin_process::tracee::injection::ERESTARTNOINTR;
use dunlin_proto::ids::Pid;
use dunlin_sys::ipc::ObjectKind;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::in_ipc;
use dunlin_sys::procfs::ProcDir;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// How long a call waits for another node that makes the same name.
pub const DECIDE_WITHIN: Duration = Duration::from_secs(30);
/// After this time, a silent node counts as not having the name. Otherwise no database could start while a daemon is down.
const SILENCE: Duration = Duration::from_secs(10);
/// How long a program may take to make its object after we have let it.
const CREATE_WITHIN: Duration = Duration::from_secs(5);
/// The pauses between two looks begin with the first, and double up to the longest.
const FIRST_PAUSE: Duration = Duration::from_micros(50);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// That by which programs find an object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectName {
    Key(ObjectKind, i32),
    Queue(Vec<u8>),
}

/// The searches of this node.
pub struct Search {
    pub directory: Arc<Directory>,
    namespace: File,
    reserved: Mutex<BTreeSet<ObjectName>>,
    /// The threads that are making objects, each with the id of its call, until it calls again.
    creators: Mutex<BTreeMap<Pid, u64>>,
}

pub struct Reservation<'a>(&'a Search, ObjectName);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        lock(&self.0.reserved).remove(&self.1);
    }
}

/// The result of a search.
pub enum Decision<'a, T> {
    Found(T),
    Fail(i32),
    Create(Reservation<'a>),
}

impl Search {
    pub fn new(directory: Arc<Directory>) -> io::Result<Arc<Search>> {
        Ok(Arc::new(Search {
            namespace: File::open(ProcDir::process(directory.nest.init_pid()).path("ns/ipc"))?,
            directory,
            reserved: Mutex::default(),
            creators: Mutex::default(),
        }))
    }

    /// Runs `act` in the nest's IPC namespace, on a thread of its own.
    pub fn in_nest<T: Send>(&self, act: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        in_ipc(self.namespace.as_fd(), act)
    }

    /// Notes that the caller has left its last call.
    pub fn note(&self, call: &Call) {
        lock(&self.creators).remove(&call.tid());
    }

    /// The state of a name on this node. `find` asks the kernel.
    pub fn state<T>(
        &self,
        name: &ObjectName,
        find: impl FnOnce() -> io::Result<Option<T>>,
    ) -> io::Result<NameState<T>> {
        // Read this first: a reservation ends only after its object exists.
        let is_reserved = lock(&self.reserved).contains(name);
        Ok(match find()? {
            Some(found) => NameState::Found(found),
            None if is_reserved => NameState::Reserved,
            None => NameState::Free,
        })
    }

    /// Sends `find` to this node and then to all others. `new` is the name, if the call may make it.
    pub fn decide<T: Send>(
        &self,
        call: &Call,
        find: &(impl Request<Reply = NameState<T>> + Sync),
        new: Option<ObjectName>,
    ) -> io::Result<Decision<'_, T>> {
        let Directory { peers, slot, .. } = &*self.directory;
        let (mut reservation, mut silent) = (None, None);
        let asked_at = Instant::now();
        for pause in pauses(DECIDE_WITHIN) {
            if let Some(name) = &new
                && reservation.is_none()
                && lock(&self.reserved).insert(name.clone())
            {
                reservation = Some(Reservation(self, name.clone()));
            }
            if let NameState::Found(found) = peers.ask(*slot, find).map_err(io::Error::other)? {
                return Ok(Decision::Found(found));
            }
            let mut is_contested = false;
            silent = None;
            for (node, state) in peers.ask_others(find, LOOK_WITHIN) {
                match state {
                    Ok(NameState::Found(found)) => return Ok(Decision::Found(found)),
                    Ok(NameState::Reserved) if node < *slot => reservation = None,
                    Ok(NameState::Reserved) => is_contested = true,
                    Ok(NameState::Free) | Err(PeerError::NotUnderstood { .. }) => {}
                    Err(error) if asked_at.elapsed() > SILENCE => {
                        tracing::warn!(%error, "a key or a name may exist twice")
                    }
                    Err(error) => silent = Some(error),
                }
            }
            if silent.is_none() && new.is_none() {
                return Ok(Decision::Fail(Errno::NOENT.raw_os_error()));
            }
            if let Some(reservation) = reservation.take_if(|_| silent.is_none() && !is_contested) {
                return Ok(Decision::Create(reservation));
            }
            if call.is_interrupted()? {
                return Ok(Decision::Fail(ERESTARTNOINTR));
            }
            thread::sleep(pause);
        }
        Err(silent.map_or(io::ErrorKind::TimedOut.into(), io::Error::other))
    }

    /// Lets the call make its object, and waits until it has done so or has failed.
    pub fn create(&self, call: Call, is_made: impl Fn() -> io::Result<bool>) -> io::Result<()> {
        /// No call takes so many clock ticks of processor time.
        const TICKS: u64 = 3;
        let (proc, tid, id) = (&self.directory.proc, call.tid(), call.id());
        let Some((_, before)) = proc.activity(tid)? else {
            return Ok(());
        };
        lock(&self.creators).insert(tid, id);
        call.answer(Response::Continue);
        // The answer has woken the thread, and the call has no interruptible sleep.
        let is_in_call = |(state, ticks)| matches!(state, 'R' | 'D') && ticks < before + TICKS;
        let wait = || {
            for pause in pauses(CREATE_WITHIN) {
                // A thread that waits in its next call looks like one that is still in this call, if it has a signal.
                let has_called_again = lock(&self.creators).get(&tid) != Some(&id);
                if has_called_again || is_made()? || !proc.activity(tid)?.is_some_and(is_in_call) {
                    return Ok(());
                }
                thread::sleep(pause);
            }
            tracing::warn!(%tid, "a thread does not run: other nodes may not find the IPC object that it makes");
            Ok(())
        };
        let waited = wait();
        lock(&self.creators).retain(|_, other| *other != id);
        waited
    }
}

/// Growing pauses, until the time is over.
pub fn pauses(within: Duration) -> impl Iterator<Item = Duration> {
    let deadline = Instant::now() + within;
    std::iter::successors(Some(FIRST_PAUSE), move |pause| {
        (Instant::now() < deadline).then(|| LONGEST_PAUSE.min(*pause * 2))
    })
}
