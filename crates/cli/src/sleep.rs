//! `dunlin hibernate` saves programs on the disk of their node, and `dunlin wake` continues them.

use crate::exit::{self, FAILED, Failed, NOT_THERE, Outcome, USAGE};
use crate::text::{bytes, plain};
use crate::{Target, listing, moving, processes};
use clap::Args;
use dunlin_proto::control::{ProcessRow, ProgramRequest, Reply, Request};
use std::collections::BTreeSet;

#[derive(Debug, Args)]
pub struct SleepArgs {
    /// The programs
    #[arg(value_name = "PID|NAME", value_parser = crate::process, required_unless_present_any = ["all", "cluster"])]
    programs: Vec<String>,
    /// All programs of this node; those that fall asleep this way wake by themselves after its next boot
    #[arg(long, conflicts_with = "programs")]
    all: bool,
    /// The same for all nodes, so that the whole cluster can be switched off
    #[arg(long, conflicts_with_all = ["programs", "all"])]
    cluster: bool,
}

#[derive(Debug, Args)]
pub struct WakeArgs {
    #[command(flatten)]
    sleepers: SleepArgs,
    /// Move them to this node as soon as they run
    #[arg(long, value_name = "NODE", conflicts_with_all = ["all", "cluster"])]
    on: Option<String>,
}

pub fn wake(WakeArgs { sleepers, on }: WakeArgs, target: &Target) -> Outcome {
    let Some(node) = on else {
        return change(Change::Wake, sleepers, target);
    };
    let Reply::Nodes { rows, .. } = target.ask(&Request::Nodes)? else {
        return Err(Failed::new(FAILED, "the daemon does not list the nodes"));
    };
    if !rows.iter().any(|row| row.name == node && !row.is_drained) {
        let message = format!(
            "no node called {} takes programs\nhint: `dunlin nodes` lists them",
            plain(&node)
        );
        return Err(Failed::new(USAGE, message));
    }
    let programs = sleepers.programs.clone();
    change(Change::Wake, sleepers, target)?;
    exit::try_all(
        programs
            .into_iter()
            .map(|program| moving::bring(program, &node, target)),
    )
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Hibernate,
    Wake,
}

pub fn change(change: Change, SleepArgs { programs, all, cluster }: SleepArgs, target: &Target) -> Outcome {
    let named = (!all && !cluster).then_some(programs);
    let programs = named.clone().map_or_else(|| applicable(change, all, target), Ok)?;
    if programs.is_empty() {
        return exit::print("nothing to do\n");
    }
    exit::try_all(programs.iter().map(|program| {
        let request = match change {
            Change::Hibernate => ProgramRequest::Hibernate {
                program: program.clone(),
                named: named.clone(),
                // A guest of this node would sleep at its home, and wait for a boot that does not come.
                recalls: !all,
            },
            Change::Wake => ProgramRequest::Wake(program.clone()),
        };
        let has_ended = |failed: &Failed| {
            let is_listed = || applicable(change, all, target).map_or(true, |now| now.contains(program));
            named.is_none() && failed.code == NOT_THERE && !is_listed()
        };
        match change_one(change, program, request, target) {
            Err(failed) if has_ended(&failed) => exit::print(""),
            done => exit::print(&done?),
        }
    }))
}

fn change_one(change: Change, word: &str, request: ProgramRequest, target: &Target) -> Result<String, Failed> {
    let name = plain(word);
    let (refusal, state) = match change {
        Change::Hibernate => ("cannot sleep, and runs on", "sleeps"),
        Change::Wake => ("cannot wake, and sleeps on", "is awake"),
    };
    let sleep = match target.ask_with_progress(&Request::Programs(request))? {
        Reply::Slept(sleep) if sleep.runs.is_empty() => return Ok(format!("{name} {state}\n")),
        Reply::Slept(sleep) => sleep,
        Reply::Refused(obstacles) => return Err(moving::refused(&format!("{name} {refusal}"), &obstacles)),
        other => return Err(exit::unexpected(other)),
    };
    let processes = match (sleep.processes, sleep.runs.len()) {
        (1, _) => "1 process".into(),
        (count, 1) => format!("{count} processes"),
        (count, runs) => format!("{count} processes of {runs} runs"),
    };
    Ok(format!(
        "{name} {state}: {processes}, checkpoint of {}\n",
        bytes(sleep.bytes)
    ))
}

/// The programs that the change applies to, of the target's node if `local`. A process whose run has ended is named by its PID,
/// and refused.
fn applicable(change: Change, local: bool, target: &Target) -> Result<Vec<String>, Failed> {
    let rows = match target.ask(&Request::Ps { local, load: false })? {
        Reply::Processes { rows, silent } if silent.is_empty() || change == Change::Wake => {
            processes::warn_of_silent(&silent, "what sleeps there is not woken");
            rows
        }
        Reply::Processes { silent, .. } => {
            let nodes = plain(&silent.join(", "));
            let message =
                format!("nothing sleeps, because these nodes do not answer: {nodes}\nhint: start their daemons");
            return Err(Failed::new(FAILED, message));
        }
        other => return Err(exit::unexpected(other)),
    };
    let applies = |row: &&ProcessRow| (row.state == ProcessRow::ASLEEP) == (change == Change::Wake);
    let rows = Vec::from_iter(rows.iter().filter(applies).cloned());
    let programs = listing::group(listing::ask(target)?, &rows);
    let words = programs.iter().filter_map(|program| {
        let pid = program
            .about
            .first
            .or(program.pid())
            .filter(|_| !program.processes.is_empty())?;
        let word = program.about.name.clone().unwrap_or_else(|| pid.to_string());
        // A health check has no run. It comes last, because it has ended when its container sleeps.
        Some((program.about.first.is_none(), word))
    });
    Ok(BTreeSet::from_iter(words).into_iter().map(|(_, word)| word).collect())
}
