//! `dunlin drain --dry-run`.

use crate::Target;
use crate::exit::{self, Failed, Outcome, REFUSED};
use crate::moving::{JsonObstacle, json_obstacle, refused};
use crate::table::{Column, aligned};
use crate::text::{bytes, plain, plain_problem};
use dunlin_proto::control::{DrainRequest, Obstacle, PauseForecast, PlannedGroup, Reply, Request};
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
pub struct JsonPlan<'a> {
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

/// What a drain would do.
#[derive(Default)]
pub struct Plan {
    groups: Vec<PlannedGroup>,
    /// Those of the groups, and all others.
    obstacles: Vec<Obstacle>,
    pub warnings: Vec<String>,
}

impl Plan {
    pub fn ask(request: DrainRequest, target: &Target) -> Result<Plan, Failed> {
        let mut plan = Plan::default();
        let last = target.follow(&Request::Drain(request), |reply| {
            match reply {
                Reply::Planned(group) => {
                    plan.obstacles.extend(group.obstacles.clone());
                    plan.groups.push(group);
                }
                Reply::Warning(warning) => plan.warnings.push(format!("warning: {}", plain_problem(&warning))),
                other => return Err(exit::unexpected(other)),
            }
            Ok(())
        })?;
        match last {
            Reply::Done => {}
            Reply::Refused(more) => plan.obstacles.extend(more),
            other => return Err(exit::unexpected(other)),
        }
        Ok(plan)
    }

    pub fn json(&self) -> JsonPlan<'_> {
        JsonPlan {
            groups: self.groups.iter().map(json_group).collect(),
            obstacles: self.obstacles.iter().map(json_obstacle).collect(),
        }
    }
}

/// Prints who would go where, and what would be in the way.
pub fn show(request: DrainRequest, json: bool, target: &Target) -> Outcome {
    let node = request.node.clone();
    let plan = Plan::ask(request, target)?;
    plan.warnings.iter().for_each(|warning| exit::say(warning));
    if json {
        exit::print_json(&plan.json())?;
        return Ok(if plan.obstacles.is_empty() { 0 } else { REFUSED });
    }
    let Plan { groups, obstacles, .. } = plan;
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
