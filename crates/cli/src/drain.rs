//! `dunlin drain`, and the same request for `top` and the web page.

mod plan;

pub use plan::Plan;

use crate::Target;
use crate::exit::{self, Failed, Outcome};
use crate::mode::Mode;
use crate::moving::refused;
use crate::text::{plain, plain_problem};
use clap::Args;
use dunlin_proto::control::{DrainRequest, Reply, Request};

/// The arguments of `dunlin drain`.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The node
    #[arg(value_name = "NODE")]
    name: String,
    /// Let it take programs in again
    #[arg(long)]
    undo: bool,
    /// When the memory of the programs is sent
    #[arg(long, value_enum, default_value_t = Mode::Auto, conflicts_with = "undo")]
    mode: Mode,
    /// Also send away the programs that have written files which cannot follow them; those files stay on the node
    #[arg(long, conflicts_with = "undo")]
    leave_files: bool,
    /// Leave the programs on the node whose pause is forecast to be longer than so many milliseconds
    #[arg(long, value_name = "MS", conflicts_with = "undo")]
    max_pause: Option<u32>,
    /// End after so many seconds, and name what is left; a move that has begun goes on
    #[arg(long, value_name = "SECONDS", conflicts_with = "undo", value_parser = clap::value_parser!(u32).range(1..))]
    timeout: Option<u32>,
    /// Only show which programs would go where, and what would be in the way
    #[arg(long, conflicts_with_all = ["undo", "timeout"])]
    dry_run: bool,
    /// The plan as JSON: {groups: [{pid, name, processes, to, memory_bytes, volume_bytes, pause_ms}], obstacles: [{pid, kind,
    /// object, why, hint}]}
    #[arg(long, requires = "dry_run")]
    json: bool,
}

/// What happens before a drain ends, in words.
pub enum Step {
    /// A program has left.
    Left(String),
    /// It is outdated at the end.
    Note(String),
    /// It matters to whoever switches the node off.
    Warning(String),
}

/// Sends the programs of a node to others, or lets it take programs in again.
pub fn main(args: DrainArgs, target: &Target) -> Outcome {
    let (node, undo) = (&args.name, args.undo);
    let request = DrainRequest {
        node: node.clone(),
        mode: args.mode.fixed(),
        leaves_files: args.leave_files,
        max_pause_ms: args.max_pause,
        timeout_s: args.timeout,
        is_dry_run: args.dry_run,
    };
    if args.dry_run {
        return plan::show(request, args.json, target);
    }
    let last = ask(request, undo, target, |step| match step {
        Step::Left(text) => exit::print(&format!("{text}\n")).map(drop),
        Step::Note(text) | Step::Warning(text) => {
            exit::say(&text);
            Ok(())
        }
    })?;
    match last {
        Reply::Done if undo => exit::print(&format!("{node} takes programs in again\n")),
        Reply::Done => exit::print(&format!("{node} is empty, and takes no programs in\n")),
        Reply::Refused(obstacles) => Err(refused(
            &format!("{node} takes nobody in, but these stay or depend on it"),
            &obstacles,
        )),
        other => Err(exit::unexpected(other)),
    }
}

/// Asks for a drain with default options, or for its end. Returns the last reply.
pub fn follow(
    node: &str,
    undo: bool,
    target: &Target,
    each: impl FnMut(Step) -> Result<(), Failed>,
) -> Result<Reply, Failed> {
    let request = DrainRequest {
        node: node.into(),
        ..DrainRequest::default()
    };
    ask(request, undo, target, each)
}

fn ask(
    drain: DrainRequest,
    undo: bool,
    target: &Target,
    mut each: impl FnMut(Step) -> Result<(), Failed>,
) -> Result<Reply, Failed> {
    let node = drain.node.clone();
    let request = match undo {
        true => Request::Undrain { node: drain.node },
        false => Request::Drain(drain),
    };
    target.follow(&request, |reply| match reply {
        Reply::Left {
            pid,
            to,
            remaining,
            mode,
        } => each(Step::Left(format!(
            "process {pid} runs on {to} now ({mode}); {remaining} left on {node}"
        ))),
        Reply::Warning(warning) => each(Step::Warning(format!("warning: {}", plain_problem(&warning)))),
        Reply::Note(note) => each(Step::Note(plain(&note))),
        other => Err(exit::unexpected(other)),
    })
}
