//! `dunlin stop` ends a program, and a service for good.

use crate::exit::{self, FAILED, Failed, NOT_THERE, Outcome};
use crate::{Target, signals};
use dunlin_proto::control::{MAX_STOP_SECONDS, ProgramRequest, Reply, Request, STOP_SECONDS};
use dunlin_proto::ids::Pid;
use std::sync::mpsc;
use std::time::Duration;

/// How long a process may take to end after SIGKILL.
const KILLED_WITHIN: Duration = Duration::from_secs(30);

/// Parses `--stop-timeout`.
pub fn kept_seconds(text: &str) -> Result<u32, String> {
    let seconds = text.parse().ok().filter(|seconds| *seconds <= MAX_STOP_SECONDS);
    seconds.ok_or_else(|| format!("give whole seconds from 0 to {MAX_STOP_SECONDS}; a shutdown cannot wait longer"))
}

pub fn stop(process: &str, grace_seconds: Option<u32>, target: &Target) -> Outcome {
    halt(process, grace_seconds, target).and_then(|()| exit::print(&format!("{process} has stopped\n")))
}

/// Returns when all processes of a program have ended. A PID that is no program's stands for one process.
pub fn halt(process: &str, grace_seconds: Option<u32>, target: &Target) -> Result<(), Failed> {
    let program = process.into();
    let failed = match target.ask_about(ProgramRequest::Stop { program, grace_seconds })? {
        Reply::Done => return Ok(()),
        other => exit::unexpected(other),
    };
    match crate::pid(process) {
        Ok(pid) if failed.code == NOT_THERE => {
            let grace = Duration::from_secs(grace_seconds.unwrap_or(STOP_SECONDS).into());
            end_process(pid, grace, target)
        }
        Ok(_) | Err(_) => Err(failed),
    }
}

/// Sends SIGTERM, and SIGKILL after `grace`.
fn end_process(pid: Pid, grace: Duration, target: &Target) -> Result<(), Failed> {
    let send = |signal| match target.ask(&Request::Kill { pid, signal })? {
        Reply::Done => Ok(()),
        other => Err(exit::about(pid, other)),
    };
    send(signals::TERM)?;
    // A stopped process handles a signal only after SIGCONT. Another one may have ended already.
    let _ = send(signals::CONT);
    let ((tell, ended), asked) = (mpsc::channel(), target.clone());
    std::thread::spawn(move || drop(tell.send(asked.ask(&Request::Wait { pid }))));
    let reply = ended.recv_timeout(grace).or_else(|_| {
        exit::say(&format!(
            "process {pid} has not ended within {} s, and is killed",
            grace.as_secs()
        ));
        send(signals::KILL)?;
        let message =
            format!("process {pid} has got SIGKILL, and has not ended\nhint: it may wait for a disk or a node");
        ended
            .recv_timeout(KILLED_WITHIN)
            .map_err(|_| Failed::new(FAILED, message))
    })?;
    match reply? {
        Reply::Exited(_) => Ok(()),
        other => Some(exit::unexpected(other))
            .filter(|it| it.code != NOT_THERE)
            .map_or(Ok(()), Err),
    }
}
