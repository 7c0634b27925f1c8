//! `dunlin drain --dry-run`.

use crate::Target;
use crate::exit::{self, Outcome, REFUSED};
use crate::moving::{JsonObstacle, json_obstacle, refused};
use crate::table::{Column, aligned};
use crate::text::{bytes, plain, plain_problem};
use dunlin_proto::control::{DrainRequest, PauseForecast, PlannedGroup, Reply, Request};
use serde::Serialize;

const COLUMNS: [Column; 7] = [
    Column::right("PID"),
    Column::right("PROCESSES"),
    Column::left("TO"),
    Column::right("MEMORY"),
    Column::right("VOLUMES"),
    Column::right("PAUSE"),
    Column::left("PROGRAM"),
];

#[derive(Serialize)]
struct JsonPlan<'a> {
    groups: Vec<JsonGroup<'a>>,
    obstacles: Vec<JsonObstacle<'a>>,
}

#[derive(Serialize)]
struct JsonGroup<'a> {
    pid: i32,
    name: &'a str,
    processes: u32,
    to: Option<&'a str>,
    memory_bytes: u64,
    volume_bytes: u64,
    pause_ms: Option<f64>,
}

/// Prints who would go where, and what would be in the way.
pub fn show(request: DrainRequest, json: bool, target: &Target) -> Outcome {
    let (node, mut groups) = (request.node.clone(), Vec::new());
    let last = target.follow(&Request::Drain(request), |reply| {
        match reply {
            Reply::Planned(group) => groups.push(group),
            Reply::Warning(warning) => exit::say(&format!("warning: {}", plain_problem(&warning))),
            other => return Err(exit::unexpected(other)),
        }
        Ok(())
    })?;
    let mut obstacles = Vec::from_iter(groups.iter().flat_map(|it| it.obstacles.clone()));
    match last {
        Reply::Done => {}
        Reply::Refused(more) => obstacles.extend(more),
        other => return Err(exit::unexpected(other)),
    }
    if json {
        exit::print_json(&JsonPlan {
            groups: groups.iter().map(json_group).collect(),
            obstacles: obstacles.iter().map(json_obstacle).collect(),
        })?;
        return Ok(if obstacles.is_empty() { 0 } else { REFUSED });
    }
    if !groups.is_empty() {
        exit::print(&aligned(&COLUMNS, groups.iter().map(cells), None))?;
    }
    match obstacles.is_empty() {
        true => exit::print(&format!("nothing is known to be in the way of a drain of {node}\n")),
        false => Err(refused(
            &format!("after a drain, these would stay on {node} or depend on it"),
            &obstacles,
        )),
    }
}

fn cells(group: &PlannedGroup) -> [String; 7] {
    let pause = group.pause.as_ref().map(|it| format!("{:.0} ms", it.pause_ms().ceil()));
    [
        group.pid.to_string(),
        group.processes.to_string(),
        plain(group.to.as_deref().unwrap_or("-")),
        bytes(group.memory_bytes),
        match group.volume_bytes {
            0 => "-".into(),
            some => bytes(some),
        },
        pause.unwrap_or_else(|| "-".into()),
        plain(&group.name),
    ]
}

fn json_group(group: &PlannedGroup) -> JsonGroup<'_> {
    JsonGroup {
        pid: group.pid.0,
        name: &group.name,
        processes: group.processes,
        to: group.to.as_deref(),
        memory_bytes: group.memory_bytes,
        volume_bytes: group.volume_bytes,
        pause_ms: group.pause.as_ref().map(PauseForecast::pause_ms),
    }
}
