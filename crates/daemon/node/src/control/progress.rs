//! Tells the caller of a long command how far the work on a checkpoint is.

use crate::node::Node;
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_proto::control::Reply;
use dunlin_proto::frame;
use dunlin_proto::ids::{Pid, Slot};
use serde::{Deserialize, Serialize};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, mpsc};
use std::time::Duration;

const TELL_EVERY: Duration = Duration::from_millis(300);

/// Asks a node how far its work on a checkpoint of this first process is.
#[derive(Debug, Serialize, Deserialize)]
struct GetProgress(Pid);

request!(GetProgress, "progress of checkpoint", Option<String>);

pub(super) fn serve_peers(node: &Arc<Node>, handlers: &mut RequestHandlers) {
    handlers.add(node, |node, _, GetProgress(first)| {
        Ok(node.moves.sleepers.progress(first))
    });
}

/// Tells the caller meanwhile how far a node is with the program of a first process.
pub(super) fn with_progress<T>(
    node: &Node,
    (at, first): (Slot, Pid),
    stream: &UnixStream,
    work: impl FnOnce() -> T,
) -> T {
    let (done, is_done) = mpsc::channel::<()>();
    let tell = move || {
        while is_done.recv_timeout(TELL_EVERY) == Err(mpsc::RecvTimeoutError::Timeout) {
            if let Ok(Some(stage)) = node.tasks.peers.ask_within(at, &GetProgress(first), LOOK_WITHIN) {
                // The work goes on without a listener.
                let _ = frame::write(&mut &*stream, &Reply::Note(stage));
            }
        }
    };
    std::thread::scope(|scope| {
        // So it does without this thread.
        let (_telling, _done) = (std::thread::Builder::new().spawn_scoped(scope, tell), done);
        work()
    })
}
