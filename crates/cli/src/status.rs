//! `dunlin status` says whether all is well.

use crate::Target;
use crate::exit::{self, FAILED, Failed, Outcome};
use crate::text::plain;
use dunlin_proto::control::{HealthRow, Reply, Request};
use serde::Serialize;

/// The output of `--json`. Scripts rely on the names.
#[derive(Debug, Serialize)]
pub struct JsonStatus<'a> {
    ok: bool,
    checks: Vec<JsonCheck<'a>>,
}

#[derive(Debug, Serialize)]
struct JsonCheck<'a> {
    topic: &'a str,
    ok: bool,
    text: &'a str,
    hint: Option<&'a str>,
}

pub fn ask(target: &Target) -> Result<Vec<HealthRow>, Failed> {
    match target.ask(&Request::Health)? {
        Reply::Health(rows) => Ok(rows),
        other => Err(exit::unexpected(other)),
    }
}

pub fn json_status(rows: &[HealthRow]) -> JsonStatus<'_> {
    let checks = Vec::from_iter(rows.iter().map(|row| JsonCheck {
        topic: &row.topic,
        ok: row.hint.is_none(),
        text: &row.text,
        hint: row.hint.as_deref(),
    }));
    JsonStatus {
        ok: checks.iter().all(|check| check.ok),
        checks,
    }
}

/// Ends with 0 only if all is well.
pub fn status(json: bool, target: &Target) -> Outcome {
    let rows = ask(target)?;
    let status = json_status(&rows);
    match json {
        true => exit::print_json(&status),
        false => exit::print(&String::from_iter(rows.iter().map(lines))),
    }?;
    Ok(if status.ok { 0 } else { FAILED })
}

fn lines(row: &HealthRow) -> String {
    let (topic, text) = (plain(&row.topic), plain(&row.text));
    match &row.hint {
        None => format!("ok    {topic:<8}  {text}\n"),
        Some(hint) => format!("FAULT {topic:<8}  {text}\n{:16}hint: {}\n", "", plain(hint)),
    }
}
