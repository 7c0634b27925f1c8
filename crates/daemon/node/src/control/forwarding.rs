//! Passes commands on to the node that can carry them out.

use super::moving::Tell;
use crate::node::Node;
use dunlin_peers::failure::{failure, unreachable};
use dunlin_proto::control::{Failure, FailureKind, Reply, Request};
use dunlin_proto::frame;
use dunlin_proto::ids::Slot;
use dunlin_proto::peer::{Caller, Purpose};
use std::io;

/// Passes a command on to another node, and its replies back.
pub fn pass_on(node: &Node, to: Slot, caller: Caller, request: &Request, tell: Tell<'_>) -> Result<Reply, Failure> {
    let mut stream = node
        .peers
        .open(to, Purpose::Command(caller))
        .map_err(|e| unreachable(&e))?;
    let mut exchange = || -> io::Result<Reply> {
        frame::write(&mut stream, request)?;
        loop {
            let reply: Reply = frame::read(&mut stream)?;
            if reply.is_last() {
                return Ok(reply);
            }
            tell(reply)?;
        }
    };
    exchange().map_err(|e| {
        let message = format!("node {} was lost before it had the last word: {e}", node.peers.name(to));
        failure(
            FailureKind::Unreachable,
            message,
            Some("what was asked may go on there"),
        )
    })
}
