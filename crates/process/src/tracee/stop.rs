//! Waits for threads to stop, and reports those that do not as an obstacle.

use super::borrowed::Borrowed;
use crate::error::CaptureError;
use crate::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::ptrace::{Options, Running, Stop, Stopped, TraceError};
use std::time::{Duration, Instant};

/// How long a thread may take to stop before the move is refused.
pub(crate) const STOP_PATIENCE: Duration = Duration::from_secs(2);

/// Waits until a thread that was asked to stop has stopped.
pub(crate) fn await_stop(pid: Pid, running: Running, deadline: Instant) -> Result<(Stopped, Stop), CaptureError> {
    let (thread, stop) = running.stopped(deadline).map_err(|error| match error {
        TraceError::Unstoppable { tid, .. } => CaptureError::Obstacles(vec![unstoppable(pid, tid)]),
        other => other.into(),
    })?;
    // If the filters of a process cannot be suspended, the process cannot move.
    thread.suspend_filters()?;
    Ok((thread, stop))
}

/// Stops all threads of a process. The kernel may still be detaching a former tracer.
pub(crate) fn stop_all_within(host: i32, patience: Duration) -> Result<Vec<Borrowed>, CaptureError> {
    const EPERM: i32 = 1;
    let deadline = Instant::now() + patience;
    let mut stopped: Vec<Borrowed> = Vec::new();
    loop {
        let mut new = false;
        for tid in ProcDir::process(host).threads()? {
            if stopped.iter().any(|thread| thread.tid() == tid) {
                continue;
            }
            match Running::seize(tid, Options::default()) {
                Ok(running) => {
                    new = true;
                    match running.stop(deadline) {
                        Ok((thread, _)) => {
                            let thread = Borrowed::new(thread)?;
                            thread.suspend_filters()?;
                            stopped.push(thread);
                        }
                        Err(TraceError::Gone { .. }) => {}
                        Err(error) => return Err(error.into()),
                    }
                }
                Err(TraceError::Gone { .. }) => {}
                Err(TraceError::Refused { errno, .. }) if errno.0 == EPERM && Instant::now() < deadline => {
                    new = true;
                    std::thread::sleep(Duration::from_millis(1));
                }
                Err(error) => return Err(error.into()),
            }
        }
        if !new {
            return Ok(stopped);
        }
    }
}

fn unstoppable(pid: Pid, tid: i32) -> Obstacle {
    let wchan = ProcDir::process(tid).text("wchan").unwrap_or_default();
    // A process that has just called vfork(2) is refused for another reason by the next look, which sees the child.
    passing(obstacle(
        pid,
        "thread",
        format_args!("thread with host number {tid}"),
        format!("it sleeps uninterruptibly ({wchan}): a vfork parent, or a file system that does not answer"),
        "wait until the call has ended, then try again",
    ))
}
