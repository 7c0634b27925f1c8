//! `dunlin doctor` checks whether this machine can be a node.
//!
//! Each check tells what dunlin needs the feature for and what happens without it. `dunlin_sys::probe` tries the
//! features.

mod checks;
mod configuration;
mod outside;
mod paths;

use crate::exit::{self, FAILED, Outcome};
use crate::service::CONFIG;
use clap::Args;
use serde::Serialize;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// `dunlin doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// As JSON: an array of {name, status (ok, note or missing), found, purpose, consequence, hint}
    #[arg(long)]
    json: bool,
    /// Check this node configuration too [default: /etc/dunlin/node.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// The result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    /// The feature is there.
    Ok,
    /// dunlin works, but something is missing or slower.
    Note,
    /// dunlin does not work without the feature.
    Missing,
}

/// One check, as it is shown.
#[derive(Debug, Serialize)]
struct Row {
    name: String,
    status: Status,
    /// The version or value that the check found, or the error.
    found: String,
    /// What dunlin uses it for.
    purpose: &'static str,
    /// What happens without the feature. Empty if it is there.
    consequence: &'static str,
    /// How to get the feature. Empty if it is there.
    hint: String,
}

/// Runs all checks and shows their results.
pub fn main(args: DoctorArgs) -> Outcome {
    let mut rows = checks::all();
    let packaged = Some(Path::new(CONFIG)).filter(|path| path.exists());
    if let Some(config) = args.config.as_deref().or(packaged) {
        rows.extend(configuration::rows(config));
        rows.extend(outside::row(config));
        rows.extend(paths::rows(config));
    }
    if args.json {
        exit::print_json(&rows)
    } else {
        exit::print(&report(&rows))
    }?;
    Ok(if rows.iter().any(|r| r.status == Status::Missing) {
        FAILED
    } else {
        0
    })
}

fn report(rows: &[Row]) -> String {
    let mut text = String::new();
    let width = rows.iter().map(|r| r.name.chars().count()).max().unwrap_or(0);
    for row in rows {
        let status = match row.status {
            Status::Ok => "ok",
            Status::Note => "note",
            Status::Missing => "MISSING",
        };
        writeln!(text, "{status:<8}{:<width$}  {}", row.name, row.found).expect("strings grow");
        if row.status != Status::Ok {
            let indent = " ".repeat(8);
            writeln!(
                text,
                "{indent}for: {}\n{indent}without it: {}",
                row.purpose, row.consequence
            )
            .expect("strings grow");
            writeln!(text, "{indent}hint: {}", row.hint).expect("strings grow");
        }
    }
    let count = |status| rows.iter().filter(|r| r.status == status).count();
    match count(Status::Missing) {
        0 => writeln!(text, "\nthis machine can be a node ({} notes)", count(Status::Note)),
        n => writeln!(
            text,
            "\nthis machine cannot be a node: {n} of {} checks failed",
            rows.len()
        ),
    }
    .expect("strings grow");
    text
}
