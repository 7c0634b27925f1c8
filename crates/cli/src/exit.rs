//! Exit codes, and the messages of commands that failed. Scripts rely on the codes, which `--help` documents.

use crate::text::{plain, plain_json, plain_lines};
use dunlin_lab::LabError;
use dunlin_proto::control::{Failure, FailureKind, Reply};
use dunlin_proto::ids::Pid;
use std::io::{self, Write};
use std::process::ExitCode;

/// The end of every long help text.
pub const HELP: &str = "\
Exit codes:
  0  done
  1  it failed; the message says what remains true
  2  the command line makes no sense
  3  no such process, node or lab
  4  refused: obstacles are in the way; the process runs on
  5  a daemon that is needed does not answer
run, wait and lab exec end as the program did: with its exit code, or 128+N
after signal N; 125 if dunlin failed, 126 if the program cannot be executed,
127 if there is none.

Data goes to standard output, messages to standard error.
Environment: DUNLIN_LAB, DUNLIN_NODE, DUNLIN_SOCKET (as --lab, --node,
--socket); NO_COLOR.";

/// The command failed. The message tells what is true afterwards.
pub const FAILED: u8 = 1;
/// The command line is invalid.
pub const USAGE: u8 = 2;
/// There is no such process, node or lab.
pub const NOT_THERE: u8 = 3;
/// Obstacles prevent the move.
pub const REFUSED: u8 = 4;
/// A daemon that is needed does not answer.
pub const UNREACHABLE: u8 = 5;
/// dunlin itself failed. Used by commands that otherwise end with a program's exit code.
pub const OWN_FAILURE: u8 = 125;
/// The program cannot be executed. The code is that of a shell.
pub const NOT_EXECUTABLE: u8 = 126;
/// There is no such program. The code is that of a shell.
pub const NO_PROGRAM: u8 = 127;

/// The result of a command: its exit code, or a failure to report.
pub type Outcome = Result<u8, Failed>;

/// A failure that is reported to the user.
#[derive(Debug, PartialEq, Eq)]
pub struct Failed {
    /// One of the exit codes above.
    pub code: u8,
    /// The text for standard error, with `hint:` lines. May be empty.
    pub message: String,
}

impl Failed {
    /// A failure with this code and message.
    pub fn new(code: u8, message: impl Into<String>) -> Failed {
        Failed {
            code,
            message: message.into(),
        }
    }

    /// Adapts the code for a command that ends with a program's exit code. Codes below 125 belong to the program.
    pub fn into_program_failure(self) -> Failed {
        let code = if self.code < OWN_FAILURE {
            OWN_FAILURE
        } else {
            self.code
        };
        Failed { code, ..self }
    }
}

impl From<LabError> for Failed {
    fn from(error: LabError) -> Failed {
        let code = match &error {
            LabError::Name { .. } | LabError::Options(_) => USAGE,
            LabError::NoLab { .. } | LabError::NoNode { .. } => NOT_THERE,
            LabError::Daemon { .. } => UNREACHABLE,
            LabError::Exists { .. }
            | LabError::NotRoot
            | LabError::NoCgroup2
            | LabError::Tool { .. }
            | LabError::NoIp
            | LabError::Io { .. }
            | LabError::NotReady { .. }
            | LabError::NoDisk { .. }
            | LabError::Undead { .. } => FAILED,
        };
        Failed::new(code, error.to_string())
    }
}

impl From<Failure> for Failed {
    fn from(failure: Failure) -> Failed {
        let code = match failure.kind {
            FailureKind::NoProcess | FailureKind::NoNode => NOT_THERE,
            FailureKind::Unreachable => UNREACHABLE,
            FailureKind::NotFound => NO_PROGRAM,
            FailureKind::NotExecutable => NOT_EXECUTABLE,
            FailureKind::Invalid => USAGE,
            FailureKind::Forbidden | FailureKind::MoveFailed | FailureKind::Unhealthy | FailureKind::Other => FAILED,
        };
        let harmless = match failure.kind {
            FailureKind::Unhealthy => crate::text::plain_lines,
            _ => plain,
        };
        let hint = failure
            .hint
            .map(|h| format!("\nhint: {}", harmless(&h)))
            .unwrap_or_default();
        Failed::new(code, plain(&failure.message) + &hint)
    }
}

/// The failure for a reply about a process. Adds a hint if the PID is that of a program outside of dunlin, which users
/// often give by mistake.
pub fn about(pid: Pid, reply: Reply) -> Failed {
    let mut failed = unexpected(reply);
    let comm = std::fs::read_to_string(format!("/proc/{pid}/comm"));
    if failed.code == NOT_THERE
        && let Ok(comm) = comm
    {
        let message = format!(
            "\nhint: {pid} is a program of this machine ({}); only programs started by `dunlin run` can be moved and seen",
            plain(comm.trim())
        );
        failed.message += &message;
    }
    failed
}

/// The failure for a reply that is an error, or that does not fit the request.
pub fn unexpected(reply: Reply) -> Failed {
    match reply {
        Reply::Error(failure) => failure.into(),
        other => Failed::new(
            FAILED,
            format!("the daemon gave an answer that is none: {other:?}\nhint: is it of another version?"),
        ),
    }
}

/// Reports a failure and returns the exit code of this process.
pub fn finish(outcome: Outcome) -> ExitCode {
    ExitCode::from(outcome.unwrap_or_else(|failed| {
        if !failed.message.is_empty() {
            say(&failed.message);
        }
        failed.code
    }))
}

/// Writes a message for the user to standard error. Errors are ignored, because nobody may read it.
pub fn say(message: &str) {
    let _ = writeln!(io::stderr(), "dunlin: {}", plain_lines(message));
}

/// Writes data to standard output. A closed pipe is no error, because the reader has what it wanted.
pub fn print(data: &str) -> Outcome {
    let mut out = io::stdout().lock();
    match out.write_all(plain_lines(data).as_bytes()).and_then(|()| out.flush()) {
        Err(e) if e.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failed::new(FAILED, format!("writing to standard output: {e}")))
        }
        _ => Ok(0),
    }
}

/// Writes data to standard output as indented JSON.
pub fn print_json(data: &impl serde::Serialize) -> Outcome {
    let text = serde_json::to_string_pretty(data).expect("our own types have string keys and finite depth");
    print(&(plain_json(&text) + "\n"))
}

/// Formats data as one line of JSON.
pub fn json_line(data: &impl serde::Serialize) -> String {
    let text = serde_json::to_string(data).expect("our own types have string keys and finite depth");
    plain_json(&text) + "\n"
}

/// Goes on after a failure. It returns the last one, and prints the others.
pub fn try_all(outcomes: impl Iterator<Item = Outcome>) -> Outcome {
    let mut result = print("");
    for failed in outcomes.filter(Result::is_err) {
        if let Err(earlier) = std::mem::replace(&mut result, failed) {
            say(&earlier.message);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(kind: FailureKind) -> Failed {
        let message = "no process 7".into();
        Failure {
            is_passing: false,
            kind,
            message,
            hint: Some("look at `dunlin ps`".into()),
        }
        .into()
    }

    #[test]
    fn failures_keep_their_codes_and_hints() {
        assert_eq!(failure(FailureKind::NoProcess).code, NOT_THERE);
        assert_eq!(failure(FailureKind::Unreachable).code, UNREACHABLE);
        assert_eq!(
            failure(FailureKind::NoProcess).message,
            "no process 7\nhint: look at `dunlin ps`"
        );
    }

    #[test]
    fn commands_that_end_as_programs_have_codes_of_their_own() {
        assert_eq!(failure(FailureKind::NoNode).into_program_failure().code, OWN_FAILURE);
        assert_eq!(failure(FailureKind::NotFound).into_program_failure().code, NO_PROGRAM);
        assert_eq!(
            failure(FailureKind::NotExecutable).into_program_failure().code,
            NOT_EXECUTABLE
        );
    }
}
