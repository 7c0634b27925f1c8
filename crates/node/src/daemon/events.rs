//! Handles the events of the nest.
//!
//! One thread receives all events and never blocks. Worker threads handle those that may have to wait for another node:
//! in order for one process, and at the same time for different ones. Other news may overtake two kinds: news of a child
//! whose parent is being moved, and the end of a process whose signals are still on their way.

use crate::calls::escorts;
use crate::events::What;
use crate::node::Node;
use crate::processes::exits::Ended;
use crate::signals::reports::{self, Acted};
use crate::surrogates::event_queues::{EventQueues, ProcessEvent};
use dunlin_nest::NestEvent;
use dunlin_process::tracee::freezer;
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use dunlin_sys::mutex::lock;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SendError, Sender, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

/// How many workers there are. For so many processes the daemon can wait for other nodes at the same time.
const WORKERS: usize = 16;
/// How long a report is retried while a move goes on, and the pause between two attempts. A move that compares all
/// memory takes that long.
const AGAIN_AT_MOST: Duration = Duration::from_secs(60);
const AGAIN_AFTER: Duration = Duration::from_millis(10);
/// How long the end of a process waits for its signals.
const SIGNALS_WITHIN: Duration = Duration::from_secs(3);

/// Hands the events of processes to the worker threads.
#[derive(Clone)]
pub struct Workers {
    queues: Arc<EventQueues>,
    /// Processes that have events, and no worker yet.
    ready: Sender<Pid>,
}

impl Workers {
    /// Starts the workers. They end when the node is dropped.
    pub fn start(node: &Arc<Node>) -> std::io::Result<Workers> {
        let (ready, processes) = channel();
        let (put_off, reports) = channel();
        let processes = Arc::new(Mutex::new(processes));
        for _ in 0..WORKERS {
            let (node, processes, put_off) = (Arc::downgrade(node), processes.clone(), put_off.clone());
            thread::Builder::new()
                .name("nest events".into())
                .spawn(move || work(&node, &processes, &put_off))?;
        }
        let weak = Arc::downgrade(node);
        thread::Builder::new()
            .name("events put off".into())
            .spawn(move || try_again(&weak, &reports))?;
        let queues = node.event_queues.clone();
        Ok(Workers { queues, ready })
    }

    /// Hands over that a watched process has ended.
    pub fn ended(&self, pid: Pid, ended: Ended) {
        self.give(pid, ProcessEvent::Ended(ended.status));
    }

    fn give(&self, pid: Pid, event: ProcessEvent) {
        if self.queues.add(pid, event) {
            // Sending fails only after the workers have ended, with the node.
            let _ = self.ready.send(pid);
        }
    }
}

/// Handles events until the nest's init or the node is gone. Returns `true` if it was init.
pub fn take(node: &Weak<Node>, workers: &Workers, events: &Receiver<NestEvent>) -> bool {
    for event in events {
        let Some(node) = node.upgrade() else { return false };
        match event {
            NestEvent::InitGone => return true,
            NestEvent::Reaped { pid, status } => {
                reaped(&node, pid, status);
                // This fails only if init is gone, which is the next event.
                let _ = node.nest.confirm_end_soon(pid);
            }
            NestEvent::Notification { id, pid, nr, args } => {
                if !node.destination.notified(id, pid, nr, &args) {
                    node.calls.take(id, pid, nr, args);
                }
            }
            NestEvent::Told(mark) => node.event_queues.reached(mark),
            NestEvent::Lease { is_held: true, at_ms } => node.events.record_at(at_ms, &What::Resumed),
            NestEvent::Lease { is_held: false, at_ms } => {
                hide_freeze(&node);
                node.events.record_at(at_ms, &What::Stopped);
            }
            NestEvent::Exposed(tid) => escorts::order(&node.nest, tid),
            NestEvent::GiveWay(tid) => escorts::give_way(&node.nest, tid),
            NestEvent::SurrogateSignal { pid, .. }
            | NestEvent::SurrogateStopped { pid }
            | NestEvent::SurrogateContinued { pid }
            | NestEvent::SurrogateGone { pid }
            | NestEvent::SurrogateChild { parent: pid, .. } => workers.give(pid, ProcessEvent::Event(event)),
        }
    }
    true
}

/// Lets the calls go on that the closing of the fence has ended.
fn hide_freeze(node: &Node) {
    let nest = node.nest.clone();
    let hide = move || {
        let is_frozen = || nest.is_fenced().unwrap_or(false);
        if let (true, Ok(fenced)) = (is_frozen(), nest.fenced()) {
            freezer::hide(&fenced.into_iter().map(|(host, _)| host).collect::<Vec<_>>(), is_frozen);
        }
    };
    if let Err(error) = thread::Builder::new().name("fence".into()).spawn(hide) {
        tracing::warn!(%error, "blocked calls of the programs behind the fence may end");
    }
}

fn reaped(node: &Arc<Node>, pid: Pid, status: i32) {
    // If it was only a surrogate that a move has replaced, its process lives on.
    if node.surrogates.was_replaced(pid) {
        return;
    }
    let status = dunlin_nest::status::decode(status);
    // The order matters. A run that is just being started is registered first, and then looks for its end here.
    node.exits.reaped(pid, status);
    if let Some(run) = node.runs.of(pid) {
        node.launcher.ended(&run, pid, status);
    }
}

fn work(node: &Weak<Node>, processes: &Mutex<Receiver<Pid>>, put_off: &Sender<NestEvent>) {
    loop {
        let next = lock(processes).recv();
        let (Ok(pid), Some(node)) = (next, node.upgrade()) else {
            return;
        };
        while let Some(next) = node.event_queues.next(pid) {
            let ended = match &next {
                ProcessEvent::Ended(_) => Some(pid),
                ProcessEvent::Event(event) => reports::ended_child(event),
            };
            match ended.filter(|ended| !node.signals.senders.signalled_by(*ended).is_empty()) {
                Some(sender) => handle_after_signals(&node, sender, (pid, next), put_off),
                None => handle(&node, pid, next, put_off),
            }
        }
    }
}

fn handle(node: &Arc<Node>, pid: Pid, event: ProcessEvent, put_off: &Sender<NestEvent>) {
    match event {
        ProcessEvent::Ended(status) => watched_end(node, pid, status),
        ProcessEvent::Event(event) => match reports::act(&node.signals, &event) {
            Acted::NotYet => drop(put_off.send(event)),
            // If no parent here sees the stop, the surrogate has to continue, so that it passes signals on.
            Acted::Done if matches!(event, NestEvent::SurrogateStopped { .. }) => node.relatives.sweep_soon(),
            Acted::Done => {}
        },
    }
}

/// Handles the end of `sender` when its signals have arrived. A thread of its own waits, because the workers pass them on.
fn handle_after_signals(node: &Arc<Node>, sender: Pid, (pid, end): (Pid, ProcessEvent), put_off: &Sender<NestEvent>) {
    let (give, take) = channel();
    let (there, put_off_there) = (node.clone(), put_off.clone());
    let wait = move || {
        let surrogates = there.signals.senders.signalled_by(sender);
        if let Err(error) = there.relatives.pass_on_pending(surrogates, SIGNALS_WITHIN) {
            tracing::debug!(%sender, %error, "the end of a process may overtake its signals");
        }
        there.signals.senders.forget(sender);
        take.iter().for_each(|end| handle(&there, pid, end, &put_off_there));
    };
    // If no thread could be started, the end comes back.
    let _ = thread::Builder::new().name("end after signals".into()).spawn(wait);
    if let Err(SendError(end)) = give.send(end) {
        handle(node, pid, end, put_off);
    }
}

/// Retries reports that had to wait for the end of a move. Later news must not wait for them, because that move may
/// need the later news.
fn try_again(node: &Weak<Node>, reports: &Receiver<NestEvent>) {
    let mut waiting: Vec<(Instant, NestEvent)> = Vec::new();
    loop {
        let next = match waiting.is_empty() {
            true => reports.recv().map_err(|_| RecvTimeoutError::Disconnected),
            false => reports.recv_timeout(AGAIN_AFTER),
        };
        match next {
            Ok(event) => {
                waiting.push((Instant::now(), event));
                continue;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        let Some(node) = node.upgrade() else { return };
        waiting.retain(|(since, event)| {
            let is_late = since.elapsed() > AGAIN_AT_MOST;
            if is_late {
                tracing::warn!(?event, "a parent does not hear of its child: it could not be reached");
            }
            !is_late && reports::act(&node.signals, event) == Acted::NotYet
        });
    }
}

/// A watched process has ended on this node.
fn watched_end(node: &Arc<Node>, pid: Pid, status: ExitStatus) {
    if node.residents.get(pid).is_some() {
        // Its output has to arrive before the news of its end.
        node.terminals.drain();
        node.relays.flush_output();
        node.ends.ended(pid, status, &*node.router);
    }
}
