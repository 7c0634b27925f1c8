//! Keeps this node among the living members, and tells the subsystems when the members change.

use crate::node::Node;
use dunlin_peers::Peers;
use dunlin_peers::timers::{self, Next, Timer};
use dunlin_proto::members::Members;
use dunlin_tasks::processes::fence;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// When the connections of a node that has left the cluster are closed.
const CLOSE_AFTER: Duration = Duration::from_millis(500);
/// How often a node on which the others do not count tries to change that.
pub(super) const ENTER_EVERY: Duration = Duration::from_millis(500);

/// Has the subsystems follow when nodes join or leave. Some may have done so while this daemon started.
pub(super) fn follow(node: &Arc<Node>) {
    let weak = Arc::downgrade(node);
    node.tasks.introductions.watch_losses(move |lost| {
        if let Some(node) = weak.upgrade() {
            node.subsystems.iter().for_each(|it| it.node_lost(lost));
        }
    });
    let weak = Arc::downgrade(node);
    let members = &node.tasks.peers.members;
    members.watch(move |members| {
        if let Some(node) = weak.upgrade() {
            adapt(&node, members);
            close_others(&node.tasks.peers);
        }
    });
    adapt(node, &members.table());
}

fn adapt(node: &Node, members: &Members) {
    for subsystem in &node.subsystems {
        if let Err(error) = subsystem.members_changed(members) {
            tracing::warn!("a part of this node does not know the new members: {error}");
        }
    }
}

/// Enters the cluster now, and again whenever this node has been called dead.
pub(super) fn keep_entering(node: &Arc<Node>) -> io::Result<()> {
    enter(node);
    // The subsystems get a moment to see that this node was called dead.
    let timer = Timer::new("enter").polls(ENTER_EVERY / 2, node.tasks.peers.members.when_away());
    timer.start(node, |node| {
        enter(node);
        match node.tasks.consensus.is_away() {
            true => Next::After(ENTER_EVERY),
            false => Next::Idle,
        }
    })
}

/// If the others do not count on this node, has them do so. First, what they have called dead must end.
fn enter(node: &Node) {
    if !node.tasks.consensus.is_away() {
        return;
    }
    if let Err(error) = fence::end_fenced(&node.tasks.nest, &node.tasks.hidden, &node.tasks.events) {
        return tracing::error!(%error, "this node cannot return: processes that were called dead have not ended");
    }
    if let Err(error) = node.moves.failover.forget_decisions() {
        return tracing::error!(%error, "this node cannot return: the nest does not store what it has to");
    }
    if let Err(error) = node.tasks.consensus.enter() {
        tracing::warn!(error = error.message, "the other nodes do not count on this one yet");
    }
}

/// Closes the connections of nodes that have left. They still get the answer to that.
fn close_others(peers: &Arc<Peers>) {
    let close = |peers: &Arc<Peers>| {
        peers.close_others();
        None
    };
    if let Err(error) = timers::repeat("close", peers, CLOSE_AFTER, close) {
        tracing::warn!(%error, "connections of nodes that have left stay open");
    }
}
