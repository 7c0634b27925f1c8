//! Finds children that stay or arrive, and that the move of their parent would signal (PR_SET_PDEATHSIG).
//!
//! The first thread of the parent lives on as its surrogate. So this concerns only the children of other threads.

use crate::preflight::Preflight;
use dunlin_nest::tasks::{has_ended, task};
use dunlin_process::error::CaptureError;
use dunlin_process::hint::Hint;
use dunlin_process::image::Essence;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_process::surroundings::{is_young, nest_pid};
use dunlin_process::tracee::death_signal;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_runs::signals::death_signals::has_leaving_parent;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use dunlin_tasks::surrogates::registry::HiddenKind;

/// The first such child of a member of the process set.
pub(super) fn signalled_child(
    preflight: &Preflight,
    member: (Pid, i32),
    process_set: &[(Pid, i32)],
) -> Option<Obstacle> {
    find(preflight, member, process_set, true)
}

impl Preflight {
    /// Fails for a child that was forked, or has set its signal, since the plan. The essences are those of the process set.
    pub(crate) fn check_death_signals<'a>(
        &self,
        essences: impl Iterator<Item = &'a Essence>,
        process_set: &[(Pid, i32)],
    ) -> Result<(), CaptureError> {
        let member = |pid: Pid| process_set.iter().copied().find(|it| it.0 == pid);
        let leaves_child = |it: &Essence| it.lineage.children.iter().any(|child| member(child.pid).is_none());
        let mut parents = essences.filter(|it| it.threads.len() > 1 && leaves_child(it));
        let found = parents.find_map(|it| find(self, member(it.lineage.pid)?, process_set, false));
        found.map_or(Ok(()), |it| Err(CaptureError::Obstacles(vec![it])))
    }
}

/// Reports an arriving process whose parent is just leaving. The signals of the process must be held already: a later freeze of
/// the parent then finds the process.
pub(crate) fn signalled_arrival(tasks: &Tasks, host: i32, essence: &Essence) -> Option<Obstacle> {
    let signal = essence
        .threads
        .iter()
        .map(|it| it.parent_death_signal)
        .find(|it| *it != 0)?;
    let own = task(host).filter(|it| has_leaving_parent(tasks, it))?;
    let of_first_thread = ProcDir::process(own.parent_host).children_of_thread(own.parent_host);
    if of_first_thread.is_ok_and(|all| all.contains(&host)) {
        return None;
    }
    Some(passing(obstacle(
        essence.lineage.pid,
        "family",
        format_args!("parent {}", own.parent),
        format!("it is just leaving the destination, and its child would get signal {signal} (PR_SET_PDEATHSIG)"),
        "try again when that move has ended",
    )))
}

/// With `asks_all`, a short stop of each child also finds a signal that init has not heard of.
fn find(
    preflight: &Preflight,
    (pid, host): (Pid, i32),
    process_set: &[(Pid, i32)],
    asks_all: bool,
) -> Option<Obstacle> {
    let dir = ProcDir::process(host);
    let later_threads = dir.threads().unwrap_or_default().into_iter().filter(|tid| *tid != host);
    let children = later_threads.flat_map(|tid| dir.children_of_thread(tid).unwrap_or_default());
    let mut staying = children.filter(|child| process_set.iter().all(|it| it.1 != *child) && !has_ended(*child));
    staying.find_map(|host| {
        let child = nest_pid(host);
        let is_arriving = preflight.tasks.hidden.acts_as(child) == Some(HiddenKind::Blank);
        if preflight.tasks.hidden.kind(child).is_some() && !is_arriving {
            return None;
        }
        // Init hears of its signal only when it has its threads.
        if is_arriving && preflight.tasks.job_control.is_held(child) {
            let why = "it is just arriving, and may have asked for a signal at its parent's end (PR_SET_PDEATHSIG)";
            return Some(passing(obstacle(
                pid,
                "family",
                format!("child {child}"),
                why,
                "try again",
            )));
        }
        let is_moving = is_arriving || lock(&preflight.tasks.busy).contains_key(&child);
        let ask = || {
            let answer = (!is_moving).then(|| death_signal::of(host))?;
            answer
                .inspect_err(|error| tracing::debug!(%child, %error, "it does not tell its death signal"))
                .ok()
        };
        let signal = match preflight.tasks.nest.death_signal(child).ok().flatten() {
            Some((thread, noted)) if thread == child => ask().unwrap_or(noted),
            Some((_, noted)) => noted,
            None => asks_all.then(ask)??,
        };
        if signal == 0 {
            return None;
        }
        let why = format!("it would stay, and get signal {signal} as if its parent had ended (PR_SET_PDEATHSIG)");
        let hint = Hint::Tree("move both (--tree)");
        let mut found = obstacle(pid, "family", format!("child {child}"), why, hint);
        found.is_passing = is_moving || is_young(host);
        Some(found)
    })
}
