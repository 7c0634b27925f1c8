//! Passes the messages of the move protocol to the home, or to the thread of their move.

use crate::ends::Moves;
use crate::home::Effects;
use crate::moves::mover::{Mover, span_of};
use crate::moves::threads::MoveEvent;
use dunlin_cluster::relocation::destination::DestinationEvent;
use dunlin_cluster::relocation::home::HomeEvent;
use dunlin_cluster::relocation::source::SourceEvent;
use dunlin_cluster::relocation::stray;
use dunlin_proto::frame;
use dunlin_proto::ids::{MoveId, Pid, Slot};
use dunlin_proto::relocation::{Ending, MoveMsg, Notice, SourceToDestination};
use dunlin_sys::mutex::lock;
use dunlin_transport::Channel;
use std::time::Instant;

impl Effects for Mover {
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

impl Moves for Mover {
    fn is_arriving(&self, pid: Pid) -> bool {
        let by = lock(&self.busy).get(&pid).copied();
        by.is_some_and(|id| lock(&self.destinations).contains_key(&id))
    }
}

impl Mover {
    /// Passes an event to the home, and carries out the actions that follow.
    pub(crate) fn decide(&self, event: HomeEvent) {
        self.home.decide(event, self);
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
            for thread in lock(threads).values() {
                // Each thread ignores the event that is not for its kind.
                let _ = thread.send(MoveEvent::Source(SourceEvent::PeerLost(node), Instant::now()));
                let _ = thread.send(MoveEvent::Destination(DestinationEvent::PeerLost(node)));
            }
        }
    }

    /// Takes the connection on which the state of a move's processes comes. It is closed if this node is not the
    /// destination of the move.
    pub fn take_state(&self, from: Slot, id: MoveId, stream: Channel) {
        // Keep the lock until the connection is entered. A move that ends removes its connection after that.
        let destinations = lock(&self.destinations);
        if id.source == from && destinations.contains_key(&id) {
            self.transfers.enter(id, stream);
        }
    }

    /// Passes a message to the home, or to the thread of its move.
    pub(super) fn receive(&self, from: Slot, msg: MoveMsg) {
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
                {
                    return self.accept_proposal(*id, *home, payload.clone());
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
                return self.home.noted(from, *notice, self);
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
        let sources = lock(&self.sources);
        if let SourceEvent::FromHome(from, _) | SourceEvent::FromDestination(from, _) = &event
            && self.peers.is_dead(*from)
        {
            return true;
        }
        let thread = sources.get(&id);
        thread.is_some_and(|thread| thread.send(MoveEvent::Source(event, Instant::now())).is_ok())
    }

    /// Passes an event to the thread of a move. Returns the event if there is no such thread.
    pub(super) fn to_destination(&self, id: MoveId, event: DestinationEvent) -> Result<(), DestinationEvent> {
        let destinations = lock(&self.destinations);
        let Some(thread) = destinations.get(&id) else {
            return Err(event);
        };
        if let DestinationEvent::FromHome(from, _) | DestinationEvent::FromSource(from, _) = &event
            && self.peers.is_dead(*from)
        {
            return Ok(());
        }
        thread
            .send(MoveEvent::Destination(event))
            .map_err(|unsent| match unsent {
                MoveEvent::Destination(event) => event,
                MoveEvent::Source(..) | MoveEvent::Reached(_) => DestinationEvent::Tick,
            })
    }
}
