//! Builds the [`Failure`]s that a caller reads: what went wrong, and a hint what to do.

use crate::{PeerError, Peers};
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::{Pid, Slot};
use std::io;

/// A failure that will not pass by itself (`is_passing` is false).
pub fn failure(kind: FailureKind, message: impl Into<String>, hint: Option<&str>) -> Failure {
    Failure {
        kind,
        message: message.into(),
        hint: hint.map(Into::into),
        is_passing: false,
    }
}

/// No node has a process with this PID.
pub fn no_process(pid: Pid) -> Failure {
    failure(
        FailureKind::NoProcess,
        format!("there is no process {pid} in the cluster"),
        Some("`dunlin ps` lists them"),
    )
}

/// The slot of a node that the user has named.
pub fn named_node(peers: &Peers, name: &str) -> Result<Slot, Failure> {
    peers.slot_of(name).ok_or_else(|| {
        let table = peers.members.table();
        let nodes: Vec<&str> = table.nodes.iter().map(|node| &*node.name).collect();
        failure(
            FailureKind::NoNode,
            format!("there is no node {name}"),
            Some(&format!("there are {}", nodes.join(", "))),
        )
    })
}

/// A request to a peer failed. If the peer itself reported a failure, that is passed on unchanged.
pub fn unreachable(error: &PeerError) -> Failure {
    let hint = match error {
        PeerError::Failed(failure) => return failure.clone(),
        PeerError::Unreachable { .. } | PeerError::Lost { .. } if error.is_slow() => {
            let hint = "that node is busy, or its daemon is stopped; look at the result before you ask again";
            return passing(FailureKind::Unreachable, error.to_string(), hint);
        }
        PeerError::Away(_) => "start its `dunlin node`, or remove it by `dunlin cluster remove`",
        PeerError::Unreachable { .. } => "is its `dunlin node` running?",
        PeerError::Lost { .. } => "`dunlin status` tells whether it runs; look at the result before you ask again",
        PeerError::Refused { .. } => "run `dunlin doctor` on both nodes",
        PeerError::NotUnderstood { .. } => "install this version of dunlin there, too",
        PeerError::Unknown(_) => "`dunlin nodes` lists the nodes",
    };
    failure(FailureKind::Unreachable, error.to_string(), Some(hint))
}

/// An operation on the nest failed.
pub fn nest_failure(error: io::Error) -> Failure {
    failure(
        FailureKind::Other,
        format!("the nest: {error}"),
        Some("see init.log in the node's state directory"),
    )
}

/// The answer to a question that came too early.
pub fn not_yet(why: &str) -> Failure {
    passing(FailureKind::Other, why, "ask again")
}

/// A failure whose cause is temporary.
pub fn passing(kind: FailureKind, message: impl Into<String>, hint: &str) -> Failure {
    Failure {
        is_passing: true,
        ..failure(kind, message, Some(hint))
    }
}

/// Refuses a request that has a bad value.
pub fn invalid<T>(message: impl Into<String>, hint: &str) -> Result<T, Failure> {
    Err(failure(FailureKind::Invalid, message, Some(hint)))
}

/// Logs the failure of a step of which no caller hears.
pub fn log(what: &str, done: io::Result<()>) {
    if let Err(error) = done {
        tracing::error!(%error, "{what} failed");
    }
}
