//! Handles the events of the nest.
//!
//! One thread receives all events and never blocks. Workers on the pool of the timers handle those that may have to wait for another node:
//! in order for one process, and at the same time for different ones. Other news may overtake two kinds: news of a child
//! whose parent is being moved, and the end of a process whose signals or output are still on their way.

use crate::node::Node;
use dunlin_nest::NestEvent;
use dunlin_peers::events::What;
use dunlin_peers::timers::{self, Next, Timer, Watched};
use dunlin_process::tracee::freezer;
use dunlin_proto::control::ExitStatus;
use dunlin_proto::ids::Pid;
use dunlin_relays::PendingOutput;
use dunlin_runs::signals::orphans;
use dunlin_runs::signals::reports::{self, Acted};
use dunlin_sys::critical::Section;
use dunlin_sys::mutex::lock;
use dunlin_tasks::calls::escorts;
use dunlin_tasks::surrogates::event_queues::ProcessEvent;
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, SendError, channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// How many workers there are at most. For so many processes the daemon can wait for other nodes at the same time.
const WORKERS: usize = 16;
/// How long a report is retried while a move goes on, and the pause between two attempts. A move that compares all
/// memory takes that long.
const AGAIN_AT_MOST: Duration = Duration::from_secs(60);
const AGAIN_AFTER: Duration = Duration::from_millis(10);
/// How long the end of a process waits for its signals, and for the report that has its status.
const SIGNALS_WITHIN: Duration = Duration::from_secs(3);

/// Reports that wait for the end of a move, and since when.
type PutOff = Arc<Watched<Vec<(Instant, NestEvent)>>>;

/// Hands the events of processes to workers. A worker ends when no process waits.
#[derive(Clone, Default)]
pub struct Workers {
    ready: Arc<Mutex<Ready>>,
    put_off: PutOff,
}

#[derive(Default)]
struct Ready {
    /// Processes that have events, and no worker yet.
    processes: VecDeque<Pid>,
    workers: usize,
}

impl Workers {
    /// Starts to handle the ends that `node.tasks.exits` reports.
    pub fn start(node: &Arc<Node>, watched_ends: Receiver<(Pid, ExitStatus)>) -> std::io::Result<Workers> {
        let workers = Workers::default();
        let (given, put_off) = (workers.clone(), workers.put_off.clone());
        let timer = Timer::new("events put off").polls(AGAIN_AFTER, put_off.when(|it| !it.is_empty()));
        timer.run(node, move |node| try_again(node, &put_off))?;
        let timer = Timer::new("watched ends").woken_by(&node.tasks.exits.reported);
        timer.run(node, move |node| {
            for (pid, status) in watched_ends.try_iter() {
                given.give(node, pid, ProcessEvent::Ended(status));
            }
        })?;
        Ok(workers)
    }

    fn give(&self, node: &Arc<Node>, pid: Pid, event: ProcessEvent) {
        if !node.tasks.event_queues.add(pid, event) {
            return;
        }
        let mut ready = lock(&self.ready);
        ready.processes.push_back(pid);
        if ready.workers < WORKERS {
            ready.workers += 1;
            drop(ready);
            let workers = self.clone();
            let started = Timer::new("nest events").start(node, move |node| work(node, &workers));
            started.expect("only the first timer, or one with a descriptor, can fail to start");
        }
    }

    /// The next process for a worker. If there is none, the worker must end.
    fn next(&self) -> Option<Pid> {
        let mut ready = lock(&self.ready);
        let next = ready.processes.pop_front();
        ready.workers -= usize::from(next.is_none());
        next
    }
}

/// Handles events until the nest's init or the node is gone. Returns `true` if it was init.
pub fn take(node: &Weak<Node>, workers: &Workers, events: impl Iterator<Item = NestEvent>) -> bool {
    for event in events {
        let Some(node) = node.upgrade() else { return false };
        match event {
            NestEvent::InitGone => return true,
            NestEvent::Reaped { pid, status } => {
                reaped(&node, pid, status);
                // This fails only if init is gone, which is the next event.
                let _ = node.tasks.nest.confirm_end_soon(pid);
            }
            NestEvent::Notification { id, pid, nr, args } => {
                if !node.moves.destination.notified(id, pid, nr, &args) {
                    node.calls.take(id, pid, nr, args);
                }
            }
            NestEvent::Told(mark) => node.tasks.event_queues.reached(mark),
            NestEvent::Lease { is_held: true, at_ms } => {
                node.network.datapath.follow_lease();
                node.tasks.events.record_at(at_ms, &What::Resumed);
            }
            NestEvent::Lease { is_held: false, at_ms } => {
                node.network.datapath.follow_lease();
                hide_freeze(&node);
                node.tasks.events.record_at(at_ms, &What::Stopped);
            }
            NestEvent::Exposed(tid) => escorts::order(&node.tasks.nest, tid),
            NestEvent::Forked => node.tasks.surrogates.may_adopt.fire(),
            NestEvent::GiveWay(tid) => escorts::give_way(&node.tasks.nest, tid),
            NestEvent::SurrogateChild { parent, ref siginfo } => {
                if let Some((child, status)) = reports::ended_child(siginfo)
                    && node.tasks.hidden.kind(child).is_none()
                {
                    node.tasks.child_ends.keep(parent, siginfo);
                    node.tasks
                        .residents
                        .change(child, |resident| resident.reaped = Some(status));
                }
                workers.give(&node, parent, ProcessEvent::Event(event));
            }
            NestEvent::SurrogateSignal { pid, ref siginfo } => {
                node.runs.signals.senders.add_reported(pid, siginfo);
                workers.give(&node, pid, ProcessEvent::Event(event));
            }
            NestEvent::SurrogateStopped { pid }
            | NestEvent::SurrogateContinued { pid }
            | NestEvent::SurrogateGone { pid } => workers.give(&node, pid, ProcessEvent::Event(event)),
        }
    }
    true
}

/// Lets the calls go on that the closing of the fence has ended.
fn hide_freeze(node: &Node) {
    let nest = node.tasks.nest.clone();
    let hide = move || {
        let is_frozen = || nest.is_fenced().unwrap_or(false);
        if let (true, Ok(fenced)) = (is_frozen(), nest.fenced()) {
            freezer::hide(&fenced.into_iter().map(|(host, _)| host).collect::<Vec<_>>(), is_frozen);
        }
    };
    if let Err(error) = dunlin_sys::threads::spawn("fence", hide) {
        tracing::warn!(%error, "blocked calls of the programs behind the fence may end");
    }
}

fn reaped(node: &Arc<Node>, pid: Pid, status: i32) {
    // If it was only a surrogate that a move has replaced, its process lives on. So does one that sleeps.
    if node.tasks.surrogates.was_replaced(pid) || node.moves.sleepers.has(pid) {
        return;
    }
    let status = dunlin_nest::status::decode(status);
    node.tasks
        .residents
        .change(pid, |resident| resident.reaped = Some(status));
    // The order matters. A run that is just being started is registered first, and then looks for its end here.
    node.tasks.exits.reaped(pid, status);
    if let Some(run) = node.runs.runs.of(pid) {
        node.policy.launcher.ended(&run, pid, status);
    }
}

fn work(node: &Arc<Node>, workers: &Workers) -> Next {
    while let Some(pid) = workers.next() {
        while let Some(next) = node.tasks.event_queues.next(pid) {
            match precursors(node, pid, &next) {
                Some(wait) => handle_after(node, wait, (pid, next), &workers.put_off),
                None => handle(node, pid, next, &workers.put_off),
            }
        }
    }
    Next::Never
}

fn handle(node: &Arc<Node>, pid: Pid, event: ProcessEvent, put_off: &PutOff) {
    match event {
        ProcessEvent::Ended(status) => node.moves.ends.ended(pid, status, &*node.moves.router),
        ProcessEvent::Event(event) => match reports::act(&node.runs.signals, &event) {
            Acted::NotYet => put_off.lock().push((Instant::now(), event)),
            // If no parent here sees the stop, the surrogate has to continue, so that it passes signals on.
            Acted::Done if matches!(event, NestEvent::SurrogateStopped { .. }) => node.moves.relatives.sweep_soon(),
            Acted::Done => {}
        },
    }
}

/// A wait for what must reach other nodes before this event. On one machine, a parent has its child's last signal,
/// output and orphans before wait(2) returns. `None` if the event is no such end, or nothing is on its way.
fn precursors(
    node: &Node,
    pid: Pid,
    event: &ProcessEvent,
) -> Option<impl FnOnce(&Node, Section) -> Section + Send + use<>> {
    let ((ended, status), user) = match event {
        ProcessEvent::Ended(status) => ((pid, *status), node.tasks.exits.ended(pid).map(|it| it.uid)),
        ProcessEvent::Event(NestEvent::SurrogateChild { siginfo, .. }) => {
            (reports::ended_child(siginfo)?, Some(dunlin_sys::siginfo::uid(siginfo)))
        }
        ProcessEvent::Event(_) => return None,
    };
    let is_news = node.tasks.residents.get(ended).is_some() || node.tasks.child_ends.has(ended);
    let output = is_news.then(|| {
        node.relays.terminals.drain();
        node.relays.relays.flush_output()
    });
    let (output, mut surrogates) = (output.flatten(), node.runs.signals.senders.signalled_by(ended));
    // The filter does not show signals to a parent that has left this node, its home. That may be another user's.
    let has_absent_parent = is_news && pid != ended && node.tasks.hidden.acts_as(pid) == Some(HiddenKind::Departed);
    surrogates.extend(has_absent_parent.then_some(pid));
    let user = user.filter(|_| is_news && !node.moves.relatives.standing().is_empty());
    let (has_signals, ended_at) = (user.is_some() || !surrogates.is_empty(), Instant::now());
    let lacks_status = is_news && status == ExitStatus::Unknown;
    let reapers = if is_news {
        orphans::absent_reapers(&node.runs.signals)
    } else {
        Vec::new()
    };
    (output.is_some() || has_signals || lacks_status || !reapers.is_empty()).then_some(move |node: &Node, section| {
        // If it has ended while there was no daemon, init has the report of its reaper.
        if lacks_status && let Err(error) = node.moves.relatives.pass_on(&[], Instant::now() + SIGNALS_WITHIN) {
            tracing::warn!(%ended, %error, "the exit status of a process may be lost");
        }
        let relatives = &node.moves.relatives;
        // By now, the surrogates of other users have reported its signals.
        let await_own = |_| {
            let left = SIGNALS_WITHIN.saturating_sub(ended_at.elapsed());
            relatives.pass_on_pending(node.runs.signals.senders.signalled_by(ended), left)
        };
        let passed_on = relatives.pass_on_last((user, ended_at), surrogates, SIGNALS_WITHIN);
        if let Err(error) = passed_on.or_else(await_own) {
            tracing::debug!(%ended, %error, "the end of a process may overtake its signals");
        }
        node.runs.signals.senders.forget(ended);
        for reaper in reapers {
            orphans::announce(&node.runs.signals, reaper);
        }
        match output {
            // A child that has stayed may have inherited a proxy from its parent.
            Some(output) => await_output(output, (ended, status), &[ended, pid], section),
            None => section,
        }
    })
}

/// Waits for the output of a process. On one machine, a full pipe would have kept one of `writers` from ending by itself.
fn await_output(
    mut output: PendingOutput,
    (ended, status): (Pid, ExitStatus),
    writers: &[Pid],
    section: Section,
) -> Section {
    if output.await_origins() {
        return section;
    }
    if matches!(status, ExitStatus::Signal { .. }) || !output.narrow_to(writers) {
        tracing::warn!(%ended, "the end of a process may overtake its output");
        return section;
    }
    tracing::warn!(%ended, "the end of a process waits until its output is read");
    // The daemon may end meanwhile. Init reports the end to the next one.
    drop(section);
    output.await_readers();
    Section::begin()
}

/// Handles an end after `wait`. That gets a thread of its own, because the workers pass on what it waits for.
fn handle_after(
    node: &Arc<Node>,
    wait: impl FnOnce(&Node, Section) -> Section + Send + 'static,
    (pid, end): (Pid, ProcessEvent),
    put_off: &PutOff,
) {
    let (give, take) = channel();
    let (there, put_off_there) = (node.clone(), put_off.clone());
    let incarnation = move |node: &Node| node.tasks.residents.get(pid).map(|resident| resident.incarnation);
    let before = matches!(end, ProcessEvent::Ended(_)).then(|| incarnation(node));
    let section = Section::begin();
    // If no thread could be started, the end comes back.
    let _ = timers::spawn("waiting end", move || {
        let _section = wait(&there, section);
        // A process that had only left under an earlier daemon may be back by now.
        if let Ok(end) = take.recv()
            && before.is_none_or(|before| before == incarnation(&there))
        {
            handle(&there, pid, end, &put_off_there);
        }
    });
    if let Err(SendError(end)) = give.send(end) {
        handle(node, pid, end, put_off);
    }
}

/// Retries reports that had to wait for the end of a move. Later news must not wait for them, because that move may
/// need the later news.
fn try_again(node: &Node, put_off: &PutOff) {
    let mut waiting = std::mem::take(&mut *put_off.lock());
    waiting.retain(|(since, event)| {
        let is_late = since.elapsed() > AGAIN_AT_MOST;
        if is_late && let NestEvent::SurrogateChild { siginfo, .. } = event {
            reports::give_up(&node.runs.signals, siginfo, "it could not be reached");
        }
        !is_late && reports::act(&node.runs.signals, event) == Acted::NotYet
    });
    put_off.lock().splice(..0, waiting);
}
