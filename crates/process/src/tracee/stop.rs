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
pub const STOP_PATIENCE: Duration = Duration::from_secs(2);

/// Waits until a thread that was asked to stop has stopped.
pub fn await_stop(pid: Pid, running: Running, deadline: Instant) -> Result<(Stopped, Stop), CaptureError> {
    let (thread, stop) = running.stopped(deadline).map_err(|error| match error {
        TraceError::Unstoppable { tid, .. } => CaptureError::Obstacles(vec![unstoppable(pid, tid)]),
        other => other.into(),
    })?;
    // If the filters of a process cannot be suspended, the process cannot move.
    thread.suspend_filters()?;
    Ok((thread, stop))
}

/// Stops all threads of a process. The kernel may still be detaching a former tracer.
///
/// No other thread is taken while another tracer has the first one. That tracer may have it call execve(2), which waits until
/// we reap the other threads, while our next attach waits for the call.
pub fn stop_all_within(host: i32, patience: Duration) -> Result<Vec<Borrowed>, CaptureError> {
    const EPERM: i32 = 1;
    let deadline = Instant::now() + patience;
    let mut stopped: Vec<Borrowed> = Vec::new();
    loop {
        let mut new = false;
        let mut threads = ProcDir::process(host).threads()?;
        threads.sort_by_key(|tid| *tid != host);
        for tid in threads {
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
                    break;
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

/// How long we wait until the kernel has detached a dead daemon's tracer threads, and until a thread stops.
pub const PATIENCE: Duration = Duration::from_secs(2);

/// Stops all threads of a process. The kernel may still be detaching a former tracer.
pub fn stop_all(host: i32) -> Result<Vec<dunlin_sys::ptrace::Stopped>, CaptureError> {
    let threads = stop_all_within(host, PATIENCE)?;
    Ok(threads.into_iter().map(Borrowed::into_thread).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::process::{Command, Stdio};

    #[test]
    fn no_thread_is_taken_while_another_tracer_has_the_first() {
        let script =
            "import threading, time; threading.Thread(target=time.sleep, args=[60]).start(); print(flush=True)";
        let mut child = Command::new("/usr/bin/python3")
            .args(["-c", script])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let host = child.id() as i32;
        let second = ProcDir::process(host)
            .threads()
            .unwrap()
            .into_iter()
            .find(|tid| *tid != host)
            .unwrap();
        let first = Running::seize(host, Options::default()).unwrap();
        let other = std::thread::spawn(move || stop_all_within(host, Duration::from_millis(300)).is_ok());
        let mut was_taken = false;
        while !other.is_finished() {
            was_taken |= !ProcDir::process(second)
                .text("status")
                .unwrap()
                .contains("TracerPid:\t0\n");
        }
        let (thread, _) = first.stop(Instant::now() + Duration::from_secs(60)).unwrap();
        thread.detach(0).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!other.join().unwrap() && !was_taken);
    }
}
