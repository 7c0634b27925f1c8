//! `dunlin stop`, and the first half of `restart` and `run --replace`.

use super::programs::{LOOK_EVERY, NOTED_WITHIN, Program, warn};
use crate::node::Node;
use crate::supervisor::without_row;
use dunlin_peers::failure::{failure, invalid, nest_failure};
use dunlin_peers::timers;
use dunlin_proto::control::{Failure, FailureKind};
use dunlin_proto::ids::Pid;
use dunlin_proto::peer::Caller;
use dunlin_proto::register::{Instance, Service};
use dunlin_runs::ending::{Ending, in_words};
use dunlin_runs::locator::Place;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Ends a program, and a service for good. `timeout` replaces the one that is kept with the run.
pub fn stop(
    node: &Node,
    caller: Caller,
    word: &str,
    timeout: Option<Duration>,
    stream: &UnixStream,
) -> Result<(), Failure> {
    let program = Program::search(node, caller, word);
    // The search does not show the service of another user, which is to be refused by name.
    let name = program.service.as_ref().map_or(word, |(name, _)| name);
    if let Some(service) = node.policy.supervisor.remove(name, caller)? {
        return end_service(node, caller, (name, &service), timeout, stream);
    }
    // A PID may be that of any process, which the command then ends by itself.
    if word.parse::<i32>().is_err() {
        program.check_complete()?;
    }
    if !program.is_running {
        check_leftovers(node, &program)?;
    }
    end(node, caller, &program, timeout, stream)
}

/// Fails unless a program whose first process has ended has left others, such as a daemon.
fn check_leftovers(node: &Node, program: &Program) -> Result<(), Failure> {
    let word = &program.word;
    let left = program.processes(node)?;
    if left.is_empty() {
        check_reachable(node, program)?;
        let hint = "`dunlin ps` shows the programs that run";
        let message = format!("no running program is called {word}");
        return Err(failure(FailureKind::NoProcess, message, Some(hint)));
    }
    let is_in_use = |pid| matches!(node.runs.locator.find(Pid(pid)), Ok(Place::Here(_) | Place::At(_)));
    match word.parse().is_ok_and(is_in_use) {
        true => invalid(
            format!(
                "{word} is a running process, and also an earlier run that has left {}",
                in_words(&left)
            ),
            "end the process by `dunlin kill`; name the run, or its processes",
        ),
        false => Ok(()),
    }
}

/// Fails if a silent node would keep [`end`] from succeeding.
pub fn check_reachable(node: &Node, program: &Program) -> Result<(), Failure> {
    let tags = Vec::from_iter(program.endings(node).iter().map(|run| run.tag));
    let census = node.runs.endings.census(&tags).map_err(nest_failure)?;
    let mut silent = tags.iter().map(|tag| census.silent_for(*tag));
    match silent.find(|nodes| !nodes.is_empty()) {
        Some(nodes) => Err(node.runs.endings.unanswered(nodes)),
        None => Ok(()),
    }
}

/// Returns when no node has a process of this program, and its name is free.
pub fn end(
    node: &Node,
    caller: Caller,
    program: &Program,
    timeout: Option<Duration>,
    stream: &UnixStream,
) -> Result<(), Failure> {
    end_runs(node, caller, program, program.endings(node), timeout, stream)
}

/// The same for a service that was just removed. It may have started again since it was found.
pub fn end_service(
    node: &Node,
    caller: Caller,
    (name, service): (&str, &Service),
    timeout: Option<Duration>,
    stream: &UnixStream,
) -> Result<(), Failure> {
    let mut program = Program::search(node, caller, name);
    // The warden has seen to the earlier instances.
    let is_open =
        |other: Instance| other.service == service.instance.service && other.number >= service.instance.number;
    program.runs.retain(|row| row.instance.is_some_and(is_open));
    // A job keeps its checkpoints, even if it exits with 0 on its stop signal.
    let job = program.running().filter(|row| row.labels.is_job);
    node.runs.catalog.interrupt(job.cloned());
    let mut runs = program.endings(node);
    if runs.is_empty() {
        runs.push(without_row(service));
    }
    end_runs(node, caller, &program, runs, timeout, stream)
}

fn end_runs(
    node: &Node,
    caller: Caller,
    program: &Program,
    mut runs: Vec<Ending>,
    timeout: Option<Duration>,
    stream: &UnixStream,
) -> Result<(), Failure> {
    for run in &mut runs {
        run.timeout = timeout.unwrap_or(run.timeout);
    }
    super::sleep::wake_to_end(node, program, stream)?;
    node.runs.endings.end(&runs, &mut |text| warn(stream, text.into()))?;

    let Some(last) = program.running() else { return Ok(()) };
    let is_noted = || {
        let (all, _) = node.runs.catalog.gather(caller);
        let is_listed = all.iter().any(|(row, runs)| *runs && row.run == last.run);
        !is_listed && !node.runs.locator.labels().contains_key(&last.pid)
    };
    match timers::wait_until(NOTED_WITHIN, LOOK_EVERY, is_noted) {
        true => Ok(()),
        false => Err(failure(
            FailureKind::Unreachable,
            format!("the end of process {} is not confirmed", last.pid),
            Some("`dunlin ps` shows whether it runs, and `dunlin nodes` which daemons answer"),
        )),
    }
}
