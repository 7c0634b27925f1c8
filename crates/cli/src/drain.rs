//! `dunlin drain`, and the same request for `top` and the web page.

use crate::Target;
use crate::exit::{self, Failed, Outcome};
use crate::moving::refused;
use crate::text::{plain, plain_message, plain_problem};
use dunlin_proto::control::{MoveMode, Reply, Request};

/// What happens before a drain ends, in words.
pub enum Step {
    /// A program has left.
    Left(String),
    /// It is outdated at the end.
    Note(String),
    /// It matters to whoever switches the node off.
    Warning(String),
}

/// How the programs leave.
#[derive(Default)]
pub struct Manner {
    /// When their pages travel.
    pub mode: Option<MoveMode>,
    /// Whether those go too that have written files which stay.
    pub leaves_files: bool,
    /// Those stay whose pause is forecast to be longer.
    pub max_pause_ms: Option<u32>,
}

/// Sends the programs of a node to others, or lets it take programs in again.
pub fn drain(node: &str, undo: bool, manner: Manner, target: &Target) -> Outcome {
    let last = follow(node, undo, manner, target, |step| match step {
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

/// Makes the request, and returns its last reply.
pub fn follow(
    node: &str,
    undo: bool,
    Manner {
        mode,
        leaves_files,
        max_pause_ms,
    }: Manner,
    target: &Target,
    mut each: impl FnMut(Step) -> Result<(), Failed>,
) -> Result<Reply, Failed> {
    let request = match max_pause_ms {
        Some(max_pause_ms) => Request::DrainWithin {
            node: node.into(),
            mode,
            leaves_files,
            max_pause_ms,
        },
        None => Request::Drain {
            node: node.into(),
            undo,
            mode,
            takes_notes: true,
            takes_warnings: true,
            leaves_files,
        },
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
        // A daemon of release 0.2.0 has drained the node, or has passed the request on.
        Reply::Note(note) if note.starts_with("warning: ") => each(Step::Warning(plain_message(&note))),
        Reply::Note(note) => each(Step::Note(plain(&note))),
        other => Err(exit::unexpected(other)),
    })
}
