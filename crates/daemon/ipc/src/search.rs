//! Finds the object with a key or a name, so that the whole cluster has one at most ([`dunlin_cluster::search`]).
//!
//! The program's own call makes the object. So the kernel records the right creator, and a daemon's death cannot make
//! the object twice.

use super::requests::NameState;
use crate::custody::{Custody, Lookup};
use dunlin_cluster::search::{Answer, Rules, Verdict};
use dunlin_nest::Response;
use dunlin_peers::Peers;
use dunlin_peers::{LOOK_WITHIN, Request};
use dunlin_process::tracee::injection::ERESTARTNOINTR;
use dunlin_proto::ids::Modulus;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::ipc::ObjectKind;
use dunlin_sys::mutex::lock;
use dunlin_sys::namespace::in_ipc;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Call;
use dunlin_tasks::calls::search::{Rounds, Searches};
use dunlin_tasks::processes::NestProc;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// How long a call waits for another node that makes the same name.
pub const DECIDE_WITHIN: Duration = Rules::IPC.timeout;
/// How long a program may take to make its object after we have let it.
const CREATE_WITHIN: Duration = Duration::from_secs(5);

/// That by which programs find an object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectName {
    Key(ObjectKind, i32),
    Queue(Vec<u8>),
}

/// The searches of this node.
pub struct Search {
    pub peers: Arc<Peers>,
    pub modulus: Modulus,
    proc: Arc<NestProc>,
    pub custody: Arc<Custody>,
    searches: Searches<ObjectName>,
    /// The threads that are making objects, each with the id of its call, until it calls again.
    creators: Mutex<BTreeMap<Pid, u64>>,
}

/// The result of a search.
pub enum Decision<'a, T> {
    Found(T),
    Fail(i32),
    /// The name is reserved until this is dropped.
    Create(Rounds<'a, ObjectName>),
}

impl Search {
    pub fn new(tasks: &Tasks, custody: Arc<Custody>) -> Arc<Search> {
        Arc::new(Search {
            custody,
            searches: Searches::new(tasks.peers.own()),
            peers: tasks.peers.clone(),
            modulus: Modulus(tasks.config.modulus),
            proc: tasks.proc.clone(),
            creators: Mutex::default(),
        })
    }

    /// Runs `act` in the nest's IPC namespace, on a thread of its own.
    pub fn in_nest<T: Send>(&self, act: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        in_ipc(self.custody.nest.as_fd(), act)
    }

    /// Notes that the caller has left its last call.
    pub fn note(&self, call: &Call) {
        lock(&self.creators).remove(&call.tid());
    }

    /// The state of a name on this node. `find` asks the kernel, in the namespace of one maker.
    pub fn state<T>(
        &self,
        name: &ObjectName,
        epochs: u64,
        find: impl Fn(Slot, BorrowedFd<'_>) -> io::Result<Option<T>>,
    ) -> io::Result<NameState<T>> {
        let is_reserved = self.searches.is_reserved(name);
        let lookup = match name {
            ObjectName::Key(ObjectKind::Memory, _) => {
                find(self.peers.own(), self.custody.nest.as_fd())?.map_or(Lookup::Absent, Lookup::Found)
            }
            ObjectName::Key(..) | ObjectName::Queue(_) => self.custody.find(epochs, find)?,
        };
        Ok(match lookup {
            Lookup::Found(found) => NameState::Found(found),
            Lookup::Unsure => NameState::Unsure,
            Lookup::Absent if is_reserved => NameState::Reserved,
            Lookup::Absent => NameState::Free,
        })
    }

    /// Sends a request to this node and then to all others. `request` gets [`Custody::epochs`].
    /// `new` is the name, if the call may make it.
    pub fn decide<T: Send, R: Request<Reply = NameState<T>> + Sync>(
        &self,
        call: &Call,
        request: impl Fn(u64) -> R,
        new: Option<ObjectName>,
    ) -> io::Result<Decision<'_, T>> {
        let (peers, slot) = (&self.peers, &self.peers.own());
        let mut rounds = self.searches.begin(Rules::IPC, new);
        loop {
            let (find, mut answers) = (&request(self.custody.epochs()), Vec::new());
            match peers.ask(*slot, find).map_err(io::Error::other)? {
                NameState::Found(found) => return Ok(Decision::Found(found)),
                NameState::Unsure => answers.push((*slot, Answer::Busy)),
                NameState::Reserved | NameState::Free => {}
            }
            for (node, state) in peers.ask_others(find, LOOK_WITHIN) {
                let answer = match state {
                    Ok(NameState::Found(found)) => return Ok(Decision::Found(found)),
                    Ok(NameState::Unsure) => Answer::Busy,
                    Ok(NameState::Reserved) => Answer::Reserved,
                    Ok(NameState::Free) => Answer::Free,
                    Err(_) => Answer::Silent,
                };
                answers.push((node, answer));
            }
            let verdict = rounds.decide(&answers);
            if let (Some(_), Some((node, _))) = (verdict, answers.iter().find(|(_, said)| *said == Answer::Silent)) {
                tracing::warn!(silent = peers.name(*node), "a key or a name may exist twice");
            }
            match verdict {
                Some(Verdict::Absent) => return Ok(Decision::Fail(Errno::NOENT.raw_os_error())),
                Some(Verdict::Create) => return Ok(Decision::Create(rounds)),
                Some(Verdict::TimedOut) => return Err(io::ErrorKind::TimedOut.into()),
                None if call.is_interrupted()? => return Ok(Decision::Fail(ERESTARTNOINTR)),
                None => {}
            }
        }
    }

    /// Lets the call make its object, and waits until it has done so or has failed.
    pub fn create(&self, call: Call, is_made: impl Fn() -> io::Result<bool>) -> io::Result<()> {
        /// No call takes so many clock ticks of processor time.
        const TICKS: u64 = 3;
        let (proc, tid, id) = (&self.proc, call.tid(), call.id());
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
    std::iter::successors(Some(Rules::IPC.first_pause), move |pause| {
        (Instant::now() < deadline).then(|| Rules::IPC.longest_pause.min(*pause * 2))
    })
}
