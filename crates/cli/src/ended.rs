//! The runs that are over: their lines in `dunlin ps -a`, and their names in `logs` and `wait`.

use crate::exit::{self, Failed, NOT_THERE, UNREACHABLE};
use crate::table::{self, Column};
use crate::text::{clock, plain, title};
use crate::{Target, signals};
use dunlin_proto::control::{ExitStatus, Reply, Request, RunRow};
use dunlin_proto::ids::Pid;
use serde::Serialize;

/// The end of a run in JSON. Scripts rely on the names. All are null if it was lost with its node.
#[derive(Debug, Default, Serialize)]
pub struct JsonExit {
    code: Option<i32>,
    signal: Option<i32>,
    at_ms: Option<u64>,
    out_of_memory: Option<bool>,
}

/// What a PID or a name stands for.
pub enum Named {
    /// A PID as it was given, or that of the process that has the name.
    Process(Pid),
    /// The last run that had the name, and whether its PID is that of a later program too.
    Over(Box<RunRow>, bool),
}

/// The runs that are over, oldest first.
pub fn rows(target: &Target) -> Result<Vec<RunRow>, Failed> {
    match target.ask(&Request::Ended)? {
        Reply::Ended { rows, .. } => Ok(rows),
        other => Err(exit::unexpected(other)),
    }
}

/// Looks a name up among the processes, and then among the runs that are over.
pub fn find(process: &str, target: &Target) -> Result<Named, Failed> {
    let unknown = match target.pid(process) {
        Err(failed) if matches!(failed.code, NOT_THERE | UNREACHABLE) => failed,
        found => return found.map(Named::Process),
    };
    let rows = rows(target).unwrap_or_default();
    let at = rows.iter().rposition(|row| row.labels.name.as_deref() == Some(process));
    // A silent node may have the next start of a service.
    let at = at.filter(|at| unknown.code == NOT_THERE || rows[*at].instance.is_none());
    let (run, later) = rows[at.ok_or(unknown)?..].split_first().expect("it was found");
    let living = target.processes()?.into_iter().map(|row| row.pid);
    let is_reused = living.chain(later.iter().map(|row| row.pid)).any(|pid| pid == run.pid);
    Ok(Named::Over(Box::new(run.clone()), is_reused))
}

/// Tells the user if the run with this first process has just ended by its memory limit.
pub fn explain(pid: Pid, status: ExitStatus, target: &Target) {
    if status.is_by_sigkill()
        && let Some(run) = rows(target).unwrap_or_default().iter().rfind(|row| row.pid == pid)
    {
        explain_run(run);
    }
}

/// The same for any run that is over.
pub fn explain_run(run: &RunRow) {
    if let Some(bytes) = run
        .quota
        .and_then(|quota| quota.limits.memory_bytes)
        .filter(|_| run.is_out_of_memory)
    {
        exit::say(&format!(
            "process {} has ended at its memory limit of {} MiB\nhint: give it more by --memory",
            run.pid,
            bytes >> 20
        ));
    }
}

/// The end of a run in the form of `--json`.
pub fn json_exit(row: &RunRow) -> JsonExit {
    let Some(end) = &row.end else {
        return JsonExit::default();
    };
    let (code, signal) = match end.status {
        ExitStatus::Code(code) => (Some(code), None),
        ExitStatus::Signal { signal, .. } => (None, Some(signal)),
        ExitStatus::Unknown => (None, None),
    };
    JsonExit {
        code,
        signal,
        at_ms: Some(end.at_ms),
        out_of_memory: Some(row.is_out_of_memory),
    }
}

/// On a narrow terminal, columns with a rank are left out, the highest rank first.
const COLUMNS: [Column; 7] = [
    Column::right("PID"),
    Column::left("HOME").rank(2),
    Column::left("NODE"),
    Column::left("ENDED").rank(1),
    Column::left("STATUS"),
    Column::left("USER"),
    Column::left("COMMAND"),
];

/// Formats the table. Each line is cut at `width`, if there is one.
pub fn table(rows: &[RunRow], width: Option<usize>) -> String {
    table::aligned(&COLUMNS, rows.iter().map(cells), width)
}

fn cells(row: &RunRow) -> [String; 7] {
    let end = row.end.as_ref();
    [
        row.pid.to_string(),
        row.home.clone(),
        end.map_or("-".into(), |end| end.node.clone()),
        end.map_or("-".into(), |end| clock(end.at_ms)),
        match end.map(|end| end.status) {
            Some(_) if row.is_out_of_memory => "out of memory".into(),
            Some(ExitStatus::Code(code)) => format!("exit {code}"),
            Some(ExitStatus::Signal { signal, .. }) => signals::name(signal),
            Some(ExitStatus::Unknown) => "unknown".into(),
            None => "lost".into(),
        },
        plain(&row.user),
        title(row.labels.name.as_deref(), &row.command),
    ]
}
