//! Passes the messages of the move protocol to the home, or to the thread of their move.

use crate::Needs;
use crate::ends::{ExitForwarder, Moves};
use crate::links::Links;
use crate::threads::{MoveEvent, MoveThread, span_of};
use dunlin_cluster::relocation::destination::DestinationEvent;
use dunlin_cluster::relocation::home::HomeEvent;
use dunlin_cluster::relocation::source::SourceEvent;
use dunlin_cluster::relocation::{Now, stray};
use dunlin_peers::timers::{Condition, Watched};
use dunlin_proto::frame;
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_proto::relocation::{Ending, MoveMsg, Notice, SourceToDestination};
use dunlin_sys::mutex::lock;
use dunlin_tasks::Tasks;
use dunlin_tasks::home::Effects;
use dunlin_transport::Channel;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

type Threads = BTreeMap<MoveId, MoveThread>;
/// Begins a move to this node, from its ID, its home and the proposal.
type Accept = Box<dyn Fn(MoveId, Slot, Vec<u8>) + Send + Sync>;

/// Carries the messages of the move protocol, also for the home, and knows the threads of the moves.
pub struct Router {
    tasks: Arc<Tasks>,
    here: Slot,
    ends: Arc<ExitForwarder>,
    links: Links,
    /// The threads of the moves away from this node.
    sources: Watched<Threads>,
    /// The threads of the moves to this node.
    pub(super) destinations: Watched<Threads>,
    /// It calls the destination, which is above the router and is built later.
    accept: OnceLock<Accept>,
    started: Instant,
}

impl Router {
    pub(super) fn new(tasks: &Arc<Tasks>, needs: &Needs) -> Arc<Router> {
        Arc::new(Router {
            tasks: tasks.clone(),
            here: Slot(tasks.config.slot),
            ends: needs.ends.clone(),
            links: Links::new(tasks.peers.clone()),
            sources: Watched::default(),
            destinations: Watched::default(),
            accept: OnceLock::new(),
            started: Instant::now(),
        })
    }

    pub(super) fn accept_by(&self, accept: Accept) {
        assert!(self.accept.set(accept).is_ok(), "it is set once");
    }

    /// The monotonic time since the start, which the state machines count in.
    pub(super) fn now(&self) -> Now {
        self.started.elapsed()
    }

    /// The threads of the moves away from this node. None begins or ends while the result lives.
    pub(super) fn sources(&self) -> impl Deref<Target = Threads> {
        self.sources.lock()
    }

    /// The same for the moves to this node.
    pub(super) fn destinations(&self) -> impl Deref<Target = Threads> {
        self.destinations.lock()
    }

    /// The conditions that there are moves away from this node, and to it.
    pub(crate) fn when_moving(&self) -> [Condition; 2] {
        [self.sources.when_any(), self.destinations.when_any()]
    }

    /// Whether no process is being examined or moved here. Pages may still follow one.
    pub fn is_idle(&self) -> bool {
        let has_arrivals = !self.destinations.lock().is_empty();
        !has_arrivals && lock(&self.tasks.busy).is_empty()
    }

    /// Enters a move away from this node, and returns its events.
    pub(super) fn add_source(&self, id: MoveId, home: Slot) -> Receiver<MoveEvent> {
        add(&self.sources, id, home)
    }

    /// Enters a move to this node, and returns its events.
    pub(super) fn add_destination(&self, id: MoveId, home: Slot) -> Receiver<MoveEvent> {
        add(&self.destinations, id, home)
    }

    pub(super) fn remove_source(&self, id: MoveId) {
        self.sources.lock().remove(&id);
    }

    pub(super) fn remove_destination(&self, id: MoveId) {
        self.destinations.lock().remove(&id);
    }

    /// See [`Links::warm`].
    pub(super) fn warm(&self, to: Slot) {
        self.links.warm(to);
    }

    /// See [`Links::is_cut`].
    pub(super) fn is_cut(&self, to: Slot) -> bool {
        self.links.is_cut(to)
    }

    /// Passes an event to the home, and carries out the actions that follow.
    pub(crate) fn decide(&self, event: HomeEvent) {
        self.tasks.home.decide(event, self);
    }

    /// Forgets the connection to a node that has lost everything.
    pub(crate) fn forget_link(&self, node: Slot) {
        self.links.forget(node);
    }

    /// Handles the move messages of a peer until its connection ends. Then the threads of all moves are told that the
    /// peer was lost.
    pub fn serve(&self, from: Slot, mut stream: Channel) {
        dunlin_sys::inspect::be_prompt();
        while let Ok(msg) = frame::read::<MoveMsg>(&mut stream) {
            self.receive(from, msg);
        }
        self.lost_touch(from);
    }

    /// Tells the threads of all moves that messages to or from a node may have been lost.
    pub(crate) fn lost_touch(&self, node: Slot) {
        for threads in [&self.sources, &self.destinations] {
            for thread in threads.lock().values() {
                // Each thread ignores the event that is not for its kind.
                let _ = thread.send(MoveEvent::Source(SourceEvent::PeerLost(node), Instant::now()));
                let _ = thread.send(MoveEvent::Destination(DestinationEvent::PeerLost(node)));
            }
        }
    }

    /// Passes a message to the home, or to the thread of its move.
    fn receive(&self, from: Slot, msg: MoveMsg) {
        let _in_span = msg.move_id().map(|id| span_of(id).entered());
        // Pass on long messages without copying them.
        let msg = match msg {
            MoveMsg::SourceToDestination(id, body @ SourceToDestination::Essence { .. }) => {
                let event = DestinationEvent::FromSource(from, body);
                match self.to_destination(id, event) {
                    Ok(()) => return,
                    Err(DestinationEvent::FromSource(_, body)) => MoveMsg::SourceToDestination(id, body),
                    Err(_) => return,
                }
            }
            other => other,
        };
        let delivered = match &msg {
            MoveMsg::SourceToHome(id, body) => {
                return self.decide(HomeEvent::FromSource(from, *id, body.clone()));
            }
            MoveMsg::DestinationToHome(id, body) => {
                return self.decide(HomeEvent::FromDestination(from, *id, body.clone()));
            }
            MoveMsg::HomeToHome(id, body) => return self.decide(HomeEvent::FromHome(from, *id, body.clone())),
            MoveMsg::HomeToSource(id, body) => self.to_source(*id, SourceEvent::FromHome(from, body.clone())),
            MoveMsg::DestinationToSource(id, body) => {
                self.to_source(*id, SourceEvent::FromDestination(from, body.clone()))
            }
            MoveMsg::HomeToDestination(id, body) => {
                let event = DestinationEvent::FromHome(from, body.clone());
                self.to_destination(*id, event).is_ok()
            }
            MoveMsg::SourceToDestination(id, body) => {
                let event = DestinationEvent::FromSource(from, body.clone());
                let known = self.to_destination(*id, event).is_ok();
                if let SourceToDestination::Propose { home, payload } = body
                    && !known
                    && id.source == from
                    && let Some(accept) = self.accept.get()
                {
                    return accept(*id, *home, payload.clone());
                }
                known
            }
            MoveMsg::Notice(
                notice @ Notice::Ended {
                    pid,
                    incarnation,
                    ending,
                },
            ) => {
                self.decide(HomeEvent::Ended(from, *pid, *incarnation, *ending));
                return self.send(from, MoveMsg::Noted(*notice));
            }
            MoveMsg::Notice(Notice::Drained { move_id, pid }) => {
                self.to_source(*move_id, SourceEvent::Drained(from, *pid))
            }
            MoveMsg::Noted(notice) => {
                return self.tasks.home.noted(from, *notice, self);
            }
        };
        if !delivered {
            let stray = stray(&msg);
            if !stray.raise.is_empty() {
                self.decide(HomeEvent::Raise(stray.raise));
            }
            if let Some(reply) = stray.reply {
                self.send(from, reply);
            }
        }
    }

    pub(super) fn to_source(&self, id: MoveId, event: SourceEvent) -> bool {
        // Keep the lock: what was sent before a death is known must be in the queue before anybody asks for the outcome.
        let sources = self.sources.lock();
        if let SourceEvent::FromHome(from, _) | SourceEvent::FromDestination(from, _) = &event
            && self.tasks.peers.is_dead(*from)
        {
            return true;
        }
        let thread = sources.get(&id);
        thread.is_some_and(|thread| thread.send(MoveEvent::Source(event, Instant::now())).is_ok())
    }

    /// Has the thread of a move from this node run an errand, unless it has ended.
    pub(super) fn to_tracer(&self, id: MoveId, errand: dunlin_pager::server::Errand) {
        if let Some(thread) = self.sources.lock().get(&id) {
            let _ = thread.send(MoveEvent::Errand(errand));
        }
    }

    /// Passes an event to the thread of a move. Returns the event if there is no such thread.
    pub(super) fn to_destination(&self, id: MoveId, event: DestinationEvent) -> Result<(), DestinationEvent> {
        let destinations = self.destinations.lock();
        let Some(thread) = destinations.get(&id) else {
            return Err(event);
        };
        if let DestinationEvent::FromHome(from, _) | DestinationEvent::FromSource(from, _) = &event
            && self.tasks.peers.is_dead(*from)
        {
            return Ok(());
        }
        thread
            .send(MoveEvent::Destination(event))
            .map_err(|unsent| match unsent {
                MoveEvent::Destination(event) => event,
                MoveEvent::Source(..) | MoveEvent::Reached(_) | MoveEvent::Opened(..) | MoveEvent::Errand(_) => {
                    DestinationEvent::Tick
                }
            })
    }
}

impl Effects for Router {
    fn send(&self, to: Slot, msg: MoveMsg) {
        if to == self.here {
            self.receive(to, msg);
        } else {
            self.links.send(to, &msg);
        }
    }

    fn entry_ended(&self, pid: Pid, at: Slot, ending: Ending) {
        self.ends.entry_ended(pid, at, ending);
    }
}

impl Moves for Router {
    fn is_arriving(&self, pid: Pid) -> bool {
        let by = lock(&self.tasks.busy).get(&pid).copied();
        by.is_some_and(|id| self.destinations.lock().contains_key(&id))
    }
}

fn add(threads: &Watched<Threads>, id: MoveId, home: Slot) -> Receiver<MoveEvent> {
    let (thread, events) = MoveThread::new(home);
    threads.lock().insert(id, thread);
    events
}
