//! One forwarded call, from its arguments to its answer.

use super::{ASK_AGAIN_AFTER, Forwarder, Parked, RETRY_AFTER};
use crate::queue_calls::QueueCall;
use crate::requests::MakeCall;
use dunlin_nest::Response;
use dunlin_nest::deputy::messages::{CallProgress, CallerState, RemoteCall, RemoteOperation, Ticket};
use dunlin_peers::PeerError;
use dunlin_proto::ids::Slot;
use dunlin_proto::register::Custodian;
use dunlin_sys::ipc::listing::set_attachments;
use dunlin_sys::ipc::operation::Returned;
use dunlin_sys::mutex::lock;
use dunlin_sys::restart::{ERESTARTNOHAND, ERESTARTSYS};
use dunlin_tasks::calls::{Call, Sender};
use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A call on its way.
pub struct ForwardedCall {
    forwarder: Arc<Forwarder>,
    pub request: MakeCall,
    /// Set for a call on a POSIX message queue.
    queue: Option<QueueCall>,
    /// The real user of the caller.
    pub uid: u32,
    /// The nodes that may have the object. The last one is being asked.
    pub nodes: Vec<Slot>,
    /// The error if none has it.
    if_absent: Errno,
    /// The epoch of the object's custodian when the call was last sent.
    epoch: Option<u64>,
    /// The call's timeout counts from then.
    timed_from: Instant,
}

impl Drop for ForwardedCall {
    fn drop(&mut self) {
        lock(&self.forwarder.open).remove(&self.request.call.ticket);
    }
}

impl ForwardedCall {
    pub fn new(
        forwarder: Arc<Forwarder>,
        call: &Call,
        sender: Sender,
        operation: RemoteOperation,
        nodes: Vec<Slot>,
    ) -> io::Result<ForwardedCall> {
        let maker = nodes.last().copied().filter(|_| !operation.is_on_memory());
        let remote = RemoteCall {
            ticket: Ticket {
                tid: call.tid(),
                id: call.id(),
            },
            pid: sender.process,
            rights: call.rights()?,
            operation,
            caller: CallerState::Waiting,
        };
        lock(&forwarder.open).insert(remote.ticket, false);
        Ok(ForwardedCall {
            forwarder,
            request: MakeCall { call: remote, maker },
            queue: None,
            uid: sender.who.uid,
            nodes,
            if_absent: Errno::INVAL,
            epoch: None,
            timed_from: Instant::now(),
        })
    }

    /// `None` if the kernel of this node can answer the call.
    pub fn for_queue(forwarder: Arc<Forwarder>, call: &Call, sender: Sender) -> io::Result<Option<ForwardedCall>> {
        let Some(queue) = QueueCall::of(&forwarder.queues, call)? else {
            return Ok(None);
        };
        let Some(operation) = queue.read(&forwarder.queues, call)? else {
            return Ok(None);
        };
        let operation = RemoteOperation::Queue(queue.queue().id, operation);
        let mut forwarded_call = ForwardedCall::new(forwarder, call, sender, operation, vec![queue.queue().origin])?;
        forwarded_call.queue = Some(queue);
        Ok(Some(forwarded_call))
    }

    pub fn read(&mut self, call: &Call, values: u16) -> io::Result<()> {
        match &mut self.request.call.operation {
            RemoteOperation::SystemV(operation) => operation.read(values, |address, into| call.read(address, into)),
            RemoteOperation::Queue(..) => Ok(()),
        }
    }

    fn custodian(&self) -> Option<Custodian> {
        Some(self.forwarder.search.custody.custodian(self.request.maker?))
    }

    /// Whether a handover may have ended the call without a result.
    pub fn is_outdated(&self) -> bool {
        self.custodian().map(|it| it.epoch) != self.epoch
    }

    /// The node to ask next.
    fn route(&mut self) -> Option<Slot> {
        if let Some(custodian) = self.custodian().filter(|it| Some(it.epoch) != self.epoch) {
            (self.nodes, self.epoch) = (vec![custodian.node], Some(custodian.epoch));
            let before = std::mem::replace(&mut self.timed_from, Instant::now());
            self.request.call.operation.shorten(self.timed_from - before);
        }
        self.nodes.last().copied()
    }

    /// Asks for the result. Then the call is answered or parked.
    pub fn send(mut self, call: Call) {
        let mut has_values = false;
        while let Some(node) = self.route() {
            self.request.call.caller = state_of(&call);
            let progress = self.forwarder.tasks.peers.ask(node, &self.request);
            if self.request.call.caller == CallerState::Killed {
                // If the node has not heard it, it finds out when it checks its clients.
                return;
            }
            let RemoteCall { pid, operation, .. } = &self.request.call;
            if let (Ok(_), Some(_), Some(maker)) = (&progress, operation.system_v(), self.request.maker) {
                self.forwarder.note_use(*pid, maker);
            }
            if let (Some(queue), Ok((CallProgress::Done(result), Some(reading)))) = (&self.queue, &progress) {
                queue.show(&call, result, *reading);
            }
            match progress.map(|(progress, _)| progress) {
                Ok(CallProgress::Done(result)) if is_error(result.value, Errno::INVAL) && self.nodes.len() > 1 => {
                    self.nodes.pop();
                }
                Ok(CallProgress::Done(mut result)) => {
                    self.count_attachments(&mut result);
                    return self.finish(call, &result);
                }
                Ok(CallProgress::NeedsValues(count)) => {
                    if std::mem::replace(&mut has_values, true) || self.read(&call, count).is_err() {
                        return self.finish(call, &Errno::FAULT.into());
                    }
                }
                Ok(CallProgress::Blocked) => {
                    self.if_absent = Errno::IDRM;
                    return self.park(call, node, ASK_AGAIN_AFTER);
                }
                Err(PeerError::Unknown(_) | PeerError::Away(_)) => {
                    self.nodes.pop();
                }
                // The call may have been made. Only that node can tell, when its daemon is back.
                Err(error) => {
                    tracing::debug!(%error, "an IPC call is sent again");
                    return self.park(call, node, RETRY_AFTER);
                }
            }
        }
        let absent = self.if_absent.into();
        self.finish(call, &absent);
    }

    fn count_attachments(&self, result: &mut Returned) {
        if let Some(operation) = self.request.call.operation.system_v()
            && operation.counts_attachments()
            && result.value == 0
            && let Some(count) = self
                .forwarder
                .attachments
                .count([operation.id()].into())
                .get(&operation.id())
        {
            set_attachments(&mut result.output, *count);
        }
    }

    fn park(self, call: Call, node: Slot, time: Duration) {
        let (forwarder, ticket) = (self.forwarder.clone(), self.request.call.ticket);
        let parked = Parked {
            call,
            forwarded_call: self,
            until: Instant::now() + time,
        };
        forwarder.parked.lock().insert(ticket, parked);
        // The report may have overtaken the answer.
        if lock(&forwarder.open).get_mut(&ticket).is_some_and(std::mem::take) {
            forwarder.resume(ticket);
        }
        forwarder.await_reports(node);
    }

    pub fn finish(mut self, call: Call, result: &Returned) {
        let (delivered, restart) = match (self.request.call.operation.system_v(), &self.queue) {
            (Some(operation), _) => {
                let delivered = operation.deliver(result, |address, bytes| call.write(address, bytes));
                (
                    delivered.map_err(|_| Errno::FAULT),
                    operation.restarts().then_some(ERESTARTNOHAND),
                )
            }
            (None, Some(queue)) if !self.nodes.is_empty() && !is_error(result.value, Errno::IDRM) => {
                let delivered = queue.deliver(&call, result);
                (
                    delivered.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::FAULT)),
                    Some(ERESTARTSYS),
                )
            }
            // POSIX has no error for a queue that is lost.
            (None, _) => (Err(Errno::BADF), None),
        };
        let value = match delivered {
            Ok(value) if is_error(value, Errno::INTR) && state_of(&call) == CallerState::Interrupted => {
                restart.unwrap_or(value)
            }
            Ok(value) => value,
            Err(errno) => Returned::from(errno).value,
        };
        if !call.hand_over(Response::Value(value))
            && let Some(node) = self.nodes.last()
        {
            self.request.call.caller = CallerState::Killed;
            if let Err(error) = self.forwarder.tasks.peers.ask(*node, &self.request) {
                tracing::warn!(pid = %self.request.call.pid, %error, "a killed process keeps what its last IPC call took");
            }
        }
    }
}

pub fn state_of(call: &Call) -> CallerState {
    match call.is_interrupted() {
        Ok(true) => CallerState::Interrupted,
        Err(_) if call.check_waiting().is_err() => CallerState::Killed,
        Ok(false) | Err(_) => CallerState::Waiting,
    }
}

fn is_error(value: i64, errno: Errno) -> bool {
    value == Returned::from(errno).value
}
