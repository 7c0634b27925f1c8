//! What `dunlin run` does about jobs, which are the programs with `--checkpoint`.

use crate::launch::decode;
use crate::node::Node;
use dunlin_peers::failure::{failure, invalid};
use dunlin_proto::control::{Failure, FailureKind, Placement, RunSpec};
use dunlin_proto::peer::Starter;
use dunlin_proto::register::Restart;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

const SHORTEST_INTERVAL: Duration = Duration::from_secs(1);
const LONGEST_INTERVAL: Duration = Duration::from_secs(366 * 24 * 3600);

/// Makes a program with checkpoints a service that has the files of the node on which it runs.
pub(super) fn prepare(caller: &Starter, spec: &mut RunSpec) -> Result<(), Failure> {
    spec.labels.is_job = spec.options.checkpoints.is_some();
    let Some(schedule) = spec.options.checkpoints else {
        return Ok(());
    };
    if caller.uid != 0 {
        return Err(failure(
            FailureKind::Forbidden,
            "only root makes checkpoints",
            Some("use sudo, and --user"),
        ));
    }
    if !(SHORTEST_INTERVAL..=LONGEST_INTERVAL).contains(&schedule.interval) {
        return invalid(
            "the time between two checkpoints is out of range",
            "give from 1s to 1y, such as 10m",
        );
    }
    if spec.tty.is_some() || spec.restart.is_some() || spec.limits.borrow_bytes.is_some() {
        return invalid(
            "a job has no terminal or lent memory, and is no service",
            "see `dunlin run --help`",
        );
    }
    (spec.restart, spec.takes_files) = (Some(Restart::OnLoss), false);
    if spec.placement == Placement::Automatic {
        spec.placement = Placement::Here;
    }
    Ok(())
}

/// Fails if a job would share a volume with another program, or work outside of its own.
pub(super) fn check_volumes(node: &Node, spec: &RunSpec, caller: &Starter) -> Result<(), Failure> {
    let resolve = |path: &String| node.storage.volumes.resolve(path, caller);
    let paths = spec.volumes.iter().map(resolve).collect::<Result<Vec<_>, _>>()?;
    let table = node.tasks.peers.members.table();
    let is_replaced = |name: &String| spec.options.replaces && spec.labels.name.as_ref() == Some(name);
    for (name, service) in table.register.services.iter().filter(|(name, _)| !is_replaced(name)) {
        if (spec.labels.is_job || service.restart == Restart::OnLoss)
            && let Ok(other) = decode(&service.launch)
            && let Some(path) = other.spec.volumes.iter().find(|path| paths.contains(path))
        {
            let message =
                format!("{name} has the volume {path} too, and the checkpoints of a job would roll that back");
            return invalid(
                message,
                "give each its own volume; a program can read one without --volume",
            );
        }
    }
    if spec.labels.is_job && !spec.options.binds.is_empty() {
        return invalid(
            "a job cannot go on without its node while it has a read-only mount of that node's files",
            "give --copy in place of -v",
        );
    }
    let cwd = Path::new(OsStr::from_bytes(&spec.cwd));
    let is_in_volume = paths.iter().chain(&spec.volumes).any(|top| cwd.starts_with(top));
    let is_inside = is_in_volume || spec.container.is_some();
    if spec.options.checkpoints.is_some_and(|it| !it.leeway.repeats_writes) && !is_inside {
        let message = format!(
            "the job would work in {}, and only its volumes are rolled back with it",
            cwd.display()
        );
        return invalid(
            message,
            "give --volume and --cwd; or --repeat-writes, if it may do again what it has done there",
        );
    }
    Ok(())
}
