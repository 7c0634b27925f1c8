//! Reports what would keep a process from being stopped.

use dunlin_process::error::CaptureError;
use dunlin_process::halts::receiving_all;
use dunlin_process::obstacle::obstacle;
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::status::Status;
use dunlin_sys::procfs::{ProcDir, special};
use dunlin_sys::ptrace::escort;

/// Reports the obstacles that can be seen without touching the process.
pub(crate) fn refuse_at_once(
    pid: Pid,
    host: i32,
    dir: &ProcDir,
    status: &Status,
    around: &Surroundings<'_>,
) -> Result<(), CaptureError> {
    let mut obstacles = Vec::new();
    if matches!(status.state, 'Z' | 'X') {
        if status.threads <= 1 {
            return Err(CaptureError::Gone);
        }
        // Its directory in /proc shows nothing else about it.
        return Err(CaptureError::Obstacles(vec![obstacle(
            pid,
            "thread",
            format_args!("thread {pid}"),
            "the first thread has ended while others run",
            "such a process cannot be moved; start it again where it should run",
        )]));
    }
    if let Some(tracer) = escort::other_tracer(status) {
        let name = ProcDir::process(tracer).text("comm").unwrap_or_default();
        let traced = obstacle(
            pid,
            "thread",
            format_args!("process {pid}"),
            format!("it is traced by process {tracer} ({})", name.trim()),
            "end the debugger or strace session first",
        );
        // The daemon stops a thread for each mmap(2) of a segment.
        let is_ours = ProcDir::process(tracer)
            .status()
            .map_or(true, |it| it.tgid as u32 == std::process::id());
        obstacles.push(if is_ours {
            dunlin_process::obstacle::passing(traced)
        } else {
            traced
        });
    }
    if special::value(&dir.text("status")?, "Seccomp:") == Some("1") {
        obstacles.push(obstacle(
            pid,
            "thread",
            format_args!("process {pid}"),
            "it is in seccomp's strict mode and cannot make the calls that a move needs",
            "use seccomp filters instead of strict mode",
        ));
    }
    obstacles.extend(disturbed(pid, pid.0, (host, host)));
    obstacles.extend(around.own_namespaces(dir, status)?);
    obstacles.extend(around.labelled(pid, host, dir.threads()?)?);
    obstacles.extend(around.partner(pid, host));
    obstacles.extend(around.memory_reader(pid));
    obstacles.extend(around.shared_objects(pid)?);
    if obstacles.is_empty() {
        Ok(())
    } else {
        Err(CaptureError::Obstacles(obstacles))
    }
}

/// Reports why a thread must not be stopped. Call this before the thread is stopped.
pub(crate) fn disturbed(pid: Pid, number: i32, (host, tid): (i32, i32)) -> Option<Obstacle> {
    let why = "it waits for the whole of a message (MSG_WAITALL), and a stop would cut that short";
    receiving_all(host, &[tid]).contains(&tid).then(|| {
        obstacle(
            pid,
            "thread",
            format_args!("thread {number}"),
            why,
            "try again when the message has come",
        )
    })
}
