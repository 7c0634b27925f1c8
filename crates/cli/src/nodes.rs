//! `dunlin nodes` shows how busy each node is.

use crate::Target;
use crate::exit::{self, Outcome};
use crate::moving::{JsonObstacle, json_obstacle};
use crate::processes::{JsonLoad, cpus, warn_of_silent};
use crate::table::{self, Column};
use crate::terminal;
use crate::text::bytes;
use dunlin_proto::control::{Absence, AbsentRow, DrainState, NodeRow, PathRow, Reply, Request};
use dunlin_proto::load::CpuLoad;
use serde::Serialize;
use std::collections::BTreeSet;
use std::io;

/// A node in the output of `--json`. Scripts rely on the names.
#[derive(Debug, Serialize)]
pub struct JsonRow<'a> {
    name: &'a str,
    cpus: f64,
    cpu: JsonLoad,
    memory_bytes: u64,
    available_bytes: u64,
    processes: u32,
    drained: bool,
    drain: Option<JsonDrain<'a>>,
    state: &'static str,
}

#[derive(Debug, Serialize)]
struct JsonDrain<'a> {
    state: &'static str,
    /// The processes that a running drain has not moved yet.
    remaining: Option<u32>,
    obstacles: Vec<JsonObstacle<'a>>,
}

fn json_drain(state: &DrainState) -> JsonDrain<'_> {
    let (remaining, obstacles) = match state {
        DrainState::Draining(remaining) => (Some(*remaining), &[][..]),
        DrainState::Refused(obstacles) => (None, &obstacles[..]),
        DrainState::Safe => (None, &[][..]),
    };
    JsonDrain {
        state: state.word(),
        remaining,
        obstacles: obstacles.iter().map(json_obstacle).collect(),
    }
}

/// The word for a node's drain in a table. Only a node that can be switched off is `drained`.
pub fn drain_word(row: &NodeRow) -> Option<&'static str> {
    row.drain.as_ref().map(|state| match state {
        DrainState::Safe => "drained",
        DrainState::Draining(_) | DrainState::Refused(_) => state.word(),
    })
}

/// Lists every member of the cluster.
pub fn nodes(json: bool, target: &Target) -> Outcome {
    let (rows, silent, absent) = match target.ask(&Request::Nodes)? {
        Reply::Nodes { rows, silent, absent } => (rows, silent, absent),
        other => return Err(exit::unexpected(other)),
    };
    warn_of_silent(&silent, "nothing is known of their load");
    if json {
        return exit::print_json(&Vec::from_iter(
            rows.iter().map(json_row).chain(absent.iter().map(absent_json_row)),
        ));
    }
    let width = terminal::size(io::stdout()).map(|size| usize::from(size.cols));
    let lines = rows.iter().map(cells).chain(absent.iter().map(absent_cells));
    exit::print(&table::aligned(&COLUMNS, lines, width))?;
    if rows.iter().any(|row| matches!(row.drain, Some(DrainState::Refused(_)))) {
        exit::say(
            "a node whose drain is refused must not be switched off\nhint: `dunlin status` tells what depends on it",
        );
    }
    let (witnesses, deaths_are_noticed) = match target.ask(&Request::Voting)? {
        Reply::Voting {
            witnesses,
            deaths_are_noticed,
            ..
        } => (witnesses, deaths_are_noticed),
        other => return Err(exit::unexpected(other)),
    };
    if !witnesses.is_empty() {
        exit::say(&format!("witnesses, which only vote: {}", witnesses.join(", ")));
    }
    let is_gone = |row: &AbsentRow| matches!(row.state, Absence::Dead | Absence::Off);
    if !deaths_are_noticed && absent.iter().any(is_gone) {
        exit::say("nobody notices the next death while members are missing\nhint: `dunlin status` tells more");
    } else if !deaths_are_noticed && rows.len() + silent.len() > 1 {
        exit::say(
            "nobody notices when one of these nodes dies\n\
             hint: a third node makes a majority, and so does any machine as a witness (`dunlin witness --help`)",
        );
    }
    let unwatched = match target.ask(&Request::Unwatched)? {
        Reply::Unwatched(names) => names,
        other => return Err(exit::unexpected(other)),
    };
    // Silent voters cannot tell of the beats that they have got.
    if !unwatched.is_empty() && silent.is_empty() {
        exit::say(&format!(
            "no beats have come from {} yet, so a death there would not be noticed\n\
             hint: if that lasts, let the UDP port after that of `listen` (7118) pass between the nodes",
            unwatched.join(", ")
        ));
    }
    if let Ok(Reply::Paths(paths)) = target.ask(&Request::Paths) {
        tell_of_paths(&paths);
    }
    Ok(0)
}

/// Names the paths between nests that do not pass, and those that take a tunnel.
fn tell_of_paths(paths: &[PathRow]) {
    for failure in paths.iter().filter_map(|path| path.failure.as_ref()) {
        let hint = failure.hint.as_ref().map(|hint| format!("\nhint: {hint}"));
        exit::say(&format!("{}{}", failure.message, hint.unwrap_or_default()));
    }
    let tunnels = paths.iter().filter(|path| path.is_tunnel && path.failure.is_none());
    let ends: BTreeSet<&str> = tunnels.flat_map(|path| [&*path.from, &*path.to]).collect();
    if !ends.is_empty() {
        let ends = Vec::from_iter(ends).join(", ");
        exit::say(&format!("nodes whose programs reach others by a tunnel: {ends}"));
    }
}

/// The row in the form of `--json`.
pub fn json_row(row: &NodeRow) -> JsonRow<'_> {
    JsonRow {
        name: &row.name,
        cpus: f64::from(row.cpus) / 1000.0,
        cpu: row.cpu.into(),
        memory_bytes: row.memory_bytes,
        available_bytes: row.available_bytes,
        processes: row.processes,
        drained: row.is_drained,
        drain: row.drain.as_ref().map(json_drain),
        state: "up",
    }
}

/// The same for a member without a load.
pub fn absent_json_row(row: &AbsentRow) -> JsonRow<'_> {
    JsonRow {
        name: &row.name,
        cpus: 0.0,
        cpu: CpuLoad::default().into(),
        memory_bytes: 0,
        available_bytes: 0,
        processes: 0,
        drained: row.is_drained,
        drain: None,
        state: row.state.word(),
    }
}

const COLUMNS: [Column; 8] = [
    Column::left("NODE"),
    Column::right("CPUS"),
    Column::right("CPU"),
    Column::right("WANTS"),
    Column::right("MEMORY").rank(1),
    Column::right("FREE"),
    Column::right("PROCESSES"),
    Column::left("STATE"),
];

fn cells(row: &NodeRow) -> [String; 8] {
    [
        row.name.clone(),
        whole_cpus(row.cpus),
        cpus(row.cpu.used),
        cpus(row.cpu.wanted),
        bytes(row.memory_bytes),
        bytes(row.available_bytes),
        row.processes.to_string(),
        drain_word(row).unwrap_or("-").into(),
    ]
}

fn absent_cells(row: &AbsentRow) -> [String; 8] {
    let mut cells = ["-"; 8].map(String::from);
    cells[0].clone_from(&row.name);
    cells[7] = row.state.word().to_owned() + if row.is_drained { ",drained" } else { "" };
    cells
}

/// Formats thousandths of a CPU without needless digits: 2, or 0.1.
pub fn whole_cpus(thousandths: u32) -> String {
    (f64::from(thousandths) / 1000.0).to_string()
}
