//! Sends a call on a System V object to the node that has the object, and answers it with the result.
//!
//! A call is sent again and again until it has a result. Its ticket keeps it from being made twice, so nothing needs to
//! be stored here for the next daemon.
//!
//! A call that blocks is *parked* and has no thread. It is sent again when its node reports that it has returned, when
//! its caller has a signal or was killed, and after some time in any case.

use super::requests::{AwaitCalls, CheckClients, ClientStates, MakeCall};
use crate::calls::Call;
use crate::directory::Directory;
use crate::failure::nest_failure;
use crate::peers::{PeerError, Services};
use dunlin_nest::Response;
use dunlin_nest::proxy::messages::{CallProgress, CallerState, RemoteCall, Ticket};
use dunlin_nest::tasks::has_ended;
use dunlin_proto::ids::Slot;
use dunlin_sys::ipc::operation::{Operation, Returned};
use dunlin_sys::ipc::residue;
use dunlin_sys::mutex::lock;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// How often parked callers are checked for signals. With many callers, the checks take a tenth of the time at most.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// When a blocked call is sent again. The report that it has returned may be lost with a daemon.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// When a call is sent again that got no answer.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The kernel turns this into EINTR if a signal handler runs, and repeats the call otherwise.
const ERESTARTNOHAND: i64 = 514;
/// The answer if this daemon cannot serve a call.
const OTHERWISE: Response = Response::Errno(Errno::NOMEM.raw_os_error());

/// The calls of this node's programs on objects of other nodes.
pub struct Forwarder {
    directory: Arc<Directory>,
    /// The calls that are being served, and whether each was reported as returned.
    open: Mutex<BTreeMap<Ticket, bool>>,
    parked: Mutex<BTreeMap<Ticket, Parked>>,
    has_parked: Condvar,
    /// The nodes for whose reports a thread waits.
    awaited: Mutex<BTreeSet<Slot>>,
}

/// A call on its way.
struct Errand {
    forwarder: Arc<Forwarder>,
    request: MakeCall,
    /// The real user of the caller.
    uid: u32,
    /// The nodes that may have the object. The last one is being asked.
    nodes: Vec<Slot>,
    /// The error if none has it.
    if_absent: Errno,
}

impl Drop for Errand {
    fn drop(&mut self) {
        lock(&self.forwarder.open).remove(&self.request.call.ticket);
    }
}

struct Parked {
    call: Call,
    errand: Errand,
    until: Instant,
}

impl Forwarder {
    pub fn new(directory: Arc<Directory>) -> Arc<Forwarder> {
        Arc::new(Forwarder {
            directory,
            open: Mutex::default(),
            parked: Mutex::default(),
            has_parked: Condvar::new(),
            awaited: Mutex::default(),
        })
    }

    /// Starts the thread that watches parked calls.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        let weak = Arc::downgrade(self);
        let watch = move || {
            while let Some(this) = weak.upgrade() {
                drop(
                    this.has_parked
                        .wait_timeout_while(lock(&this.parked), ASK_AGAIN_AFTER, |all| all.is_empty()),
                );
                let began = Instant::now();
                this.look();
                thread::sleep((began.elapsed() * 9).clamp(LOOK_EVERY, ASK_AGAIN_AFTER));
            }
        };
        thread::Builder::new().name("ipc parked".into()).spawn(watch).map(drop)
    }

    pub fn serve(self: &Arc<Self>, services: &mut Services) {
        services.add(self, |this, _, asked: CheckClients| {
            this.states(asked).map_err(nest_failure)
        });
    }

    /// Answers a call from another thread.
    pub fn take(self: &Arc<Self>, call: Call) {
        let (Ok(Some(arguments)), Ok(sender)) = (call.ipc_arguments(), call.sender()) else {
            return;
        };
        let Some(operation) = Operation::new(call.nr, arguments) else {
            return;
        };
        let (forwarder, uid) = (self.clone(), sender.who.uid);
        call.pass_on(uid, OTHERWISE, move |call| {
            let Ok(rights) = call.rights() else { return };
            // Shared memory moves with its processes, so its id does not tell where it is.
            let nodes = match operation.is_on_memory() {
                true => forwarder.directory.peers.others(),
                false => vec![Slot(residue(operation.id(), forwarder.directory.modulus.0))],
            };
            let ticket = Ticket {
                tid: call.tid(),
                id: call.id(),
            };
            lock(&forwarder.open).insert(ticket, false);
            let remote = RemoteCall {
                ticket,
                pid: sender.process,
                rights,
                operation,
                caller: CallerState::Waiting,
            };
            let mut errand = Errand {
                forwarder,
                request: MakeCall { call: remote },
                uid,
                nodes,
                if_absent: Errno::INVAL,
            };
            match errand.read(&call, 0) {
                Ok(()) => errand.send(call),
                Err(_) => errand.finish(call, &Errno::FAULT.into()),
            }
        });
    }

    fn look(&self) {
        let tickets: Vec<Ticket> = lock(&self.parked).keys().copied().collect();
        let is_due = |parked: &Parked| {
            parked.until <= Instant::now() || state_of(&parked.call) != parked.errand.request.call.caller
        };
        for ticket in tickets {
            if lock(&self.parked).get(&ticket).is_some_and(is_due) {
                self.resume(ticket);
            }
        }
    }

    /// Sends a call again if it is parked.
    fn resume(&self, ticket: Ticket) {
        let Some(Parked { call, errand, .. }) = lock(&self.parked).remove(&ticket) else {
            return;
        };
        call.pass_on(errand.uid, OTHERWISE, move |call| errand.send(call));
    }

    /// Resumes the calls that a node reports, as long as calls are parked for it.
    fn await_reports(self: &Arc<Self>, node: Slot) {
        let this = self.clone();
        let listen = move || loop {
            let woken = this.directory.peers.ask(node, &AwaitCalls).unwrap_or_else(|_| {
                thread::sleep(RETRY_AFTER);
                Vec::new()
            });
            for ticket in &woken {
                lock(&this.open)
                    .entry(*ticket)
                    .and_modify(|has_returned| *has_returned = true);
                this.resume(*ticket);
            }
            let parked = lock(&this.parked);
            if woken.is_empty() && parked.values().all(|parked| parked.errand.nodes.last() != Some(&node)) {
                lock(&this.awaited).remove(&node);
                return;
            }
        };
        let mut awaited = lock(&self.awaited);
        if !awaited.contains(&node) && thread::Builder::new().name("ipc await".into()).spawn(listen).is_ok() {
            awaited.insert(node);
        }
    }

    fn states(&self, CheckClients { mut tickets, processes }: CheckClients) -> io::Result<ClientStates> {
        let Directory { nest, hidden, .. } = &*self.directory;
        tickets.retain(|ticket| nest.listener().is_waiting(ticket.id) || lock(&self.open).contains_key(ticket));
        let mut states = ClientStates {
            waiting: tickets,
            ..ClientStates::default()
        };
        for pid in processes {
            let Some(host) = nest.host_pid(pid)? else { continue };
            // Read this first: a process that has moved away is hidden before it ends here.
            let has_ended = has_ended(host);
            match hidden.kind(pid) {
                Some(_) => {}
                None if has_ended => states.zombies.push(pid),
                None => states.living.push(pid),
            }
        }
        Ok(states)
    }
}

impl Errand {
    fn read(&mut self, call: &Call, values: u16) -> io::Result<()> {
        self.request
            .call
            .operation
            .read(values, |address, into| call.read(address, into))
    }

    /// Asks for the result. Then the call is answered or parked.
    fn send(mut self, call: Call) {
        let mut has_values = false;
        while let Some(&node) = self.nodes.last() {
            self.request.call.caller = state_of(&call);
            let progress = self.forwarder.directory.peers.ask(node, &self.request);
            if self.request.call.caller == CallerState::Killed {
                // If the node has not heard it, it finds out when it checks its clients.
                return;
            }
            match progress {
                Ok(CallProgress::Done(result)) if is_error(result.value, Errno::INVAL) && self.nodes.len() > 1 => {
                    self.nodes.pop();
                }
                Ok(CallProgress::Done(result)) => return self.finish(call, &result),
                Ok(CallProgress::NeedsValues(count)) => {
                    if std::mem::replace(&mut has_values, true) || self.read(&call, count).is_err() {
                        return self.finish(call, &Errno::FAULT.into());
                    }
                }
                Ok(CallProgress::Blocked) => {
                    self.if_absent = Errno::IDRM;
                    return self.park(call, node, ASK_AGAIN_AFTER);
                }
                Err(PeerError::Unknown(_) | PeerError::Away(_) | PeerError::NotUnderstood { .. }) => {
                    self.nodes.pop();
                }
                // The call may have been made. Only that node can tell, when its daemon is back.
                Err(error) => {
                    tracing::debug!(%error, "a System V call is sent again");
                    return self.park(call, node, RETRY_AFTER);
                }
            }
        }
        let absent = self.if_absent.into();
        self.finish(call, &absent);
    }

    fn park(self, call: Call, node: Slot, time: Duration) {
        let (forwarder, ticket) = (self.forwarder.clone(), self.request.call.ticket);
        let parked = Parked {
            call,
            errand: self,
            until: Instant::now() + time,
        };
        lock(&forwarder.parked).insert(ticket, parked);
        forwarder.has_parked.notify_one();
        // The report may have overtaken the answer.
        if lock(&forwarder.open).get_mut(&ticket).is_some_and(std::mem::take) {
            forwarder.resume(ticket);
        }
        forwarder.await_reports(node);
    }

    fn finish(mut self, call: Call, result: &Returned) {
        let operation = &self.request.call.operation;
        let value = match operation.deliver(result, |address, bytes| call.write(address, bytes)) {
            Ok(value)
                if is_error(value, Errno::INTR)
                    && operation.restarts()
                    && state_of(&call) == CallerState::Interrupted =>
            {
                -ERESTARTNOHAND
            }
            Ok(value) => value,
            Err(_) => Returned::from(Errno::FAULT).value,
        };
        if !call.hand_over(Response::Value(value))
            && let Some(node) = self.nodes.last()
        {
            self.request.call.caller = CallerState::Killed;
            if let Err(error) = self.forwarder.directory.peers.ask(*node, &self.request) {
                tracing::warn!(pid = %self.request.call.pid, %error, "a killed process keeps what its last System V call took");
            }
        }
    }
}

fn state_of(call: &Call) -> CallerState {
    match call.is_interrupted() {
        Ok(true) => CallerState::Interrupted,
        Err(_) if call.check_waiting().is_err() => CallerState::Killed,
        Ok(false) | Err(_) => CallerState::Waiting,
    }
}

fn is_error(value: i64, errno: Errno) -> bool {
    value == Returned::from(errno).value
}
