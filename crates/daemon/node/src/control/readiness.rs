//! Waits until a program that has just started shows whether it works.

use super::programs::Program;
use crate::node::Node;
use dunlin_images::HealthCheck;
use dunlin_peers::events::unix_ms;
use dunlin_peers::failure::failure;
use dunlin_proto::control::{ExitStatus, Failure, FailureKind, HealthState, RunRow};
use dunlin_proto::ids::Pid;
use dunlin_proto::peer::Caller;
use dunlin_proto::register::Restart;
use std::time::{Duration, Instant};

/// The first and the longest pause between two looks.
const LOOK_EVERY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// The successor of a program has to run for so long if it has no health check. Most bad settings end a server sooner.
const SETTLED_AFTER: Duration = Duration::from_secs(2);
/// How long a verdict may take beyond the times of the health check. No check runs during a move.
const GRACE: Duration = Duration::from_secs(60);
/// A new service may end so often before it is healthy, as one does whose database is not ready.
const TOLERATED_RESTARTS: u64 = 5;
/// How much of the log a failure shows.
const LOG_LINES: u64 = 30;
const LOG_BYTES: usize = 8 << 10;

/// What a program must show.
#[derive(Clone, Copy)]
struct Demand {
    /// How long it must run if it has no health check.
    settled_after: Duration,
    /// How often a service may start again.
    restarts: u64,
}

/// Returns when a program is healthy, or at once if it has no health check.
pub fn await_start(node: &Node, caller: Caller, word: &str) -> Result<(), Failure> {
    let demand = Demand {
        settled_after: Duration::ZERO,
        restarts: TOLERATED_RESTARTS,
    };
    await_verdict(node, caller, word, demand)
}

/// Returns when the first start of a program that has replaced another is healthy, or has settled.
pub fn await_successor(node: &Node, caller: Caller, word: &str) -> Result<(), Failure> {
    let demand = Demand {
        settled_after: SETTLED_AFTER,
        restarts: 0,
    };
    await_verdict(node, caller, word, demand)
}

fn await_verdict(node: &Node, caller: Caller, word: &str, demand: Demand) -> Result<(), Failure> {
    let began = Instant::now();
    let mut check: Option<Option<HealthCheck>> = None;
    let mut earlier_starts = None;
    loop {
        let program = Program::find(node, caller, word)?;
        let starts = program
            .service
            .as_ref()
            .map_or(0, |(_, service)| service.instance.number);
        // The successor of a program is a new service, which may have started again before the first look.
        let earlier = *earlier_starts.get_or_insert(if demand.restarts == 0 { 0 } else { starts });
        let restarts = starts.saturating_sub(earlier);
        let fail = |why: String| Err(with_log(node, &program, why));
        if let Some(row) = program.running().filter(|_| check.is_none()) {
            check = node.policy.containers.health_check(program.container(node), row).ok();
        }
        if let Some(row) = program.runs.iter().rfind(|row| row.end.is_some()) {
            let restart = program.service.as_ref().map(|(_, service)| service.restart);
            let status = row.end.as_ref().map(|end| end.status);
            if !program.is_running && status == Some(ExitStatus::Code(0)) && restart != Some(Restart::Always) {
                return Ok(());
            }
            let will_restart = restart.is_some() && restarts < demand.restarts;
            if !program.is_running && !will_restart || restarts > demand.restarts {
                return Err(with_log_of(node, row.pid, format!("{word} has {}", ending(row))));
            }
        }
        match (program.running(), &check) {
            (Some(row), Some(None)) if age(row).max(began.elapsed()) >= demand.settled_after => return Ok(()),
            (Some(row), Some(Some(_))) => {
                let health = node.policy.containers.health().remove(&row.pid).unwrap_or_default();
                let fault = health.fault.unwrap_or_default();
                match health.state {
                    HealthState::Healthy => return Ok(()),
                    HealthState::Unhealthy => return fail(format!("{word} fails its health check: {fault}")),
                    HealthState::Starting => {}
                }
            }
            _ => {}
        }
        let longest = check.iter().flatten().map(longest_verdict).sum::<Duration>() + GRACE;
        if began.elapsed() > longest {
            return fail(format!("{word} is not healthy after {} s", longest.as_secs()));
        }
        std::thread::sleep((began.elapsed() / 16).clamp(LOOK_EVERY.0, LOOK_EVERY.1));
    }
}

fn age(row: &RunRow) -> Duration {
    Duration::from_millis(unix_ms().saturating_sub(row.started_ms))
}

/// By this time, a check has called its program healthy or unhealthy.
fn longest_verdict(check: &HealthCheck) -> Duration {
    let rounds = (check.interval + check.timeout).saturating_mul(check.retries.saturating_add(1));
    rounds.min(Duration::from_hours(24)) + check.start_period
}

fn ending(row: &RunRow) -> String {
    match row.end.as_ref().map(|end| end.status) {
        _ if row.is_out_of_memory => "ended at its memory limit".into(),
        Some(ExitStatus::Code(code)) => format!("exited with {code}"),
        Some(ExitStatus::Signal { signal, .. }) => format!("died of signal {signal}"),
        Some(ExitStatus::Unknown) | None => "ended".into(),
    }
}

fn with_log(node: &Node, program: &Program, why: String) -> Failure {
    match program.runs.last() {
        Some(row) => with_log_of(node, row.pid, why),
        None => failure(FailureKind::Other, why, Some("`dunlin status` tells what it waits for")),
    }
}

/// A failure whose hint has the end of a run's log.
fn with_log_of(node: &Node, pid: Pid, why: String) -> Failure {
    let streams = &node.relays.streams;
    let mut text = Vec::new();
    let mut keep_end = |bytes| {
        text.extend::<Vec<u8>>(bytes);
        text.drain(..text.len().saturating_sub(LOG_BYTES));
        Ok(())
    };
    let log = streams.find_log(pid, node.modulus().home(pid).unwrap_or(node.slot()));
    let read = log.and_then(|log| streams.read_log(log, (false, Some(LOG_LINES)), None, &mut keep_end));
    let hint = match (read, String::from_utf8_lossy(&text).trim_end()) {
        (Err(error), _) => format!("its log cannot be read: {}", error.message),
        (Ok(()), "") => "its log is empty".into(),
        (Ok(()), end) => format!("its log ends with:\n{end}"),
    };
    failure(FailureKind::Unhealthy, why, Some(&hint))
}
