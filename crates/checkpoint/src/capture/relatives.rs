//! Checks the processes that move along with a sandbox, and are outside its mount namespace.

use dunlin_process::descriptors::{DescriptionKind, Files};
use dunlin_process::obstacle::obstacle;
use dunlin_process::surroundings::Surroundings;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;

/// Reports a process outside the move's sandbox that has a name which the destination would make inside.
pub(crate) fn beside_sandbox(around: &Surroundings<'_>, pid: Pid, dir: &ProcDir, files: &Files) -> Option<Obstacle> {
    around
        .files
        .sandbox()
        .filter(|_| around.is_sandboxed(dir).is_ok_and(|is| !is))?;
    let has_name = |kind: &DescriptionKind| match kind {
        DescriptionKind::Unix(socket) => socket.name.is_some() || socket.logger.is_some(),
        kind => matches!(
            kind,
            DescriptionKind::Fifo(_) | DescriptionKind::Inotify(_) | DescriptionKind::Segment(_)
        ),
    };
    let why = "it is outside the mount namespace of its relatives, and has a named socket, a named pipe, a watch or a file that travels";
    (!files.nameless.is_empty() || files.descriptions.iter().any(|it| has_name(&it.kind))).then(|| {
        obstacle(
            pid,
            "permission",
            format_args!("process {pid}"),
            why,
            "move the sandbox by itself",
        )
    })
}
