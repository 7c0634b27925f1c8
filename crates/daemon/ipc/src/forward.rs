//! Sends a call on a System V object or a stand-in to the node that has the object, and answers it with the result.
//!
//! A call is sent again and again until it has a result. Its ticket keeps it from being made twice, so nothing needs to
//! be stored here for the next daemon.
//!
//! A call that blocks is *parked* and has no thread. It is sent again when its node reports that it has returned, when
//! its caller has a signal or was killed, when its object has changed its node, and after some time in any case.

mod forwarded_call;

use super::attachments::Attachments;
use super::requests::{AwaitCalls, CheckClients, ClientStates};
use super::search::Search;
use crate::queues::Queues;
use dunlin_nest::Response;
use dunlin_nest::deputy::messages::{RemoteOperation, Ticket};
use dunlin_nest::tasks::has_ended;
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::timers::{self, Next, Timer, Watched};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_sys::ipc::operation::Operation;
use dunlin_sys::ipc::residue;
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::{Call, fail};
use forwarded_call::{ForwardedCall, state_of};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// How often parked callers are checked for signals. With many callers, the checks take a tenth of the time at most.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// When a blocked call is sent again. The report that it has returned may be lost with a daemon.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// When a call is sent again that got no answer.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// How long a process counts as a user of a node after a call. Nothing like close(2) tells that it has finished.
const USED_FOR: Duration = Duration::from_secs(60);
/// The answer if this daemon cannot serve a call.
const OTHERWISE: Response = fail(Errno::NOMEM);

/// The calls of this node's programs on objects of other nodes.
pub struct Forwarder {
    tasks: Arc<Tasks>,
    modulus: u16,
    queues: Arc<Queues>,
    search: Arc<Search>,
    attachments: Arc<Attachments>,
    /// The calls that are being served, and whether each was reported as returned.
    open: Mutex<BTreeMap<Ticket, bool>>,
    parked: Watched<BTreeMap<Ticket, Parked>>,
    /// The nodes for whose reports a thread waits.
    awaited: Mutex<BTreeSet<Slot>>,
    /// When each process last used a System V object of a node.
    used: Watched<BTreeMap<(Pid, Slot), Instant>>,
}

struct Parked {
    call: Call,
    forwarded_call: ForwardedCall,
    until: Instant,
}

impl Forwarder {
    pub fn new(
        tasks: &Arc<Tasks>,
        queues: Arc<Queues>,
        search: Arc<Search>,
        attachments: Arc<Attachments>,
    ) -> Arc<Forwarder> {
        Arc::new(Forwarder {
            tasks: tasks.clone(),
            modulus: tasks.config.modulus,
            queues,
            search,
            attachments,
            open: Mutex::default(),
            parked: Watched::default(),
            awaited: Mutex::default(),
            used: Watched::default(),
        })
    }

    /// Starts to poll the parked calls. The kernel does not announce that a caller has a signal.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        let timer = Timer::new("ipc parked").polls(LOOK_EVERY, self.parked.when_any());
        timer.polls(ASK_AGAIN_AFTER, self.used.when_any()).start(self, |this| {
            let began = Instant::now();
            this.look();
            this.used
                .lock()
                .retain(|_, at| began.saturating_duration_since(*at) < USED_FOR);
            match this.parked.lock().is_empty() {
                true => Next::Idle,
                false => Next::After((began.elapsed() * 9).clamp(LOOK_EVERY, ASK_AGAIN_AFTER)),
            }
        })
    }

    pub fn serve(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, from, asked: CheckClients| {
            this.states(from, asked).map_err(nest_failure)
        });
    }

    pub fn origins_of(&self, pid: Pid) -> Vec<Slot> {
        let used = self.used.lock();
        let of_process = used.range((pid, Slot(0))..=(pid, Slot(u16::MAX)));
        of_process
            .map(|((_, node), _)| self.search.custody.custodian(*node).node)
            .collect()
    }

    fn note_use(&self, pid: Pid, node: Slot) {
        self.used.lock().insert((pid, node), Instant::now());
    }

    /// Answers a System V call from another thread.
    pub fn take(self: &Arc<Self>, call: Call) {
        let (Ok(Some(arguments)), Ok(sender)) = (call.ipc_arguments(), call.sender()) else {
            return;
        };
        let Some(operation) = Operation::new(call.nr, arguments) else {
            return;
        };
        let (forwarder, uid) = (self.clone(), sender.who.uid);
        call.pass_on(uid, OTHERWISE, move |call| {
            let Some(nodes) = forwarder.nodes_for(&operation) else {
                return call.answer(Response::Continue);
            };
            let operation = RemoteOperation::SystemV(operation);
            let Ok(mut forwarded_call) = ForwardedCall::new(forwarder, &call, sender, operation, nodes) else {
                return;
            };
            match forwarded_call.read(&call, 0) {
                Ok(()) => forwarded_call.send(call),
                Err(_) => forwarded_call.finish(call, &Errno::FAULT.into()),
            }
        });
    }

    /// The maker of a call's object, or the nodes that may have its shared memory.
    /// `None` if this node's kernel can answer it.
    fn nodes_for(&self, operation: &Operation) -> Option<Vec<Slot>> {
        let id = operation.id();
        if !operation.is_on_memory() {
            return Some(vec![Slot(residue(id, self.modulus))]);
        }
        // Shared memory moves with its processes, so its id does not tell where it is.
        let mut nodes = self.tasks.peers.others();
        if operation.counts_attachments()
            && self
                .search
                .in_nest(|| Ok(dunlin_sys::sysv::exists(id)))
                .unwrap_or(false)
        {
            nodes.push(self.attachments.is_segment_here(id).then_some(self.tasks.peers.own())?);
        }
        Some(nodes)
    }

    /// Answers a call on a descriptor of a POSIX message queue from another thread.
    pub fn take_queue_call(self: &Arc<Self>, call: Call) {
        // The call must not go on by accident: it would use the messages of the stand-in.
        let Ok(sender) = call.sender() else {
            return call.answer(OTHERWISE);
        };
        let forwarder = self.clone();
        call.pass_on(sender.who.uid, OTHERWISE, move |call| {
            match ForwardedCall::for_queue(forwarder, &call, sender) {
                Ok(Some(forwarded_call)) => forwarded_call.send(call),
                Ok(None) => call.answer(Response::Continue),
                Err(error) => call.answer(error.raw_os_error().map_or(OTHERWISE, Response::Errno)),
            }
        });
    }

    fn look(&self) {
        let tickets: Vec<Ticket> = self.parked.lock().keys().copied().collect();
        let is_due = |parked: &Parked| {
            parked.until <= Instant::now()
                || parked.forwarded_call.is_outdated()
                || state_of(&parked.call) != parked.forwarded_call.request.call.caller
        };
        for ticket in tickets {
            if self.parked.lock().get(&ticket).is_some_and(is_due) {
                self.resume(ticket);
            }
        }
    }

    /// Sends a call again if it is parked.
    fn resume(&self, ticket: Ticket) {
        let Some(Parked {
            call, forwarded_call, ..
        }) = self.parked.lock().remove(&ticket)
        else {
            return;
        };
        call.pass_on(forwarded_call.uid, OTHERWISE, move |call| forwarded_call.send(call));
    }

    /// Resumes the calls that a node reports, as long as calls are parked for it.
    fn await_reports(self: &Arc<Self>, node: Slot) {
        let this = self.clone();
        let listen = move || loop {
            let woken = this.tasks.peers.ask(node, &AwaitCalls).unwrap_or_else(|_| {
                thread::sleep(RETRY_AFTER);
                Vec::new()
            });
            for ticket in &woken {
                lock(&this.open)
                    .entry(*ticket)
                    .and_modify(|has_returned| *has_returned = true);
                this.resume(*ticket);
            }
            let parked = this.parked.lock();
            if woken.is_empty()
                && parked
                    .values()
                    .all(|parked| parked.forwarded_call.nodes.last() != Some(&node))
            {
                lock(&this.awaited).remove(&node);
                return;
            }
        };
        let mut awaited = lock(&self.awaited);
        if !awaited.contains(&node) && timers::spawn("ipc await", listen).is_ok() {
            awaited.insert(node);
        }
    }

    fn states(&self, from: Slot, CheckClients { mut tickets, processes }: CheckClients) -> io::Result<ClientStates> {
        let (nest, hidden) = (&self.tasks.nest, &self.tasks.hidden);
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
        // That node asks for as long as they have undo lists there.
        states.living.iter().for_each(|pid| self.note_use(*pid, from));
        Ok(states)
    }
}
