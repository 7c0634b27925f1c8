//! The threads of moves, as the rest of the daemon sees them.

use dunlin_cluster::relocation::destination::DestinationEvent;
use dunlin_cluster::relocation::source::SourceEvent;
use dunlin_pager::server::Errand;
use dunlin_process::descriptors::opened::OpenedFile;
use dunlin_proto::ids::{MoveId, Slot};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

/// An event for the thread of a move.
pub(crate) enum MoveEvent {
    /// An event for the source, and when it arrived.
    Source(SourceEvent, Instant),
    Destination(DestinationEvent),
    /// All events before this one are handled. The thread says so.
    Reached(Sender<()>),
    /// New descriptors for prepared blanks. The thread says when they have them.
    Opened(Vec<OpenedFile>, Sender<()>),
    /// Work for the source's thread, because it traces the processes.
    Errand(Errand),
}

/// The thread of a move, as others see it.
pub(crate) struct MoveThread {
    events: Sender<MoveEvent>,
    /// The node that decides the move.
    pub(crate) home: Slot,
}

impl MoveThread {
    /// The thread of a move that `home` decides, and its events.
    pub(crate) fn new(home: Slot) -> (MoveThread, Receiver<MoveEvent>) {
        let (events, receiver) = channel();
        (MoveThread { events, home }, receiver)
    }

    /// Passes on an event. Returns it if the thread has ended.
    pub(crate) fn send(&self, event: MoveEvent) -> Result<(), MoveEvent> {
        self.events.send(event).map_err(|unsent| unsent.0)
    }
}

/// The tracing span of a move. Every log line in it has the move's ID, on all nodes. A thread that works for a move
/// enters it.
pub(crate) fn span_of(id: MoveId) -> tracing::Span {
    // The span has the highest level, so that no filter removes the ID from lines that it lets through.
    tracing::error_span!("move", %id)
}
