//! `dunlin checkpoint` saves a program that runs on, `dunlin restore` brings it back, and `dunlin checkpoints` lists, verifies and
//! removes the checkpoints of all nodes.

mod parcels;

use crate::exit::{self, Failed, NOT_THERE, Outcome};
use crate::processes::warn_of_silent;
use crate::table::{Column, aligned};
use crate::text::{age, bytes, plain};
use crate::{Target, moving};
use clap::{Args, Subcommand};
use dunlin_proto::control::{CheckpointRequest, CheckpointRow, Leeway, Reply, Request, Sequel};
use parcels::PassphraseArgs;
use serde_json::json;

const COLUMNS: [Column; 6] = [
    Column::left("ID"),
    Column::left("NODES"),
    Column::right("SIZE"),
    Column::right("AGE"),
    Column::left("GOES ON"),
    Column::left("PROGRAMS"),
];

#[derive(Debug, Args)]
pub struct CheckpointArgs {
    /// The program
    #[arg(value_name = "PID|NAME", value_parser = crate::process)]
    program: String,
    /// Print the checkpoint as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// An ID from `dunlin checkpoints`, or a program for its newest checkpoint
    #[arg(value_name = "ID|PID|NAME")]
    checkpoint: String,
    /// Restore it on this node [default: one that has the checkpoint]
    #[arg(long, value_name = "NODE")]
    on: Option<String>,
    #[command(flatten)]
    leeway: LeewayArgs,
}

#[derive(Debug, Default, Args)]
pub struct LeewayArgs {
    /// Accept that it does again what it has done outside its volumes since its checkpoint
    #[arg(long)]
    repeat_writes: bool,
    /// Accept that it forgets what it has confirmed to clients since its checkpoint
    #[arg(long)]
    lose_writes: bool,
}

impl From<LeewayArgs> for Leeway {
    fn from(args: LeewayArgs) -> Leeway {
        Leeway {
            repeats_writes: args.repeat_writes,
            loses_writes: args.lose_writes,
        }
    }
}

#[derive(Debug, Args)]
pub struct CheckpointsArgs {
    /// Print the list as JSON
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Read all copies of a checkpoint from their disks, and fail if one is damaged
    Verify {
        /// An ID, or a program for all its checkpoints; all checkpoints without it
        #[arg(value_name = "ID|PID|NAME")]
        checkpoint: Option<String>,
    },
    /// Delete a checkpoint; programs that sleep in it count as killed, and a service starts anew
    Rm {
        /// An ID, or a program for all its checkpoints
        #[arg(value_name = "ID|PID|NAME")]
        checkpoint: String,
    },
    /// Write a checkpoint with its volumes to the standard output, encrypted by a passphrase
    Export {
        /// An ID, or a program for its newest checkpoint
        #[arg(value_name = "ID|PID|NAME")]
        checkpoint: String,
        #[command(flatten)]
        passphrase: PassphraseArgs,
    },
    /// Read an export from the standard input, and keep it on this node for `dunlin restore`
    Import {
        #[command(flatten)]
        passphrase: PassphraseArgs,
    },
}

fn ask(target: &Target, request: CheckpointRequest) -> Result<Reply, Failed> {
    target.ask_with_progress(&Request::Checkpoints(request))
}

pub fn checkpoint(CheckpointArgs { program, json }: CheckpointArgs, target: &Target) -> Outcome {
    let name = plain(&program);
    match ask(target, CheckpointRequest::Make(program))? {
        Reply::Checkpoints { ref rows, .. } if let [row] = &rows[..] => match json {
            true => exit::print_json(&json_of(row)),
            false => exit::print(&format!(
                "{name} runs on after a pause of {} ms: checkpoint {} is on {}, and has {} that are new\n",
                row.pause.unwrap_or_default().as_millis(),
                row.id,
                plain(&row.nodes.join(" and ")),
                bytes(row.new_bytes)
            )),
        },
        Reply::Refused(obstacles) => Err(moving::refused(
            &format!("{name} gets no checkpoint, and runs on"),
            &obstacles,
        )),
        other => Err(exit::unexpected(other)),
    }
}

/// Prints the PID, as `dunlin run -d` does.
pub fn restore(RestoreArgs { checkpoint, on, leeway }: RestoreArgs, target: &Target) -> Outcome {
    let (id, leeway) = (find(&list(target)?, &checkpoint)?[0].id, leeway.into());
    match ask(target, CheckpointRequest::Restore { id, on, leeway })? {
        Reply::Restarted(pid) => exit::print(&format!("{pid}\n")),
        Reply::Refused(obstacles) => Err(moving::refused(&format!("checkpoint {id} is not restored"), &obstacles)),
        other => Err(exit::unexpected(other)),
    }
}

fn list(target: &Target) -> Result<Vec<CheckpointRow>, Failed> {
    match ask(target, CheckpointRequest::List)? {
        Reply::Checkpoints { rows, silent } => {
            warn_of_silent(&silent, "the checkpoints there are left out");
            Ok(rows)
        }
        other => Err(exit::unexpected(other)),
    }
}

pub fn checkpoints(CheckpointsArgs { json, action }: CheckpointsArgs, target: &Target) -> Outcome {
    let rows = list(target)?;
    let carry_out = |request, row: &CheckpointRow, result: &str| match ask(target, request)? {
        Reply::Done => exit::print(&format!("checkpoint {} of {} {result}\n", row.id, programs(row))),
        other => Err(exit::unexpected(other)),
    };
    let verify = |row: &CheckpointRow| carry_out(CheckpointRequest::Verify(row.id), row, "is whole");
    let remove = |row: &CheckpointRow| carry_out(CheckpointRequest::Remove(row.id), row, "is deleted");
    match action {
        None if json => exit::print_json(&Vec::from_iter(rows.iter().map(json_of))),
        None => exit::print(&aligned(&COLUMNS, rows.iter().map(cells), None)),
        Some(Action::Verify { checkpoint: Some(word) }) => exit::try_all(find(&rows, &word)?.into_iter().map(verify)),
        Some(Action::Verify { checkpoint: None }) => exit::try_all(rows.iter().map(verify)),
        Some(Action::Rm { checkpoint }) => exit::try_all(find(&rows, &checkpoint)?.into_iter().map(remove)),
        Some(Action::Export { checkpoint, passphrase }) => {
            parcels::export(find(&rows, &checkpoint)?[0], &passphrase, target)
        }
        Some(Action::Import { passphrase }) => parcels::import(&passphrase, target),
    }
}

/// The checkpoints with this ID or program, the newest first. There is one at least.
fn find<'a>(rows: &'a [CheckpointRow], word: &str) -> Result<Vec<&'a CheckpointRow>, Failed> {
    let is_named = |row: &&CheckpointRow| {
        let mut runs = row.runs.iter();
        row.id.to_string() == word || runs.any(|(pid, name)| pid.to_string() == word || name.as_deref() == Some(word))
    };
    let found = Vec::from_iter(rows.iter().filter(is_named));
    if found.is_empty() {
        let message = format!(
            "there is no checkpoint {}\nhint: `dunlin checkpoints` lists them",
            plain(word)
        );
        return Err(Failed::new(NOT_THERE, message));
    }
    Ok(found)
}

fn programs(row: &CheckpointRow) -> String {
    let words = row
        .runs
        .iter()
        .map(|(pid, name)| name.as_deref().map_or(pid.to_string(), plain));
    Vec::from_iter(words).join(", ")
}

fn sequel_word(sequel: Sequel) -> &'static str {
    match sequel {
        Sequel::Wake => "wake",
        Sequel::Boot => "boot",
        Sequel::Restore => "restore",
    }
}

fn cells(row: &CheckpointRow) -> [String; 6] {
    [
        row.id.to_string(),
        plain(&row.nodes.join(",")),
        bytes(row.bytes),
        age(row.age.as_secs()),
        format!("by {}", sequel_word(row.sequel)),
        programs(row),
    ]
}

/// Scripts rely on the names.
fn json_of(row: &CheckpointRow) -> serde_json::Value {
    let program = |(pid, name): &(dunlin_proto::ids::Pid, _)| json!({"pid": (pid.0 != 0).then_some(pid), "name": name});
    json!({
        "id": row.id.to_string(),
        "nodes": row.nodes,
        "programs": Vec::from_iter(row.runs.iter().map(program)),
        "bytes": row.bytes,
        "new_bytes": row.new_bytes,
        "age_seconds": row.age.as_secs(),
        "pause_ms": row.pause.map(|pause| pause.as_secs_f64() * 1e3),
        "goes_on_by": sequel_word(row.sequel),
    })
}
