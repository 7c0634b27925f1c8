//! Tells a subreaper on another node of the orphans that its surrogate has adopted here.
//!
//! That happens before the news of each end. So the subreaper has a child for as long as it has a descendant, and gets the
//! exit status of each orphan. Linux tells nobody of an adoption, so `adoptions` looks for the others.

use super::{ATTEMPT_AFTER, Signals, WAITS_AT_MOST};
use crate::locator::Place;
use dunlin_nest::Response;
use dunlin_nest::tasks::{children_of, descendants_of, task};
use dunlin_peers::failure::{log, nest_failure};
use dunlin_peers::timers;
use dunlin_peers::{Reached, RequestHandlers, request};
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use dunlin_sys::ptrace;
use dunlin_tasks::calls::{Call, fail};
use dunlin_tasks::surrogates::tasks::Orphan;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Gives a subreaper those of these children that it lacks.
#[derive(Debug, Serialize, Deserialize)]
struct Adopt {
    reaper: Pid,
    orphans: Vec<Orphan>,
    /// The leaders of their groups and sessions that have no task on the sender's node, not even a zombie.
    #[serde(default)]
    absent_leaders: BTreeSet<Pid>,
}

request!(Adopt, "adopt", Reached);

/// Tells a node that a process has begun or ceased to be a subreaper.
#[derive(Debug, Serialize, Deserialize)]
struct ReaperChanged {
    reaper: Pid,
    reaps: bool,
}

request!(ReaperChanged, "reaper changed", ());

pub(super) fn serve(signals: &Arc<Signals>, handlers: &mut RequestHandlers) {
    handlers.add(signals, |signals, _, ReaperChanged { reaper, reaps }| {
        let changed = ptrace::as_tracer(ptrace::BRIEF_TRACER, || {
            signals.tasks.surrogates.let_adopt(reaper, reaps)
        });
        changed.and_then(|it| it).map_err(nest_failure)
    });
    handlers.add(signals, |signals, _, request: Adopt| {
        let adopted = signals
            .tasks
            .job_control
            .while_not_captured(request.reaper, Duration::ZERO, |_| adopt(signals, &request));
        adopted.unwrap_or(Ok(Reached::NotYet)).map_err(nest_failure)
    });
}

/// Lets the surrogates of a caller follow its PR_SET_CHILD_SUBREAPER.
pub(super) fn answer(signals: &Signals, call: &Call) -> Response {
    if let Some(sender) = call
        .sender()
        .ok()
        .filter(|it| signals.tasks.hidden.kind(it.process).is_none())
    {
        let (reaper, reaps) = (sender.process, call.number(1) != 0);
        if reaps && cannot_adopt(signals, call) {
            tracing::warn!(%reaper, "a process with seccomp filters of its own cannot become a subreaper \
                while a descendant is on another node; hint: move that one back");
            log("forgetting a subreaper", signals.tasks.nest.set_reaper(reaper, false));
            return fail(Errno::PERM);
        }
        let (_, silent) = signals.tasks.peers.survey(&ReaperChanged { reaper, reaps });
        if !silent.is_empty() {
            tracing::warn!(%reaper, ?silent, "a subreaper may miss the orphans of these nodes");
        }
    }
    Response::Continue
}

/// The surrogate of an orphan would inherit the caller's own filters, which may forbid its calls.
fn cannot_adopt(signals: &Signals, call: &Call) -> bool {
    let is_parted = |host| {
        descendants_of(host)
            .iter()
            .any(|it| signals.tasks.hidden.is_surrogate(it.0))
    };
    call.status()
        .is_ok_and(|it| it.seccomp_filters > Some(1) && it.inner_ids().is_none() && is_parted(it.tgid))
}

/// The subreapers that have surrogates here.
pub fn absent_reapers(signals: &Signals) -> Vec<Pid> {
    let all = signals.tasks.nest.reapers().unwrap_or_default();
    all.into_iter()
        .filter(|pid| signals.tasks.hidden.is_surrogate(*pid))
        .collect()
}

/// Tells one of those subreapers. Returns whether that has worked.
pub fn announce(signals: &Signals, reaper: Pid) -> bool {
    let is_process = |pid: &Pid| {
        pid.0 > LAST_OWN_PID && (signals.tasks.hidden.kind(*pid).is_none() || signals.tasks.hidden.is_surrogate(*pid))
    };
    let children = signals
        .tasks
        .nest
        .host_pid(reaper)
        .ok()
        .flatten()
        .into_iter()
        .flat_map(children_of);
    let listed = children.filter(|(pid, _)| is_process(pid)).map(|(pid, host)| Orphan {
        pid,
        place: task(host).map(|it| (it.group, it.session)),
        is_surrogate: signals.tasks.hidden.is_surrogate(pid),
        users: signals.tasks.proc.users(pid).ok().flatten(),
    });
    let mut orphans = Vec::from_iter(listed);
    let absent_leaders = absent_leaders(signals, &orphans);
    orphans.extend(signals.tasks.child_ends.of(reaper).into_iter().map(|pid| Orphan {
        pid,
        place: None,
        is_surrogate: false,
        users: None,
    }));
    // Leaders come first, so that their members can join them.
    orphans.sort_by_key(|it| it.place.map(|(group, session)| (session != it.pid, group != it.pid)));
    let request = Adopt {
        reaper,
        orphans,
        absent_leaders,
    };
    let tell = || match signals.locator.locate(reaper) {
        Ok(Place::At(node)) => matches!(signals.tasks.peers.ask(node, &request), Ok(Reached::Done)),
        place => place.is_ok(),
    };
    let is_told = request.orphans.is_empty() || timers::retry(WAITS_AT_MOST, ATTEMPT_AFTER, tell, |is_told| !is_told);
    if !is_told {
        tracing::warn!(%reaper, "a subreaper may miss an orphan");
    }
    is_told
}

/// Such a leader may have been an orphan itself. So this returns only when the reports of reaped children are taken in.
fn absent_leaders(signals: &Signals, orphans: &[Orphan]) -> BTreeSet<Pid> {
    let (nest, queues) = (&signals.tasks.nest, &signals.tasks.event_queues);
    let mut leaders = BTreeSet::from_iter(orphans.iter().filter_map(|it| it.place).flat_map(<[Pid; 2]>::from));
    leaders.retain(|pid| pid.0 > LAST_OWN_PID && matches!(nest.host_pid(*pid), Ok(None)));
    let has_reports = || {
        let mark = queues.mark(|mark| nest.tell(Vec::new(), mark));
        mark.is_ok_and(|mark| queues.wait(&[], mark, Instant::now() + WAITS_AT_MOST))
    };
    match leaders.is_empty() || has_reports() {
        true => leaders,
        false => BTreeSet::new(),
    }
}

fn adopt(signals: &Signals, request: &Adopt) -> io::Result<Reached> {
    let (Some(_), Some(host)) = (
        signals.locator.here(request.reaper)?,
        signals.tasks.nest.host_pid(request.reaper)?,
    ) else {
        return Ok(Reached::NotHere);
    };
    let has_ended = |pid| {
        request.absent_leaders.contains(&pid)
            && request.orphans.iter().all(|it| it.pid != pid)
            && matches!(signals.locator.find(pid), Ok(Place::Ended { .. } | Place::Nowhere))
    };
    for &orphan in &request.orphans {
        let pid = orphan.pid;
        // The subreaper may have waited for it already.
        let lives = || matches!(signals.locator.find(pid), Ok(Place::At(node)) if node != signals.tasks.peers.own());
        let is_new = || signals.tasks.exits.ended(pid).is_none() && !orphan.is_surrogate || lives();
        if signals.tasks.hidden.kind(pid).is_none() && signals.tasks.nest.host_pid(pid)?.is_none() && is_new() {
            log(
                "giving a subreaper an orphan",
                ptrace::as_tracer("adopt", || signals.tasks.surrogates.adopt(host, orphan, has_ended))?,
            );
        }
    }
    Ok(Reached::Done)
}
