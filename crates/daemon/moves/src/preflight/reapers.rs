//! Keeps a subreaper with seccomp filters of its own together with its descendants.
//!
//! A subreaper makes the surrogate of each orphan of another node. That would inherit the filters, which may forbid its calls.

use crate::NEST_FILTERS;
use crate::preflight::Preflight;
use dunlin_nest::tasks::{descendants_of, has_ended, task};
use dunlin_process::obstacle::obstacle;
use dunlin_process::surroundings::is_young;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;

/// The first such subreaper that the move would part from a descendant.
pub(super) fn parted(preflight: &Preflight, process_set: &[(Pid, i32)]) -> Option<Obstacle> {
    let moves = |pid: Pid| process_set.iter().any(|it| it.0 == pid);
    let is_program = |pid: &Pid| preflight.tasks.hidden.kind(*pid).is_none();
    let mut reapers = preflight.tasks.nest.reapers().ok()?.into_iter().filter(is_program);
    reapers.find_map(|reaper| {
        let host = preflight.tasks.nest.host_pid(reaper).ok()??;
        let status = ProcDir::process(host).status().ok()?;
        // The members of a PID namespace move together.
        if status.inner_ids().is_some() || status.seccomp_filters? as usize <= NEST_FILTERS {
            return None;
        }
        let mut below = descendants_of(host)
            .into_iter()
            .filter(|it| is_program(&it.0) && !has_ended(it.1));
        let pid = match moves(reaper) {
            // A new child joins the move of its tree later.
            true => below.any(|it| !moves(it.0) && !is_young(it.1)).then_some(reaper)?,
            // PID 1 of a namespace adopts its orphans itself.
            false => {
                below
                    .find(|it| moves(it.0) && task(it.1).is_some_and(|it| it.inner.is_none()))?
                    .0
            }
        };
        let why = "it has seccomp filters of its own, so it could not adopt the orphans of another node";
        Some(obstacle(
            pid,
            "family",
            format_args!("subreaper {reaper}"),
            why,
            format!("move process {reaper} with --tree"),
        ))
    })
}
