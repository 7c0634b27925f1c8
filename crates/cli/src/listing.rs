//! Sums up the processes of each program, for `dunlin ps --programs`, `top` and the web page.

use crate::exit::{self, Failed, Outcome};
use crate::processes::{self, JsonLoad, cpus};
use crate::table::{self, Column};
use crate::text::{age, bytes, plain, title};
use crate::{Target, terminal};
use dunlin_proto::control::{HealthState, ProcessRow, ProgramRequest, ProgramRow, Reply, Request};
use dunlin_proto::ids::Pid;
use dunlin_proto::load::CpuLoad;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// A longer list of ports or volumes, or name of an image, is cut in a table.
const MOST_IN_CELL: usize = 32;

/// On a narrow terminal, columns with a rank are left out, the highest rank first.
pub const COLUMNS: [Column; 14] = [
    Column::right("PID"),
    Column::left("NODE"),
    Column::right("PROCS").rank(7),
    Column::right("CPU"),
    Column::right("WANTS").rank(8),
    Column::right("RSS"),
    Column::right("MOVES").rank(9),
    Column::left("USER").rank(6),
    Column::right("RESTARTS").rank(3).optional(),
    Column::left("HEALTH").rank(1).optional(),
    Column::left("PORTS").rank(2).optional(),
    Column::left("IMAGE").rank(4).optional(),
    Column::left("VOLUMES").rank(5).optional(),
    Column::left("COMMAND"),
];

/// A run with its processes. A service that waits has none.
#[derive(Debug, Clone, Default)]
pub struct Program {
    pub about: ProgramRow,
    /// The first one stands for the program.
    pub processes: Vec<ProcessRow>,
}

/// What the daemon knows of the runs.
pub fn ask(target: &Target) -> Result<Vec<ProgramRow>, Failed> {
    match target.ask(&Request::Programs(ProgramRequest::List))? {
        Reply::Programs(rows) => Ok(rows),
        other => Err(exit::unexpected(other)),
    }
}

/// Gives each process to its run. One of no known run joins its parent, or else is a program of its own.
pub fn group(runs: Vec<ProgramRow>, processes: &[ProcessRow]) -> Vec<Program> {
    let by_pid = BTreeMap::from_iter(processes.iter().map(|it| (it.pid, it)));
    let (mut all, mut places) = (Vec::new(), BTreeMap::<Pid, usize>::new());
    // The sessions that a container's processes begin stem from its runtime, which is no run.
    let has_parent = |pid: &Pid| by_pid.get(pid).is_none_or(|it| by_pid.contains_key(&it.ppid));
    let is_own = |it: &ProgramRow| !it.command.is_empty() || it.name.is_some() || !it.processes.iter().all(has_parent);
    for about in runs.into_iter().filter(is_own) {
        let is_new = |pid: &&Pid| by_pid.contains_key(pid) && *places.entry(**pid).or_insert(all.len()) == all.len();
        let mut processes = Vec::from_iter(about.processes.iter().filter(is_new).map(|pid| by_pid[pid].clone()));
        // A process is on two nodes while it moves.
        processes.dedup_by_key(|it| it.pid);
        if !processes.is_empty() || about.processes.is_empty() {
            all.push(Program { about, processes });
        }
    }
    for process in processes {
        let lineage = std::iter::successors(Some(process), |it| by_pid.get(&it.ppid).copied());
        let unplaced = lineage
            .take(by_pid.len())
            .take_while(|it| !places.contains_key(&it.pid));
        for row in Vec::from_iter(unplaced).into_iter().rev() {
            let at = places.get(&row.ppid).copied().unwrap_or(all.len());
            all.extend((at == all.len()).then(Program::default));
            if places.insert(row.pid, at).is_none() {
                all[at].processes.push(row.clone());
            }
        }
    }
    for Program { about, processes } in &mut all {
        if let Some(first) = processes.first().filter(|_| about.command.is_empty()) {
            (about.name, about.user, about.command) = (first.name.clone(), first.user.clone(), first.command.clone());
        }
    }
    all.sort_by_key(|it| (it.pid().is_none(), it.pid()));
    all
}

pub fn health_word(state: HealthState) -> &'static str {
    match state {
        HealthState::Starting => "starting",
        HealthState::Healthy => "healthy",
        HealthState::Unhealthy => "unhealthy",
    }
}

impl Program {
    /// One process, shown like a program.
    pub fn of_process(row: &ProcessRow) -> Program {
        let about = ProgramRow {
            user: row.user.clone(),
            command: row.command.clone(),
            ..ProgramRow::default()
        };
        let processes = vec![row.clone()];
        Program { about, processes }
    }

    /// `None` for a service that waits.
    pub fn pid(&self) -> Option<Pid> {
        self.processes.first().map(|it| it.pid)
    }

    /// The names of the nodes that have its processes.
    pub fn nodes(&self) -> Vec<&str> {
        Vec::from_iter(BTreeSet::from_iter(self.processes.iter().map(|it| it.node.as_str())))
    }

    /// `None` if no process was measured.
    pub fn cpu(&self) -> Option<CpuLoad> {
        self.processes.iter().filter_map(|it| it.cpu).reduce(|mut sum, load| {
            sum += load;
            sum
        })
    }

    /// Pages that its processes share count for each.
    pub fn rss_bytes(&self) -> u64 {
        self.processes
            .iter()
            .fold(0, |sum, it| sum.saturating_add(it.rss_bytes))
    }

    pub fn has_replaced_code(&self) -> bool {
        self.processes.iter().any(|process| process.has_replaced_code)
    }

    fn ports(&self) -> Vec<String> {
        let each = self.about.ports.iter();
        each.map(|(port, proto)| format!("{port}/{}", proto.to_string().to_lowercase()))
            .collect()
    }

    /// For how long it has slept, or else its health, or else the age of its last checkpoint.
    fn condition(&self) -> Option<String> {
        let sleeps = self.processes.iter().any(|it| it.state == ProcessRow::ASLEEP);
        match (self.about.checkpoint_age_seconds.map(age), self.about.health) {
            (Some(age), _) if sleeps => Some(format!("asleep {age}")),
            (_, Some(health)) => Some(health_word(health).into()),
            (age, None) => age.map(|age| format!("saved {age} ago")),
        }
    }

    /// Its health, restarts, ports, image and volumes in words, as far as it has any.
    pub fn facts(&self) -> String {
        let about = &self.about;
        let list = |what: &str, all: &[String]| (!all.is_empty()).then(|| format!("{what} {}", all.join(" ")));
        let all = [
            self.condition(),
            about.restarts.map(|it| format!("restarts {it}")),
            list("ports", &self.ports()),
            list("image", about.image.as_slice()),
            list("volumes", &about.volumes),
        ];
        plain(&Vec::from_iter(all.into_iter().flatten()).join(", "))
    }

    /// Its row under [`COLUMNS`].
    pub fn cells(&self) -> [String; 14] {
        let (about, first) = (&self.about, self.processes.first());
        let load = |part: fn(CpuLoad) -> u32| self.cpu().map_or("-".into(), |it| cpus(part(it)));
        let cut = |text: &str| match text.chars().count() > MOST_IN_CELL {
            true => format!("{:.*}…", MOST_IN_CELL - 1, plain(text)),
            false => plain(text),
        };
        [
            first.map_or("-".into(), |it| it.pid.to_string()),
            first.map_or("waits".into(), |_| self.nodes().join(",")),
            self.processes.len().to_string(),
            load(|it| it.used),
            load(|it| it.wanted),
            format!("{:>4}", bytes(self.rss_bytes())),
            first.map_or(0, |it| it.moves).to_string(),
            plain(&about.user),
            about.restarts.map(|it| it.to_string()).unwrap_or_default(),
            self.condition().unwrap_or_default(),
            cut(&self.ports().join(",")),
            cut(about.image.as_deref().unwrap_or_default()),
            cut(&about.volumes.join(",")),
            title(about.name.as_deref(), &about.command),
        ]
    }

    /// Scripts rely on the names.
    pub fn json(&self) -> Value {
        let about = &self.about;
        json!({
            "pid": self.pid(),
            "name": about.name,
            "state": match self.processes.first() {
                None => "waiting",
                Some(first) if first.state == ProcessRow::ASLEEP => "asleep",
                Some(_) => "running",
            },
            "nodes": self.nodes(),
            "processes": Vec::from_iter(self.processes.iter().map(|it| it.pid)),
            "cpu": self.cpu().map(JsonLoad::from),
            "rss_bytes": self.rss_bytes(),
            "user": about.user,
            "command": about.command,
            "image": about.image,
            "ports": self.ports(),
            "volumes": about.volumes,
            "health": about.health.map(health_word),
            "restarts": about.restarts,
            "checkpoint_age_seconds": about.checkpoint_age_seconds,
            "replaced_code": self.has_replaced_code(),
            "waits": about.waits.as_ref().map(|problem| json!({"why": problem.what, "hint": problem.hint})),
        })
    }
}

/// `dunlin ps --programs`.
pub fn ps(json: bool, target: &Target) -> Outcome {
    let runs = ask(target)?;
    let rows = processes::rows(target)?;
    let all = group(runs, &rows);
    if json {
        return exit::print_json(&Vec::from_iter(all.iter().map(Program::json)));
    }
    processes::with_replaced_code(&rows).inspect(|line| exit::say(line));
    let width = terminal::size(std::io::stdout()).map(|size| usize::from(size.cols));
    exit::print(&table::aligned(&COLUMNS, all.iter().map(Program::cells), width))
}
