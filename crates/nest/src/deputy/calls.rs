//! The calls that the deputy makes, and their results.
//!
//! Each call has a thread with the caller's rights, which blocks in the kernel like a local caller. The result stays
//! until the caller's next call, or until the daemon releases it. So any daemon may ask for it again.

mod adjustments;
mod handover;

use super::lists::{self, UndoList, Worker};
use super::messages::{
    CallProgress, CallerState, DeputyClients, FromDeputy, IpcSpace, RemoteCall, RemoteOperation, Ticket, ToDeputy,
};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::ipc::mqueue::{self, saved::SavedQueue};
use dunlin_sys::ipc::operation::{Operation, Returned};
use dunlin_sys::mutex::{IgnorePoison, lock};
use dunlin_sys::namespace::in_ipc;
use rustix::io::Errno;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A call that takes longer counts as blocked. An interruption is repeated after the same time.
const MOMENT: Duration = Duration::from_millis(1);
/// How long a request waits for calls to return.
const LONGEST_WAIT: Duration = Duration::from_secs(1);
/// The most calls and undo lists of one user. Further calls fail with ENOMEM.
const MAX_PER_USER: usize = 2048;
/// For so many threads the last ticket is remembered.
const MAX_THREADS: usize = 64 << 10;
/// Tickets that are further apart are from different nests.
const SAME_NEST: u64 = 1 << 40;

type Key = (Slot, Ticket);
type Guard<'a> = MutexGuard<'a, State>;

/// All that the deputy knows.
#[derive(Default)]
pub struct Table {
    state: Mutex<State>,
    returned: Condvar,
}

#[derive(Default)]
struct State {
    calls: BTreeMap<Key, Made>,
    lists: BTreeMap<(IpcSpace, Pid), UndoList>,
    /// No call is made in these spaces, and no list is applied.
    paused: BTreeSet<IpcSpace>,
    workers: BTreeMap<IpcSpace, Worker>,
    /// The id of each thread's last ticket. A request that comes late must not make its call again.
    last: BTreeMap<(Slot, Pid), u64>,
    /// The keys of `last`, oldest first.
    threads: VecDeque<(Slot, Pid)>,
}

struct Made {
    user: u32,
    /// `None` for a call on shared memory.
    space: Option<IpcSpace>,
    stage: Stage,
    /// Whether the caller's node has heard `Blocked`, and nothing since.
    is_awaited: bool,
    /// Tells the call's thread to give back what it has taken. `None` after a pause.
    give_back: Option<Sender<()>>,
}

enum Stage {
    Starting,
    Running { tid: i32 },
    Returned { result: Returned, is_fetched: bool },
}

impl State {
    fn worker(&mut self, space: IpcSpace) -> Worker {
        self.workers.entry(space).or_default().clone()
    }

    fn is_running(&self, key: Key) -> bool {
        self.calls
            .get(&key)
            .is_some_and(|made| !matches!(made.stage, Stage::Returned { .. }))
    }

    /// Notes a ticket. Returns whether it is newer than all others of its thread.
    fn admit(&mut self, (node, ticket): Key) -> bool {
        let thread = (node, ticket.tid);
        let is_old = self
            .last
            .get(&thread)
            .is_some_and(|last| last.wrapping_sub(ticket.id) < SAME_NEST);
        if is_old || self.calls.contains_key(&(node, ticket)) {
            return false;
        }
        if self.last.insert(thread, ticket.id).is_none() {
            self.threads.push_back(thread);
        }
        if self.threads.len() > MAX_THREADS
            && let Some(oldest) = self.threads.pop_front()
        {
            self.last.remove(&oldest);
        }
        true
    }
}

impl Table {
    /// Carries out a request. `fd` is the descriptor that came with it.
    pub fn answer(self: &Arc<Self>, request: ToDeputy, fd: Option<OwnedFd>) -> io::Result<FromDeputy> {
        let needed = || fd.as_ref().map(AsFd::as_fd).ok_or(Errno::BADF);
        Ok(match request {
            ToDeputy::Call(node, call) => FromDeputy::Progress(self.call(IpcSpace::Nest, node, *call, fd)),
            ToDeputy::CallIn(space, node, call) => FromDeputy::Progress(match call.operation {
                // The threads that this one starts inherit its namespace.
                RemoteOperation::SystemV(_) => in_ipc(needed()?, || Ok(self.call(space, node, *call, None)))?,
                RemoteOperation::Queue(..) => self.call(space, node, *call, fd),
            }),
            ToDeputy::Await(node) => FromDeputy::Woken(self.woken(node)),
            ToDeputy::Probe(pid) => FromDeputy::Adjusted(self.list_of(pid).and_then(|list| list.adjusted())),
            ToDeputy::AddList(by, list) => self.add_list(by, list).map(|()| FromDeputy::Done)?,
            ToDeputy::ReadList(pid) => FromDeputy::List(self.read_list(pid)?),
            ToDeputy::ClearList(pid) => self.clear_list(pid).map(|()| FromDeputy::Done)?,
            ToDeputy::Release(ended) => FromDeputy::Left(self.release(ended)),
            ToDeputy::Ping => FromDeputy::Done,
            ToDeputy::Pause(space) => FromDeputy::Paused(self.pause(space)?),
            ToDeputy::SaveQueue => {
                // The daemon may give up and resume. No call must find the queue half empty.
                let _state = lock(&self.state);
                FromDeputy::Queue(SavedQueue::of(needed()?)?)
            }
            ToDeputy::Adopt(space, saved) => {
                in_ipc(needed()?, || self.adopt(space, saved))?;
                FromDeputy::Done
            }
            ToDeputy::Resume(space) => {
                lock(&self.state).paused.remove(&space);
                FromDeputy::Done
            }
            ToDeputy::Discard(space) => {
                self.discard(space);
                FromDeputy::Done
            }
        })
    }

    fn call(self: &Arc<Self>, space: IpcSpace, node: Slot, call: RemoteCall, queue: Option<OwnedFd>) -> CallProgress {
        let (key, caller) = ((node, call.ticket), call.caller);
        if let Some(count) = call.operation.system_v().and_then(Operation::missing_values) {
            return CallProgress::NeedsValues(count);
        }
        let mut state = lock(&self.state);
        if state.paused.contains(&space) && !call.operation.is_on_memory() {
            return CallProgress::Blocked;
        }
        let before = state
            .last
            .get(&(node, call.ticket.tid))
            .map(|id| Ticket { id: *id, ..call.ticket });
        if state.admit(key) && caller != CallerState::Killed {
            let started = self.start(&mut state, space, key, call, queue);
            if let Some(before) = before {
                state = self.close(state, (node, before), false);
            }
            if started.is_err() {
                return CallProgress::Done(Errno::NOMEM.into());
            }
        }
        state = match caller {
            CallerState::Waiting => self.wait(state, MOMENT, |state| state.is_running(key)),
            CallerState::Interrupted => self.interrupt(state, key),
            CallerState::Killed => self.close(state, key, true),
        };
        // A caller that still waits for a closed call is on a node that was called dead.
        let Some(made) = state.calls.get_mut(&key) else {
            return CallProgress::Done(Errno::IDRM.into());
        };
        match &mut made.stage {
            Stage::Starting | Stage::Running { .. } => {
                made.is_awaited = true;
                CallProgress::Blocked
            }
            Stage::Returned { result, is_fetched } => {
                (*is_fetched, made.is_awaited) = (true, false);
                CallProgress::Done(result.clone())
            }
        }
    }

    fn start(
        self: &Arc<Self>,
        state: &mut State,
        space: IpcSpace,
        key: Key,
        call: RemoteCall,
        queue: Option<OwnedFd>,
    ) -> io::Result<()> {
        let (user, pid) = (call.rights.user, call.pid);
        let undo_set = call
            .operation
            .system_v()
            .filter(|operation| operation.has_undo())
            .map(Operation::id);
        let users = state
            .calls
            .values()
            .map(|made| made.user)
            .chain(state.lists.values().map(|list| list.user));
        if users.filter(|other| *other == user).count() >= MAX_PER_USER {
            return Err(Errno::NOMEM.into());
        }
        let (table, (give_back, order)) = (self.clone(), channel());
        let (worker, of_list, is_on_memory) = (state.worker(space), state.worker(space), call.operation.is_on_memory());
        let work = move || {
            table.make(key, &call, queue.as_ref(), &order);
            lists::retire(worker);
        };
        match (undo_set, state.lists.entry((space, pid))) {
            (None, _) => lists::spawn(work)?,
            (Some(set), Entry::Occupied(list)) => list.into_mut().spawn_on(set, work)?,
            (Some(set), Entry::Vacant(place)) => place.insert(UndoList::new(user, of_list)?).spawn_on(set, work)?,
        }
        state.calls.insert(
            key,
            Made {
                user,
                space: (!is_on_memory).then_some(space),
                stage: Stage::Starting,
                is_awaited: false,
                give_back: Some(give_back),
            },
        );
        Ok(())
    }

    /// The thread of a call.
    fn make(&self, key: Key, call: &RemoteCall, queue: Option<&OwnedFd>, give_back: &Receiver<()>) {
        let enter = |stage| lock(&self.state).calls.get_mut(&key).map(|made| made.stage = stage);
        enter(Stage::Running {
            tid: rustix::thread::gettid().as_raw_nonzero().get(),
        });
        let execute = |operation: &RemoteOperation| match (operation, queue) {
            (RemoteOperation::SystemV(operation), _) => operation.execute(),
            (RemoteOperation::Queue(_, operation), Some(queue)) => operation.execute(queue.as_fd()),
            (RemoteOperation::Queue(..), None) => Errno::BADF.into(),
        };
        let prepared = match call.operation {
            RemoteOperation::SystemV(_) => call.rights.assume(),
            // The rights were checked when the queue was opened.
            RemoteOperation::Queue(..) => mqueue::become_anonymous(),
        };
        let result = prepared.map_or(Errno::ACCESS.into(), |()| execute(&call.operation));
        let reverse = match &call.operation {
            RemoteOperation::SystemV(operation) => operation.reverse(&result).map(RemoteOperation::SystemV),
            RemoteOperation::Queue(id, operation) => {
                operation.reverse(&result).map(|send| RemoteOperation::Queue(*id, send))
            }
        };
        enter(Stage::Returned {
            result,
            is_fetched: false,
        });
        self.returned.notify_all();
        if let Some(reverse) = reverse
            && give_back.recv().is_ok()
            && execute(&reverse).value < 0
        {
            let (pid, id) = (call.pid, reverse.system_v().map(Operation::id));
            let object = id.map_or("a POSIX message queue".into(), |id| format!("object {id}"));
            // There is nobody else to tell.
            let _ = writeln!(
                io::stderr(),
                "dunlin deputy: {object} does not take back what killed process {pid} got"
            );
        }
    }

    /// Makes a call return. A signal has no effect before the thread sleeps, so it is repeated.
    fn interrupt<'a>(&self, mut state: Guard<'a>, key: Key) -> Guard<'a> {
        let deadline = Instant::now() + LONGEST_WAIT;
        while state.is_running(key) && Instant::now() < deadline {
            if let Some(Stage::Running { tid }) = state.calls.get(&key).map(|made| &made.stage) {
                dunlin_sys::interruption::send(*tid);
            }
            state = self.wait(state, MOMENT, |state| state.is_running(key));
        }
        state
    }

    /// Forgets a call for which nobody waits any more. If it does not return in time, a later release closes it.
    fn close<'a>(&self, state: Guard<'a>, key: Key, is_killed: bool) -> Guard<'a> {
        let mut state = self.interrupt(state, key);
        if !state.is_running(key)
            && let Some(made) = state.calls.remove(&key)
            && (is_killed || matches!(made.stage, Stage::Returned { is_fetched: false, .. }))
        {
            // The thread has ended if there is nothing to give back.
            let _ = made.give_back.map(|order| order.send(()));
        }
        state
    }

    fn woken(&self, node: Slot) -> Vec<Ticket> {
        let mut woken = Vec::new();
        drop(self.wait(lock(&self.state), LONGEST_WAIT, |state| {
            for ((from, ticket), made) in &mut state.calls {
                if *from == node && made.is_awaited && matches!(made.stage, Stage::Returned { .. }) {
                    made.is_awaited = false;
                    woken.push(*ticket);
                }
            }
            woken.is_empty()
        }));
        woken
    }

    fn release(&self, ended: DeputyClients) -> DeputyClients {
        let mut state = lock(&self.state);
        for key in ended.calls {
            state = self.close(state, key, false);
        }
        let State { lists, paused, .. } = &mut *state;
        lists.retain(|(space, pid), _| paused.contains(space) || !ended.processes.contains(pid));
        DeputyClients {
            calls: state.calls.keys().copied().collect(),
            processes: state.lists.keys().map(|(_, pid)| *pid).collect(),
        }
    }

    fn wait<'a>(&self, state: Guard<'a>, at_most: Duration, goes_on: impl FnMut(&mut State) -> bool) -> Guard<'a> {
        self.returned
            .wait_timeout_while(state, at_most, goes_on)
            .ignore_poison()
            .0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_ticket_is_not_admitted_but_one_of_a_new_nest_is() {
        let mut state = State::default();
        let admitted =
            [u64::MAX, u64::MAX, 3, u64::MAX, 1 << 63].map(|id| state.admit((Slot(1), Ticket { tid: Pid(129), id })));
        assert_eq!(admitted, [true, false, true, false, true]);
    }
}
