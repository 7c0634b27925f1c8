//! Carries out every command but `run`.
//!
//! A command runs on this node, or is passed on to the node of its process or log. A command that was passed on is not
//! passed on again: if the process has moved meanwhile, that is an error.

use crate::control::balancing;
use crate::control::membership;
use crate::control::moving;
use crate::control::{gateway, health, reboots, typing};
use crate::forwarding::{Tell, move_out, pass_on};
use crate::node::Node;
use dunlin_cluster::views::voters;
use dunlin_moves::{Asker, of_another_user};
use dunlin_network::datapath::paths;
use dunlin_peers::RequestHandlers;
use dunlin_peers::failure::{failure, named_node, nest_failure, no_process, unreachable};
use dunlin_proto::control::{ExitStatus, Failure, FailureKind, MoveRequest, Reply, Request};
use dunlin_proto::frame;
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::Caller;
use dunlin_runs::locator::Place;
use dunlin_runs::signals::{self, Sent};
use dunlin_tasks::processes::exits::Seen;
use dunlin_tasks::processes::seen_by;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

/// How long a node waits for the end of a process for another node, before it answers that the process still runs.
const WAIT_WITHIN: Duration = Duration::from_secs(2);
/// How long the asking node waits for that answer.
const WAIT_ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The pause between two attempts to find a process that is being moved.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(50);
const LOOK_AT_SLEEPER_AFTER: Duration = Duration::from_millis(500);
/// How many attempts are made.
const LOOKS: u32 = 100;

/// Carries out a command from this node's control socket. Returns the last reply; earlier ones are written to `stream`.
pub fn local(node: &Arc<Node>, caller: Caller, request: &Request, stream: &UnixStream) -> Reply {
    let tell: Tell<'_> = &mut |reply| frame::write(&mut &*stream, &reply);
    let done = match request {
        Request::Ps { local: true, load } => node
            .runs
            .locator
            .local_rows(*load)
            .map(|rows| Reply::Processes {
                rows: seen_by(caller, rows),
                silent: vec![],
            })
            .map_err(nest_failure),
        Request::Ps { local: false, load } => node
            .runs
            .locator
            .all_rows(*load)
            .map(|(rows, silent)| Reply::Processes {
                rows: seen_by(caller, rows),
                silent,
            })
            .map_err(nest_failure),
        Request::Nodes => nodes(node, caller),
        Request::Reboots(request) => reboots::serve(node, caller, request),
        Request::Voting => Ok(voting(node)),
        Request::Unwatched => Ok(Reply::Unwatched(node.tasks.consensus.unwatched())),
        Request::Shared => Ok(Reply::Shared {
            node: node.tasks.config.name.clone(),
            directories: node.moves.files.shared_paths().all(),
        }),
        Request::Paths => Ok(Reply::Paths(paths::all(&node.network.datapath, &node.tasks.peers))),
        Request::SetOutside(wanted) => gateway::set(node, caller, wanted),
        Request::Status => node.status(true).map(Reply::Status).map_err(nest_failure),
        Request::Kill { pid, signal } => {
            signals::send(&node.runs.signals, *pid, Sent::bare(*signal, caller)).map(|()| Reply::Done)
        }
        Request::Wait { pid } => wait(node, *pid, caller, stream).map(Reply::Exited),
        Request::Logs { .. } | Request::TimedLogs { .. } => logs(node, caller, request, tell),
        Request::Type(keys) => typing::anywhere(node, caller, keys.clone(), || is_gone(stream)).map(|()| Reply::Done),
        Request::Ended => {
            let (rows, silent) = node.runs.catalog.gather_ended(caller);
            Ok(Reply::Ended { rows, silent })
        }
        Request::Health => Ok(Reply::Health(health::check(node, caller))),
        Request::Move(_) | Request::CanMove { .. } | Request::TryMove { .. } => {
            move_anywhere(node, caller, request, tell)
        }
        Request::Gateway => gateway(node, caller, request, tell),
        Request::Events { seen } => Ok(node.tasks.events.gather(&node.tasks.peers, seen.clone(), caller)),
        Request::Balance { .. }
        | Request::WhyProcess { .. }
        | Request::WhyNode { .. }
        | Request::Drain(_)
        | Request::Undrain { .. } => balancing::local(node, caller, request, tell),
        Request::Token | Request::RenewKey | Request::RemoveNodes { .. } | Request::Leave => {
            membership::local(node, caller, request, tell)
        }
        Request::Run(_)
        | Request::Volumes(_)
        | Request::Containers(_)
        | Request::Programs(_)
        | Request::Checkpoints(_)
        | Request::Projects(_) => Err(failure(FailureKind::Invalid, "this command is not served here", None)),
    };
    done.unwrap_or_else(Reply::Error)
}

/// Carries out a command that another node has passed on. Returns the last reply; earlier ones go to `tell`.
pub fn forwarded(node: &Arc<Node>, caller: Caller, request: &Request, tell: Tell<'_>) -> Reply {
    let done = match request {
        Request::Logs { .. } | Request::TimedLogs { .. } => logs(node, caller, request, tell),
        Request::Move(_) | Request::CanMove { .. } | Request::TryMove { .. } => move_here(node, caller, request, tell),
        Request::Gateway => gateway::table(node),
        Request::WhyProcess { .. } | Request::WhyNode { .. } | Request::Drain(_) | Request::Undrain { .. } => {
            balancing::here(node, caller, request, tell)
        }
        Request::Balance { .. }
        | Request::Ended
        | Request::Type(_)
        | Request::Health
        | Request::Volumes(_)
        | Request::Containers(_)
        | Request::Programs(_)
        | Request::Checkpoints(_)
        | Request::Projects(_)
        | Request::Ps { .. }
        | Request::Nodes
        | Request::Reboots(_)
        | Request::Voting
        | Request::Unwatched
        | Request::Shared
        | Request::Paths
        | Request::SetOutside(_)
        | Request::Events { .. }
        | Request::Status
        | Request::Token
        | Request::RenewKey
        | Request::RemoveNodes { .. }
        | Request::Leave
        | Request::Kill { .. }
        | Request::Wait { .. }
        | Request::Run(_) => Err(failure(
            FailureKind::Invalid,
            "this command is not passed on between nodes",
            None,
        )),
    };
    done.unwrap_or_else(Reply::Error)
}

fn nodes(node: &Node, caller: Caller) -> Result<Reply, Failure> {
    let (mut rows, silent) = node.policy.balance.rows().map_err(nest_failure)?;
    node.drain.fill_in_states(&mut rows, caller.privileged);
    Ok(Reply::Nodes {
        absent: health::absent(node, &silent),
        rows,
        silent,
    })
}

fn voting(node: &Node) -> Reply {
    let members = node.tasks.peers.members.table();
    Reply::Voting {
        witnesses: members.witnesses.iter().map(|witness| witness.name.clone()).collect(),
        deaths_are_noticed: voters(&members).len() > 1,
        voters: voters(&members)
            .into_iter()
            .map(|slot| node.tasks.peers.name(slot))
            .collect(),
    }
}

fn gateway(node: &Node, caller: Caller, request: &Request, tell: Tell<'_>) -> Result<Reply, Failure> {
    match gateway::holder(node)? {
        here if here == node.slot() => gateway::table(node),
        other => pass_on(&node.tasks.peers, other, caller, request, tell),
    }
}

fn move_anywhere(node: &Arc<Node>, caller: Caller, request: &Request, tell: Tell<'_>) -> Result<Reply, Failure> {
    let (pid, _) = moved(node, request)?;
    match node.runs.locator.locate(pid)? {
        Place::Here(_) => move_here(node, caller, request, tell),
        Place::At(slot) => pass_on(&node.tasks.peers, slot, caller, request, tell),
        Place::Ended { .. } | Place::Nowhere => Err(no_process(pid)),
    }
}

fn move_here(node: &Arc<Node>, caller: Caller, request: &Request, tell: Tell<'_>) -> Result<Reply, Failure> {
    let (pid, to) = moved(node, request)?;
    if node.runs.locator.here(pid).map_err(nest_failure)?.is_none() {
        let message = format!("process {pid} is not on node {}", node.tasks.config.name);
        return Err(failure(
            FailureKind::Unreachable,
            message,
            Some("it may be moving just now; try again"),
        ));
    }
    node.runs.locator.permit_details(caller, pid)?;
    let user = |leaves_files| Asker::User { caller, leaves_files };
    let mut reply = match request {
        Request::Move(request) => {
            // The checkpoints of a job cannot have the files of another node.
            let is_job = node.runs.catalog.bound(pid).is_some_and(|row| row.labels.is_job);
            let leaves_files = request.leaves_files || is_job;
            let request = MoveRequest {
                leaves_files,
                tree: request.tree || is_job,
                ..request.clone()
            };
            move_out(&node.moves.mover, user(leaves_files), &request, tell)
        }
        Request::CanMove { tree, leaves_files, .. } => moving::can_move(node, user(*leaves_files), pid, to, *tree),
        Request::TryMove {
            to, tree, leaves_files, ..
        } => moving::try_move(
            node,
            user(*leaves_files),
            pid,
            named_node(&node.tasks.peers, to)?,
            *tree,
        ),
        _ => Err(failure(FailureKind::Invalid, "not a move", None)),
    }?;
    if let Reply::Refused(obstacles) | Reply::Verdict { obstacles, .. } = &mut reply {
        // An obstacle may be about a process of another user, whose files the caller must not learn.
        for obstacle in obstacles.iter_mut().filter(|one| **one != of_another_user(one.pid)) {
            let permitted = node.runs.locator.permit_details(caller, obstacle.pid);
            if permitted.is_err_and(|refusal| refusal.kind == FailureKind::Forbidden) {
                obstacle.object = "of another user".into();
                obstacle.why = "it keeps the process from moving".into();
                obstacle.hint = "ask root".into();
            }
        }
    }
    Ok(reply)
}

/// The process of a move or of a question about one, and the destination if there is one.
fn moved(node: &Node, request: &Request) -> Result<(Pid, Option<Slot>), Failure> {
    let (pid, name) = match request {
        Request::Move(request) => (request.pid, Some(&request.to)),
        Request::CanMove { pid, to, .. } => (*pid, to.as_ref()),
        Request::TryMove { pid, to, .. } => (*pid, Some(to)),
        _ => return Err(failure(FailureKind::Invalid, "not a move", None)),
    };
    Ok((pid, name.map(|name| named_node(&node.tasks.peers, name)).transpose()?))
}

fn logs(node: &Node, caller: Caller, request: &Request, tell: Tell<'_>) -> Result<Reply, Failure> {
    let (pid, follow, tail, since_ms) = match *request {
        Request::Logs { pid, follow, tail } => (pid, follow, tail, None),
        Request::TimedLogs {
            pid,
            follow,
            tail,
            since_ms,
        } => (pid, follow, tail, Some(since_ms)),
        _ => return Err(failure(FailureKind::Invalid, "not about a log", None)),
    };
    let home = node.modulus().home(pid).unwrap_or(node.slot());
    let log = node.relays.streams.find_log(pid, home)?;
    node.runs.locator.permit(caller, log.owner(), pid)?;
    let read = node
        .relays
        .streams
        .read_log(log, (follow, tail), since_ms, &mut |bytes| {
            tell(Reply::Output { stream: 1, bytes })
        });
    read.map(|()| Reply::Done)
}

/// Asks the node of a process to wait for its end, for a limited time.
#[derive(Debug, Serialize, Deserialize)]
struct Wait {
    pid: Pid,
    by: Caller,
}

impl dunlin_peers::Request for Wait {
    const NAME: &'static str = "wait";
    type Reply = Waited;
}

/// The result of waiting for a process.
#[derive(Debug, Serialize, Deserialize)]
enum Waited {
    Ended(ExitStatus),
    /// It still runs. Ask again.
    Runs,
    /// It is not on the called node.
    NotHere,
}

/// Registers the requests of other nodes that this module answers.
pub fn serve_peers(node: &Arc<Node>, handlers: &mut RequestHandlers) {
    handlers.add(node, |node, _, Wait { pid, by }| wait_here(node, pid, by));
    typing::serve_peers(node, handlers);
    super::listing::serve_peers(node, handlers);
    super::sleep::serve_peers(node, handlers);
    super::checkpoints::serve_peers(node, handlers);
    super::startable::serve_peers(node, handlers);
}

fn wait(node: &Arc<Node>, pid: Pid, caller: Caller, stream: &UnixStream) -> Result<ExitStatus, Failure> {
    let mut looks = 0;
    while !is_gone(stream) {
        let place = node.runs.locator.locate_despite_home(pid);
        if matches!(place, Ok(Place::Nowhere) | Err(_)) && super::sleep::is_asleep(node, caller, pid) {
            thread::sleep(LOOK_AT_SLEEPER_AFTER);
            continue;
        }
        // The daemon that has seen its end may be gone.
        if matches!(place, Ok(Place::Nowhere) | Err(_))
            && let Some(end) = node
                .runs
                .catalog
                .gather_ended(caller)
                .0
                .into_iter()
                .rfind(|row| row.pid == pid)
                .and_then(|row| row.end)
        {
            return Ok(end.status);
        }
        let reply = match place? {
            Place::Here(_) => wait_here(node, pid, caller)?,
            Place::At(slot) => {
                let request = Wait { pid, by: caller };
                let peers = &node.tasks.peers;
                let answer = peers.ask_within(slot, &request, WAIT_ANSWER_WITHIN);
                answer.map_err(|e| unreachable(&e))?
            }
            Place::Ended { status, uid } => {
                node.runs.locator.permit(caller, uid, pid)?;
                ended(node, pid, status)
            }
            Place::Nowhere => return Err(no_process(pid)),
        };
        match reply {
            Waited::Ended(status) => return Ok(status),
            Waited::Runs => looks = 0,
            Waited::NotHere if looks < LOOKS => {
                looks += 1;
                thread::sleep(LOOK_AGAIN_AFTER);
            }
            Waited::NotHere => break,
        }
    }
    let message = format!("process {pid} is being moved, and could not be reached");
    Err(failure(FailureKind::Unreachable, message, Some("try again")))
}

/// Waits for the end of a process that should be here, at most for [`WAIT_WITHIN`].
fn wait_here(node: &Arc<Node>, pid: Pid, by: Caller) -> Result<Waited, Failure> {
    let Some(pidfd) = node.runs.locator.here(pid).map_err(nest_failure)? else {
        let Some(end) = node.tasks.exits.ended(pid) else {
            return Ok(Waited::NotHere);
        };
        node.runs.locator.permit(by, end.uid, pid)?;
        return Ok(ended(node, pid, end.status));
    };
    if let Some((uid, _)) = node.tasks.proc.users(pid).map_err(nest_failure)? {
        node.runs.locator.permit(by, uid, pid)?;
    }
    let watch = node.runs.locator.watch(pid, pidfd).map_err(nest_failure)?;
    Ok(match watch.wait(WAIT_WITHIN) {
        Seen::Running => Waited::Runs,
        Seen::Ended(status) => ended(node, pid, status),
        Seen::Left => Waited::NotHere,
    })
}

/// The answer for a process that has ended. The caller may look its run up next, so the catalog must know by then.
fn ended(node: &Node, pid: Pid, status: ExitStatus) -> Waited {
    node.runs.catalog.await_end(pid);
    Waited::Ended(status)
}

/// Whether the caller has closed its connection.
fn is_gone(stream: &UnixStream) -> bool {
    let mut polled = [PollFd::new(stream, PollFlags::RDHUP)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut polled, Some(&now)).is_ok_and(|_| polled[0].revents().intersects(PollFlags::RDHUP | PollFlags::HUP))
}
