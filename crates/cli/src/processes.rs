//! `dunlin ps` and `dunlin kill`.

use crate::dependencies::{self, Dependencies};
use crate::ended::{self, JsonExit};
use crate::exit::{self, Failed, Outcome};
use crate::limits::JsonLimits;
use crate::table::{self, Column};
use crate::text::{bytes, plain, title};
use crate::{Target, terminal};
use dunlin_proto::control::{ProcessRow, Reply, Request, RunRow, SegmentRow};
use dunlin_proto::ids::Pid;
use dunlin_proto::load::CpuLoad;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// A process in the output of `ps --json`. Scripts rely on the names.
#[derive(Debug, Serialize)]
pub struct JsonRow<'a> {
    pid: i32,
    ppid: i32,
    home: &'a str,
    node: &'a str,
    state: char,
    threads: u32,
    cpu: Option<JsonLoad>,
    rss_bytes: u64,
    limits: JsonLimits,
    pages_elsewhere: &'a BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lent: Option<&'a dunlin_proto::control::Lent>,
    lost_ports: &'a BTreeMap<String, String>,
    segments: &'a [SegmentRow],
    depends_on: Dependencies<'a>,
    replaced_code: bool,
    moves: u32,
    user: &'a str,
    name: Option<&'a str>,
    command: &'a str,
    exit: Option<JsonExit>,
}

/// A load in JSON, in CPUs.
#[derive(Debug, Serialize)]
pub struct JsonLoad {
    used: f64,
    wanted: f64,
    waiting: f64,
}

impl From<CpuLoad> for JsonLoad {
    fn from(load: CpuLoad) -> JsonLoad {
        let cpus = |thousandths: u32| f64::from(thousandths) / 1000.0;
        JsonLoad {
            used: cpus(load.used),
            wanted: cpus(load.wanted),
            waiting: cpus(load.waiting),
        }
    }
}

/// Formats thousandths of a CPU as a number of CPUs.
pub fn cpus(thousandths: u32) -> String {
    format!("{:.2}", f64::from(thousandths) / 1000.0)
}

/// Every process of the cluster. Warns of the nodes that do not answer.
pub fn rows(target: &Target) -> Result<Vec<ProcessRow>, Failed> {
    let (local, load) = (false, true);
    match target.ask(&Request::Ps { local, load })? {
        Reply::Processes { rows, silent } => {
            warn_of_silent(&silent, "what runs there is missing from this list");
            Ok(rows)
        }
        other => Err(exit::unexpected(other)),
    }
}

/// Lists every process of the cluster, and with `all` the runs that are over.
pub fn ps(json: bool, all: bool, target: &Target) -> Outcome {
    let rows = rows(target)?;
    let over = if all { ended::rows(target)? } else { Vec::new() };
    if json {
        let over = over.iter().map(ended_json_row);
        return exit::print_json(&Vec::from_iter(json_rows(&rows).into_iter().chain(over)));
    }
    for row in &rows {
        for (port, node) in &row.lost_ports {
            exit::say(&format!(
                "nobody reaches process {} at {port}: since a cut, the port belongs to {node}\nhint: `dunlin events` tells more",
                row.pid
            ));
        }
    }
    for line in [
        shared_over_nodes(&rows),
        crate::lent::lines(&rows),
        dependencies::lines(&rows),
        Vec::from_iter(with_replaced_code(&rows)),
    ]
    .concat()
    {
        exit::say(&line);
    }
    let width = terminal::size(io::stdout()).map(|size| usize::from(size.cols));
    match over.is_empty() {
        true => exit::print(&table(&rows, width)),
        false => exit::print(&format!("{}\n{}", table(&rows, width), ended::table(&over, width))),
    }
}

/// A line on the processes that a restart would give newer code.
pub fn with_replaced_code(rows: &[ProcessRow]) -> Option<String> {
    let outdated = rows.iter().filter(|row| row.has_replaced_code);
    let pids = BTreeSet::from_iter(outdated.clone().map(|row| row.pid));
    let first_ones = outdated.filter(|row| !pids.contains(&row.ppid));
    let names = Vec::from_iter(first_ones.map(|row| row.name.clone().unwrap_or_else(|| row.pid.to_string())));
    let hint = "`dunlin restart` gives a service the new code";
    (!names.is_empty()).then(|| {
        format!(
            "these run code that an update has replaced: {}\nhint: {hint}",
            plain(&names.join(", "))
        )
    })
}

/// A line for each memory that processes of several nodes share, and one for its traffic.
pub fn shared_over_nodes(rows: &[ProcessRow]) -> Vec<String> {
    let mut lines = Vec::new();
    for one in crate::segments::spread(rows) {
        lines.push(format!(
            "{} share {} ({})",
            one.sharers(),
            plain(&one.segment.name),
            bytes(one.segment.bytes)
        ));
        lines.extend(one.traffic().map(|traffic| format!("  {traffic}")));
    }
    lines
}

/// Names the nodes that did not answer, and what that means.
pub fn warn_of_silent(silent: &[String], meaning: &str) {
    if !silent.is_empty() {
        let verb = if silent.len() == 1 { "does" } else { "do" };
        exit::say(&format!("{} {verb} not answer: {meaning}", silent.join(", ")));
    }
}

/// Sends a signal to each process. The first failure becomes the result; further ones are only reported.
pub fn kill(named: &[String], signal: i32, target: &Target) -> Outcome {
    let mut outcome = Ok(0);
    for process in named {
        let send = |pid: Pid| match target.ask(&Request::Kill { pid, signal })? {
            Reply::Done => Ok(()),
            other => Err(exit::about(pid, other)),
        };
        let Err(sent) = target.pid(process).and_then(send) else {
            continue;
        };
        match &outcome {
            Ok(_) => outcome = Err(sent),
            Err(_) => exit::say(&sent.message),
        }
    }
    outcome
}

/// The rows in the form of `--json`.
pub fn json_rows(rows: &[ProcessRow]) -> Vec<JsonRow<'_>> {
    rows.iter().zip(dependencies::of_each(rows)).map(json_row).collect()
}

fn json_row<'a>((row, depends_on): (&'a ProcessRow, Dependencies<'a>)) -> JsonRow<'a> {
    JsonRow {
        pid: row.pid.0,
        ppid: row.ppid.0,
        home: &row.home,
        node: &row.node,
        state: row.state,
        threads: row.threads,
        cpu: row.cpu.map(JsonLoad::from),
        rss_bytes: row.rss_bytes,
        limits: row.limits.into(),
        pages_elsewhere: &row.pages_elsewhere,
        lent: row.lent.as_ref(),
        lost_ports: &row.lost_ports,
        segments: &row.segments,
        depends_on,
        replaced_code: row.has_replaced_code,
        moves: row.moves,
        user: &row.user,
        name: row.name.as_deref(),
        command: &row.command,
        exit: None,
    }
}

fn ended_json_row(row: &RunRow) -> JsonRow<'_> {
    static NO_PAGES: BTreeMap<String, u64> = BTreeMap::new();
    static NO_PORTS: BTreeMap<String, String> = BTreeMap::new();
    JsonRow {
        pid: row.pid.0,
        ppid: 0,
        home: &row.home,
        node: row.end.as_ref().map_or("", |end| &end.node),
        state: 'X',
        threads: 0,
        cpu: None,
        rss_bytes: 0,
        limits: row.quota.map(|quota| quota.limits).unwrap_or_default().into(),
        pages_elsewhere: &NO_PAGES,
        lent: None,
        lost_ports: &NO_PORTS,
        segments: &[],
        depends_on: Dependencies::default(),
        replaced_code: false,
        moves: 0,
        user: &row.user,
        name: row.labels.name.as_deref(),
        command: &row.command,
        exit: Some(ended::json_exit(row)),
    }
}

/// On a narrow terminal, columns with a rank are left out, the highest rank first.
const COLUMNS: [Column; 13] = [
    Column::right("PID"),
    Column::right("PPID").rank(3),
    Column::left("HOME").rank(1),
    Column::left("NODE"),
    Column::left("S"),
    Column::right("THR").rank(5),
    Column::right("CPU"),
    Column::right("WANTS").rank(6),
    Column::right("RSS"),
    Column::left("ELSEWHERE").rank(2),
    Column::right("MOVES").rank(4),
    Column::left("USER"),
    Column::left("COMMAND"),
];

/// Formats the table. Each line is cut at `width`, if there is one.
fn table(rows: &[ProcessRow], width: Option<usize>) -> String {
    table::aligned(&COLUMNS, rows.iter().map(cells), width)
}

fn cells(row: &ProcessRow) -> [String; 13] {
    let elsewhere: Vec<String> = row
        .pages_elsewhere
        .iter()
        .map(|(node, pages)| format!("{node}:{pages}"))
        .collect();
    [
        row.pid.to_string(),
        row.ppid.to_string(),
        row.home.clone(),
        row.node.clone(),
        row.state.to_string(),
        row.threads.to_string(),
        row.cpu.map_or_else(|| "-".into(), |cpu| cpus(cpu.used)),
        row.cpu.map_or_else(|| "-".into(), |cpu| cpus(cpu.wanted)),
        bytes(row.rss_bytes),
        if elsewhere.is_empty() {
            "-".into()
        } else {
            elsewhere.join(",")
        },
        row.moves.to_string(),
        row.user.clone(),
        title(row.name.as_deref(), &row.command),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(pid: i32, command: &str) -> ProcessRow {
        ProcessRow {
            pid: Pid(pid),
            ppid: Pid(1),
            home: "n1".into(),
            node: "n2".into(),
            state: 'S',
            threads: 4,
            cpu: Some(CpuLoad {
                used: 250,
                wanted: 1000,
                waiting: 750,
            }),
            rss_bytes: 12_900_000,
            pages_elsewhere: [("n1".to_owned(), 2048), ("n3".to_owned(), 7)].into(),
            lost_ports: BTreeMap::new(),
            segments: Vec::new(),
            lent: None,
            has_replaced_code: false,
            moves: 3,
            user: "root".into(),
            uid: Some(0),
            saved_uid: Some(0),
            depends_on: BTreeMap::new(),
            limits: Default::default(),
            name: None,
            command: command.into(),
        }
    }

    #[test]
    fn the_table_is_aligned_and_cut() {
        let rows = [
            row(129, "python3 -c \u{1b}[2Jx"),
            ProcessRow {
                pages_elsewhere: [].into(),
                ..row(12_865, "sleep 9")
            },
        ];
        assert_eq!(
            table(&rows, None),
            "  PID PPID HOME NODE S THR  CPU WANTS RSS ELSEWHERE    MOVES USER COMMAND\n\
             \x20 129    1 n1   n2   S   4 0.25  1.00 12M n1:2048,n3:7     3 root python3 -c ?[2Jx\n\
             12865    1 n1   n2   S   4 0.25  1.00 12M -                3 root sleep 9\n"
        );
        assert!(table(&rows, Some(20)).lines().all(|l| l.chars().count() <= 20));
        // The command stays visible while other columns are left out.
        let narrow = table(&rows[1..], Some(45));
        assert_eq!(narrow.lines().next(), Some("  PID HOME NODE S  CPU RSS USER COMMAND"));
    }

    #[test]
    fn memory_that_nodes_share_is_told() {
        let on = |pid, node: &str| ProcessRow {
            node: node.into(),
            segments: vec![SegmentRow {
                id: "s".into(),
                name: "/dev/shm/x".into(),
                bytes: 1 << 20,
                traffic: dunlin_proto::control::SegmentTraffic {
                    pages_per_second: 50,
                    contended: vec![(0x3000, 40)],
                },
            }],
            ..row(pid, "x")
        };
        assert_eq!(
            dependencies::lines(&[on(129, "n1"), on(130, "n2"), on(131, "n2"), row(132, "x")]),
            [
                "processes 130 131 depend on n1 (home, memory, shared-memory), n3 (memory)",
                "process 129 depends on n2 (shared-memory), n3 (memory)"
            ]
        );
        assert!(shared_over_nodes(&[on(1, "n1"), on(2, "n1")]).is_empty());
        assert_eq!(
            shared_over_nodes(&[on(1, "n1"), on(2, "n2"), on(4, "n2"), row(3, "x")]),
            [
                "1 on n1, 2 4 on n2 share /dev/shm/x (1.0M)",
                "  100 pages/s; fought over: 0x3000 (80/s)"
            ]
        );
    }

    #[test]
    fn sizes_have_three_digits() {
        let cases = [
            (0, "0B"),
            (999, "999B"),
            (4096, "4.0K"),
            (12_900_000, "12M"),
            (1 << 20, "1.0M"),
            (5 << 40, "5.0T"),
        ];
        for (value, text) in cases {
            assert_eq!(bytes(value), text);
        }
    }
}
