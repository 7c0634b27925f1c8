//! Passes commands on to who carries them out, another node or the mover, and their replies back.

use dunlin_moves::{Asker, MoveOutcome, Mover, Report};
use dunlin_peers::Peers;
use dunlin_peers::failure::{failure, unreachable};
use dunlin_proto::control::{Failure, FailureKind, MoveRequest, Reply, Request};
use dunlin_proto::frame;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::{Caller, Purpose};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::Receiver;

/// Sends the caller of a command a reply that is not the last one. After an error nobody listens any more.
pub type Tell<'a> = &'a mut dyn FnMut(Reply) -> io::Result<()>;

/// Passes a command on to another node, and its replies back.
pub fn pass_on(peers: &Peers, to: Slot, caller: Caller, request: &Request, tell: Tell<'_>) -> Result<Reply, Failure> {
    let mut stream = peers.open(to, Purpose::Command(caller)).map_err(|e| unreachable(&e))?;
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
        let message = format!("node {} was lost before it had the last word: {e}", peers.name(to));
        failure(
            FailureKind::Unreachable,
            message,
            Some("what was asked may go on there"),
        )
    })
}

/// Moves a process from this node. Returns the last reply. The move goes on if the caller closes its connection.
pub fn move_out(mover: &Arc<Mover>, asker: Asker, request: &MoveRequest, tell: Tell<'_>) -> Result<Reply, Failure> {
    let reports = mover
        .move_out(request.clone(), asker)
        .map_err(|e| not_begun(request.pid, &e))?;
    follow(reports, request.pid, tell)
}

/// Turns the reports of a move into replies.
pub fn follow(reports: Receiver<Report>, pid: Pid, tell: Tell<'_>) -> Result<Reply, Failure> {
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

/// The thread of a move or of a check could not do its work.
pub fn not_begun(pid: Pid, error: &io::Error) -> Failure {
    failure(
        FailureKind::Other,
        format!("process {pid} was not looked at: {error}"),
        None,
    )
}
