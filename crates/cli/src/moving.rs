//! `dunlin move` and `dunlin can-move`, with their texts and their JSON.

use crate::dependencies::{self, Dependencies};
use crate::exit::{self, Failed, Outcome, REFUSED};
use crate::progress::ProgressLine;
use crate::text::{bytes, plain};
use crate::{CanMoveArgs, MoveArgs, Target};
use dunlin_proto::control::{MoveReport, MoveRequest, Obstacle, PauseForecast, Reply, Request, Side, Step, Waits};
use dunlin_proto::ids::Pid;
use serde::Serialize;
use std::fmt::Write as _;

/// A step of a move in the output of `move --json`. Scripts rely on the names.
#[derive(Debug, Serialize)]
struct JsonStep<'a> {
    side: &'static str,
    step: &'a str,
    us: f64,
}

#[derive(Debug, Serialize)]
pub struct JsonReport<'a> {
    pid: i32,
    from: &'a str,
    to: &'a str,
    mode: String,
    /// Present if the source chose the mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    mode_reason: Option<&'a str>,
    freeze_ms: f64,
    pause_ms: f64,
    stopped_ms: f64,
    page_wait_ms: Option<f64>,
    file_wait_ms: Option<f64>,
    essence_bytes: u64,
    attempts: u32,
    prepare_ms: f64,
    resumed_ms: f64,
    drained_ms: Option<f64>,
    pages_faulted: u64,
    pages_pushed: u64,
    faults_avoided_ratio: f64,
    fault_us: JsonQuantiles,
    /// Present with `--verify` only.
    #[serde(skip_serializing_if = "Option::is_none")]
    verified_pages: Option<u64>,
    phases_us: Vec<JsonStep<'a>>,
    /// Present if a move of one process has taken others along.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    along: Vec<i32>,
}

#[derive(Debug, Serialize)]
struct JsonQuantiles {
    p50: f64,
    p99: f64,
}

/// The output of `can-move --json`, and of `move --json` if the move was refused.
#[derive(Debug, Serialize)]
pub struct JsonVerdict<'a> {
    pid: i32,
    to: Option<&'a str>,
    movable: bool,
    obstacles: Vec<JsonObstacle<'a>>,
    /// Present in the output of `can-move` only.
    #[serde(skip_serializing_if = "Option::is_none")]
    notes: Option<&'a [String]>,
    /// Present in the output of `can-move` only, if the process was listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    depends_on: Option<Dependencies<'a>>,
    /// Present in the output of `can-move` only, if the process can move.
    #[serde(skip_serializing_if = "Option::is_none")]
    forecast: Option<JsonForecast<'a>>,
}

#[derive(Debug, Serialize)]
struct JsonForecast<'a> {
    pause_ms: f64,
    parts: Vec<JsonPart<'a>>,
    earlier_moves: u32,
}

#[derive(Debug, Serialize)]
struct JsonPart<'a> {
    what: &'a str,
    ms: f64,
}

/// An obstacle in the form of `--json`.
#[derive(Debug, Serialize)]
pub struct JsonObstacle<'a> {
    pid: i32,
    kind: &'a str,
    object: &'a str,
    why: &'a str,
    hint: &'a str,
}

/// Moves a process, or a tree of processes.
pub fn main(args: MoveArgs, target: &Target) -> Outcome {
    let pid = target.pid(&args.process)?;
    let request = MoveRequest {
        pid,
        to: args.to.clone(),
        tree: args.tree,
        mode: args.mode.fixed().unwrap_or_default(),
        is_auto: args.mode.fixed().is_none(),
        wait: args.wait.into(),
        verify: args.verify,
        leaves_files: args.leave_files,
        max_pause_ms: args.max_pause,
    };
    let mut line = ProgressLine::new();
    let reply = target.follow(&Request::Move(request), |reply| {
        if let Reply::Progress(progress) = reply {
            line.show(&progress, &args.to);
        }
        Ok(())
    });
    drop(line);
    match reply? {
        Reply::Moved(reports) => moved(pid, &reports, &args),
        Reply::Refused(obstacles) => {
            if args.json {
                exit::print_json(&json_verdict(pid, Some(&args.to), &obstacles))?;
            }
            Err(refused(
                &format!("process {pid} does not move to {} and runs on where it was", args.to),
                &obstacles,
            ))
        }
        other => Err(exit::about(pid, other)),
    }
}

/// Moves a program whole, unless it is on that node.
pub fn bring(program: String, to: &str, target: &Target) -> Outcome {
    let (pid, local, load) = (target.pid(&program)?, false, false);
    if let Reply::Processes { rows, .. } = target.ask(&Request::Ps { local, load })?
        && rows.iter().any(|row| row.pid == pid && row.node == to)
    {
        return Ok(0);
    }
    let args = MoveArgs {
        process: program,
        to: to.into(),
        tree: true,
        leave_files: false,
        mode: crate::Mode::Auto,
        max_pause: None,
        wait: crate::Until::Drained,
        json: false,
        verify: false,
    };
    main(args, target)
}

/// Tells whether a process can be moved.
pub fn can_move(args: CanMoveArgs, target: &Target) -> Outcome {
    let CanMoveArgs {
        process,
        destination: to,
        tree,
        leave_files,
        ..
    } = args;
    let pid = target.pid(&process)?;
    let request = match to.clone() {
        Some(to) if args.trial => Request::TryMove {
            pid,
            to,
            tree,
            leaves_files: leave_files,
        },
        to => Request::CanMove {
            pid,
            to,
            tree,
            leaves_files: leave_files,
        },
    };
    let (obstacles, notes, forecast) = match target.ask(&request)? {
        Reply::Verdict {
            obstacles,
            notes,
            forecast,
        } => (obstacles, notes, forecast),
        other => return Err(exit::about(pid, other)),
    };
    // The verdict holds even if the list fails.
    let rows = match target.ask(&Request::Ps {
        local: false,
        load: true,
    }) {
        Ok(Reply::Processes { rows, .. }) => rows,
        Ok(_) | Err(_) => Vec::new(),
    };
    let depends_on = dependencies::of_move(&rows, pid, tree);
    let code = if obstacles.is_empty() { 0 } else { REFUSED };
    if args.json {
        let verdict = JsonVerdict {
            notes: Some(&notes),
            depends_on,
            forecast: forecast.as_ref().map(json_forecast),
            ..json_verdict(pid, to.as_deref(), &obstacles)
        };
        exit::print_json(&verdict)?;
        return Ok(code);
    }
    let place = to.as_deref().map_or_else(String::new, |to| format!(" to {to}"));
    let what = if tree { " with its descendants" } else { "" };
    if obstacles.is_empty() {
        exit::print(&format!("yes: process {pid} can move{what}{place}\n"))?;
        for note in notes {
            exit::print(&format!("  note: {}\n", plain(&note)))?;
        }
        if let Some(forecast) = forecast {
            exit::print(&format!("  pause: {}\n", plain(&forecast.to_string())))?;
        }
    } else {
        exit::print(&format!("no: process {pid} cannot move{what}{place}\n"))?;
        exit::print(&obstacle_lines(&obstacles))?;
    }
    if let Some(all) = depends_on.filter(|all| !all.is_empty()) {
        exit::print(&format!("at present it depends on {}\n", dependencies::in_words(&all)))?;
    }
    Ok(code)
}

fn moved(pid: Pid, reports: &[MoveReport], args: &MoveArgs) -> Outcome {
    let asked = reports.iter().find(|it| it.pid == pid);
    let others = Vec::from_iter(reports.iter().map(|it| it.pid).filter(|it| *it != pid));
    if let Some(tie) = asked.and_then(|it| it.tie.as_ref()).filter(|_| !others.is_empty()) {
        eprintln!(
            "note: process {pid} shares {}, so {} moved along",
            plain(tie),
            some_of(&others)
        );
    }
    if let Some(report) = asked.filter(|it| !it.left_behind.is_empty() && args.process != pid.to_string()) {
        let (name, staying, from) = (plain(&args.process), some_of(&report.left_behind), &report.from);
        let hint = if args.tree { "" } else { "; --tree moves a whole run" };
        eprintln!("note: {staying} of {name} stayed on {from}{hint}");
    }
    match asked.filter(|it| !args.tree && (others.is_empty() || it.tie.is_some())) {
        _ if !args.json => exit::print(&reports.iter().map(sentence).collect::<String>()),
        Some(report) => exit::print_json(&JsonReport {
            along: others.iter().map(|it| it.0).collect(),
            ..json_report(report)
        }),
        None => exit::print_json(&reports.iter().map(json_report).collect::<Vec<_>>()),
    }
}

/// Names the first few of some processes.
fn some_of(all: &[Pid]) -> String {
    const MOST: usize = 8;
    let named = Vec::from_iter(all.iter().take(MOST).map(Pid::to_string)).join(", ");
    match all.len() {
        1 => format!("process {named}"),
        0..=MOST => format!("processes {named}"),
        count => format!("processes {named} and {} more", count - MOST),
    }
}

/// The failure of a command that obstacles prevent.
pub fn refused(what: &str, obstacles: &[Obstacle]) -> Failed {
    Failed::new(REFUSED, format!("{what}\n{}", obstacle_lines(obstacles).trim_end()))
}

fn obstacle_lines(obstacles: &[Obstacle]) -> String {
    let mut text = String::new();
    for o in obstacles {
        let (what, hint) = (plain(&o.to_string()), plain(&o.hint));
        let whose = (o.pid.0 != 0).then(|| format!("process {}: ", o.pid));
        writeln!(text, "{}{what}\n  hint: {hint}", whose.unwrap_or_default()).expect("strings grow");
    }
    text
}

fn sentence(r: &MoveReport) -> String {
    let waits = Waits::longest(std::slice::from_ref(r)).map_or_else(String::new, |it| format!(", {it}"));
    let mut text = format!(
        "process {} moved from {} to {} ({}): stopped for {} ms{waits}, runs there after {} ms",
        r.pid,
        r.from,
        r.to,
        r.mode,
        ms(r.freeze_ms),
        ms(r.resumed_ms)
    );
    if let Some(drained) = r.drained_ms {
        write!(text, ", all there after {} ms", ms(drained)).expect("strings grow");
    }
    write!(
        text,
        "; essence {}, {} pages waited for, {} pushed",
        bytes(r.essence_bytes),
        r.pages_faulted,
        r.pages_pushed
    )
    .expect("strings grow");
    if let Some(pages) = r.verified_pages {
        write!(text, "; both copies compared: {pages} pages and all else equal").expect("strings grow");
    }
    if let Some(reason) = &r.mode_reason {
        write!(text, "; {} because {reason}", r.mode).expect("strings grow");
    }
    text + "\n"
}

fn ms(value: f64) -> String {
    let digits = if value < 9.995 { 2 } else { 0 };
    format!("{value:.digits$}")
}

/// The report in the form of `--json`.
pub fn json_report(r: &MoveReport) -> JsonReport<'_> {
    JsonReport {
        along: Vec::new(),
        pid: r.pid.0,
        from: &r.from,
        to: &r.to,
        mode: r.mode.to_string(),
        mode_reason: r.mode_reason.as_deref(),
        freeze_ms: r.freeze_ms,
        pause_ms: r.pause_ms,
        stopped_ms: r.stopped_ms,
        page_wait_ms: r.page_wait_ms,
        file_wait_ms: r.file_wait_ms,
        essence_bytes: r.essence_bytes,
        attempts: r.attempts,
        prepare_ms: r.prepare_ms,
        resumed_ms: r.resumed_ms,
        drained_ms: r.drained_ms,
        pages_faulted: r.pages_faulted,
        pages_pushed: r.pages_pushed,
        faults_avoided_ratio: r.faults_avoided_ratio,
        fault_us: JsonQuantiles {
            p50: r.fault_us.p50,
            p99: r.fault_us.p99,
        },
        verified_pages: r.verified_pages,
        phases_us: r.steps.iter().map(json_step).collect(),
    }
}

fn json_forecast(forecast: &PauseForecast) -> JsonForecast<'_> {
    JsonForecast {
        pause_ms: forecast.pause_ms(),
        parts: Vec::from_iter(forecast.parts.iter().map(|(what, ms)| JsonPart { what, ms: *ms })),
        earlier_moves: forecast.earlier_moves,
    }
}

fn json_step(step: &Step) -> JsonStep<'_> {
    JsonStep {
        side: match step.side {
            Side::Source => "source",
            Side::Destination => "destination",
        },
        step: &step.name,
        us: step.us,
    }
}

/// Leaves out what only dunlin itself uses.
pub fn json_obstacle(obstacle: &Obstacle) -> JsonObstacle<'_> {
    JsonObstacle {
        pid: obstacle.pid.0,
        kind: &obstacle.kind,
        object: &obstacle.object,
        why: &obstacle.why,
        hint: &obstacle.hint,
    }
}

/// The verdict in the form of `--json`.
pub fn json_verdict<'a>(pid: Pid, to: Option<&'a str>, obstacles: &'a [Obstacle]) -> JsonVerdict<'a> {
    JsonVerdict {
        pid: pid.0,
        to,
        movable: obstacles.is_empty(),
        obstacles: obstacles.iter().map(json_obstacle).collect(),
        notes: None,
        depends_on: None,
        forecast: None,
    }
}
