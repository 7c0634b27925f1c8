//! `dunlin stop` ends a program, and a service for good.

use crate::exit::{self, FAILED, Failed, NOT_THERE, Outcome};
use crate::{Target, signals};
use dunlin_proto::control::{ProgramRequest, Reply, Request};
use dunlin_proto::ids::Pid;
use std::sync::mpsc;
use std::time::Duration;

/// How long a process may take to end after SIGKILL.
const KILLED_WITHIN: Duration = Duration::from_secs(30);
/// How long it may take after its stop signal, unless the user says so.
pub const GRACE_SECONDS: u32 = 10;

pub fn stop(process: &str, grace: Duration, target: &Target) -> Outcome {
    halt(process, grace, target).and_then(|()| exit::print(&format!("{process} has stopped\n")))
}

/// Sends the stop signal, and SIGKILL after `grace`. Returns when the process has ended.
pub fn halt(process: &str, grace: Duration, target: &Target) -> Result<(), Failed> {
    let name = match crate::pid(process) {
        Ok(pid) => {
            let row = target.processes()?.into_iter().find(|row| row.pid == pid);
            row.and_then(|row| row.name)
        }
        Err(_) => Some(process.to_owned()),
    };
    let service = name.map(|name| target.ask(&Request::Stop { name })).transpose()?;
    let pid = match service {
        Some(Reply::Stopping(true, pid)) => pid,
        Some(Reply::Stopping(false, _)) | None => Some(target.pid(process)?),
        Some(other) => return Err(exit::unexpected(other)),
    };
    match pid.map_or(Ok(()), |pid| end(pid, grace, target)) {
        // It may have ended by itself just now.
        Err(failed) if failed.code != NOT_THERE || crate::pid(process).is_ok() => Err(failed),
        _ => Ok(()),
    }
}

fn end(pid: Pid, grace: Duration, target: &Target) -> Result<(), Failed> {
    let send = |signal| match target.ask(&Request::Kill { pid, signal })? {
        Reply::Done => Ok(()),
        other => Err(exit::about(pid, other)),
    };
    send(match target.ask(&Request::Programs(ProgramRequest::StopSignal(pid)))? {
        Reply::StopSignal(Some(signal)) => signal,
        _ => signals::TERM,
    })?;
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
