//! `dunlin hibernate` and `dunlin wake`. A program sleeps at the node that has started it.

use super::balancing::only_root;
use super::programs::{Program, warn};
use super::progress::with_progress;
use crate::node::Node;
use dunlin_moves::{Bedfellows, MoveOutcome};
use dunlin_peers::failure::{failure, invalid, nest_failure, unreachable};
use dunlin_peers::{Request, RequestHandlers, request};
use dunlin_proto::control::{Failure, FailureKind, Reply, RunRow};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::peer::Caller;
use dunlin_proto::tags::RunTag;
use serde::{Deserialize, Serialize};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

/// All memory of a program has to pass a disk.
pub(super) const DONE_WITHIN: Duration = Duration::from_secs(3600);

/// What the origin of a run is asked to do with it. The answer is `Slept` or `Refused`.
#[derive(Debug, Serialize, Deserialize)]
enum SleepOrder {
    Hibernate(Pid, Bedfellows),
    /// With the user who asks, if that is not root.
    Wake(Pid, Option<u32>),
}

request!(SleepOrder, "sleep", Reply);

/// Has the origin of a run wake it for its end. The answer says why it was given up instead.
#[derive(Debug, Serialize, Deserialize)]
struct WakeToEnd(Pid);

request!(WakeToEnd, "wake to end", Option<String>);

/// Has the origin of a run fetch these processes, each with its group. The answer has a sentence on each that stays away.
#[derive(Debug, Serialize, Deserialize)]
struct FetchForSleep(Vec<Pid>);

request!(FetchForSleep, "fetch for sleep", Vec<String>);

pub(super) fn serve_peers(node: &Arc<Node>, handlers: &mut RequestHandlers) {
    handlers.add(node, |node, _, FetchForSleep(pids)| Ok(node.drain.call_back(&pids)));
    handlers.add(node, |node, _, order| carry_out(node, order));
    handlers.add(node, |node, _, WakeToEnd(first)| node.moves.sleepers.wake_to_end(first));
}

fn carry_out(node: &Node, order: SleepOrder) -> Result<Reply, Failure> {
    let sleepers = &node.moves.sleepers;
    let done = match order {
        SleepOrder::Hibernate(first, fellows) => sleepers.hibernate(first, &fellows).map(Some),
        SleepOrder::Wake(first, user) => {
            user.map_or(Ok(()), |uid| sleepers.permit_wake(first, uid))?;
            sleepers.wake(first)
        }
    };
    done.map_or_else(reply_to, |sleep| Ok(Reply::Slept(sleep.unwrap_or_default())))
}

/// The answer for a program that was not saved, or not brought back.
pub(super) fn reply_to(outcome: MoveOutcome) -> Result<Reply, Failure> {
    match outcome {
        MoveOutcome::Refused(obstacles) => Ok(Reply::Refused(obstacles)),
        MoveOutcome::Failed(failure) => Err(failure),
        MoveOutcome::Moved(_) => Err(failure(FailureKind::Other, "it has moved meanwhile", Some("try again"))),
    }
}

fn ask_origin<R: Request>(node: &Node, row: &RunRow, request: &R) -> Result<R::Reply, Failure> {
    let answer = node.tasks.peers.ask_within(row.run.origin, request, DONE_WITHIN);
    answer.map_err(|error| unreachable(&error))
}

/// Whether this is the first process of a run that sleeps.
pub(super) fn is_asleep(node: &Node, caller: Caller, pid: Pid) -> bool {
    let (rows, _) = node.runs.catalog.gather(caller);
    rows.iter().any(|(row, _)| row.pid == pid && row.is_asleep)
}

/// The run of a program that has not ended.
pub(super) fn find(node: &Node, caller: Caller, word: &str) -> Result<RunRow, Failure> {
    let program = Program::search(node, caller, word);
    program.check_complete()?;
    if !program.is_running && !program.processes(node)?.is_empty() {
        let message = format!("the first process of {word} has ended, and what it has left cannot be saved");
        return invalid(
            message,
            "have the program stay in the foreground, and start it with `dunlin run -d`",
        );
    }
    if let Some(row) = program.running() {
        node.runs.locator.permit(caller, row.uid, row.pid)?;
    }
    program.running().cloned().ok_or_else(|| {
        let hint = match node.moves.sleepers.unreadable().first().filter(|_| caller.privileged) {
            Some(why) => format!("a checkpoint of this node cannot be read: {why}"),
            None => "`dunlin ps` lists the programs; give a name, or the PID that `dunlin run` has started".into(),
        };
        failure(
            FailureKind::NoProcess,
            format!("no program called {word} runs or sleeps"),
            Some(&hint),
        )
    })
}

/// The processes of a run that are not on its origin, each with its node.
fn processes_away(node: &Node, row: &RunRow) -> Result<Vec<(Pid, Slot)>, Failure> {
    let tag = RunTag::of(row);
    let census = node.runs.endings.census(&[tag]).map_err(nest_failure)?;
    Ok(census.living(tag).filter(|(_, at)| *at != row.run.origin).collect())
}

/// Returns when all processes of a run are on its origin.
fn gather(node: &Node, word: &str, row: &RunRow, recalls: bool) -> Result<(), Failure> {
    let home = &row.home;
    let mut away = processes_away(node, row)?;
    // A run in the foreground cannot sleep there either.
    if !away.is_empty() && recalls && row.is_detached {
        let pids = away.iter().map(|(pid, _)| *pid).collect();
        if let Some(why) = ask_origin(node, row, &FetchForSleep(pids))?.first() {
            let message = format!("{word} can sleep only on {home}, which has started it, and runs on: {why}");
            return Err(failure(FailureKind::MoveFailed, message, None));
        }
        away = processes_away(node, row)?;
    }
    let Some((pid, at)) = away.first() else { return Ok(()) };
    let at = node.tasks.peers.name(*at);
    let message = format!("process {pid} of {word} is on {at}, and a program sleeps on the node that has started it");
    invalid(message, &format!("dunlin move --tree {pid} {home}"))
}

pub(super) fn hibernate(
    node: &Node,
    caller: Caller,
    word: &str,
    named: Option<&[String]>,
    recalls: bool,
    stream: &UnixStream,
) -> Result<Reply, Failure> {
    if named.is_none() {
        only_root(caller, "only root puts all programs to sleep")?;
    }
    let row = find(node, caller, word)?;
    // A recall takes the partners of other users along.
    gather(node, word, &row, recalls && caller.privileged)?;
    let fellows = named.map_or(Bedfellows::All, |words| {
        let (rows, _) = node.runs.catalog.gather(caller);
        let is_named = |row: &RunRow| {
            words.contains(&row.pid.to_string()) || row.labels.name.as_ref().is_some_and(|it| words.contains(it))
        };
        let running = rows.into_iter().filter(|(row, runs)| *runs && is_named(row));
        let running = running.filter(|(row, _)| user_of(caller).is_none_or(|uid| uid == row.uid));
        Bedfellows::Named(running.map(|(row, _)| row.pid).collect(), user_of(caller))
    });
    let save = || ask_origin(node, &row, &SleepOrder::Hibernate(row.pid, fellows));
    with_progress(node, (row.run.origin, row.pid), stream, save)
}

pub(super) fn wake(node: &Node, caller: Caller, word: &str) -> Result<Reply, Failure> {
    let row = find(node, caller, word)?;
    ask_origin(node, &row, &SleepOrder::Wake(row.pid, user_of(caller)))
}

fn user_of(caller: Caller) -> Option<u32> {
    (!caller.privileged).then_some(caller.uid)
}

/// Wakes a program that is about to be ended, so that it ends cleanly. If it cannot wake, it is given up.
pub(super) fn wake_to_end(node: &Node, program: &Program, stream: &UnixStream) -> Result<(), Failure> {
    let Some(row) = program.running().filter(|row| row.is_asleep) else {
        return Ok(());
    };
    if let Some(why) = ask_origin(node, row, &WakeToEnd(row.pid))? {
        let text = format!("{} cannot wake, and ends as if it were killed: {why}", program.word);
        warn(stream, text.into());
    }
    Ok(())
}
