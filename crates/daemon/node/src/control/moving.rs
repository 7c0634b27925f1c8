//! Turns `dunlin move` and `dunlin can-move` into calls of the mover, and its reports into replies.

use crate::node::Node;
use dunlin_moves::{Asker, MoveOutcome, Report};
use dunlin_peers::failure::failure;
use dunlin_proto::control::{Failure, FailureKind, MoveMode, MoveRequest, Reply, WaitFor};
use dunlin_proto::ids::{Pid, Slot};
use std::collections::BTreeSet;
use std::io;
use std::sync::mpsc::Receiver;

/// Sends the caller of a command a reply that is not the last one. After an error nobody listens any more.
pub type Tell<'a> = &'a mut dyn FnMut(Reply) -> io::Result<()>;

/// Moves a process from this node. Returns the last reply. The move goes on if the caller closes its connection.
pub fn move_out(node: &Node, asker: Asker, request: &MoveRequest, tell: Tell<'_>) -> Result<Reply, Failure> {
    let reports = node
        .mover
        .move_out(request.clone(), asker)
        .map_err(|e| not_begun(request.pid, &e))?;
    follow(reports, request.pid, tell)
}

fn follow(reports: Receiver<Report>, pid: Pid, tell: Tell<'_>) -> Result<Reply, Failure> {
    for report in reports {
        match report {
            Report::Progress(progress) => drop(tell(Reply::Progress(progress))),
            Report::Outcome(MoveOutcome::Moved(reports)) => return Ok(Reply::Moved(reports)),
            Report::Outcome(MoveOutcome::Refused(obstacles)) => return Ok(Reply::Refused(obstacles)),
            Report::Outcome(MoveOutcome::Failed(failure)) => return Err(failure),
        }
    }
    let message = format!("the move of process {pid} ended without a word");
    Err(failure(
        FailureKind::MoveFailed,
        message,
        Some("`dunlin ps` says where it runs"),
    ))
}

/// Checks whether a process on this node could move, with its descendants if `tree` is set.
pub fn can_move(node: &Node, asker: Asker, pid: Pid, to: Option<Slot>, tree: bool) -> Result<Reply, Failure> {
    let (mut notes, tree) = (BTreeSet::new(), tree || node.preflight.needs_tree(pid));
    let examined = node.preflight.examine_here(pid, to, tree, asker, &mut notes);
    let obstacles = examined.map_err(|e| not_begun(pid, &e))??;
    Ok(Reply::Verdict {
        obstacles,
        notes: node
            .files
            .note(pid, !asker.keeps_files(true))
            .into_iter()
            .chain(to.into_iter().flat_map(|to| node.files.unshared_notes(to)))
            .chain(node.preflight.sharing_notes(pid, to, tree, asker))
            .chain(notes.into_iter().map(String::from))
            .collect(),
    })
}

/// Like [`can_move`]. A trial of the move then finds the obstacles that only its later steps show.
pub fn try_move(node: &Node, asker: Asker, pid: Pid, to: Slot, tree: bool) -> Result<Reply, Failure> {
    let mut verdict = can_move(node, asker, pid, Some(to), tree)?;
    if let Reply::Verdict { obstacles, .. } = &mut verdict
        && obstacles.is_empty()
    {
        let request = MoveRequest {
            pid,
            to: node.peers.name(to),
            tree,
            mode: MoveMode::Demand,
            is_auto: false,
            wait: WaitFor::Resumed,
            verify: false,
            leaves_files: !asker.keeps_files(true),
        };
        let reports = node.mover.try_move(request, asker).map_err(|e| not_begun(pid, &e))?;
        if let Reply::Refused(found) = follow(reports, pid, &mut |_| Ok(()))? {
            *obstacles = found;
        }
    }
    Ok(verdict)
}

fn not_begun(pid: Pid, error: &io::Error) -> Failure {
    failure(
        FailureKind::Other,
        format!("process {pid} was not looked at: {error}"),
        None,
    )
}
