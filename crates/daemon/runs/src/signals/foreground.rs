//! Keeps a surrogate in the foreground group of a terminal for as long as that group has members on other nodes.
//!
//! The daemon learns of a terminal's signals only from surrogates. It cannot ask afterwards who should have got a hang-up,
//! because Linux forgets the foreground group when the session's leader ends.

use super::groups::members_elsewhere;
use super::{Sent, Signals, send};
use dunlin_nest::tasks::{is_in_foreground, task};
use dunlin_peers::failure::log;
use dunlin_peers::timers;
use dunlin_proto::ids::Pid;
use dunlin_proto::peer::Caller;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use std::sync::Arc;
use std::time::Duration;

const PAGES_WITHIN: Duration = Duration::from_secs(60);
const PAGES_LOOK_EVERY: Duration = Duration::from_millis(20);

/// Lets each surrogate that ends get a successor, if its group needs one.
pub(crate) fn start(signals: &Arc<Signals>) {
    let weak = Arc::downgrade(signals);
    let surrogates = &signals.tasks.surrogates;
    surrogates.choose_successors_by(move |maker| successor(&*weak.upgrade()?, maker));
}

/// Gives the terminal of a session's leader that has just arrived such a surrogate, if it needs one. This does not wait.
pub fn leader_has_arrived(tasks: &Arc<Tasks>, leader: Pid) {
    let tasks = tasks.clone();
    let provide = move || {
        let Some(orphan) = tasks.surrogates.successor_of(leader) else {
            return;
        };
        // A tracer cannot read the pages that are still to come.
        timers::wait_until(PAGES_WITHIN, PAGES_LOOK_EVERY, || {
            !tasks.residents.has_pages_elsewhere(leader)
        });
        let make = |_: &mut _| tasks.surrogates.make_beside(leader, orphan);
        let made = tasks.job_control.while_not_captured(leader, Duration::ZERO, make);
        log("making a surrogate in a foreground group", made.unwrap_or(Ok(())));
    };
    log("looking for a foreground group", timers::spawn("foreground", provide));
}

/// The member whose surrogate this task should make.
fn successor(signals: &Signals, maker: Pid) -> Option<Pid> {
    let (nest, hidden) = (&signals.tasks.nest, &signals.tasks.hidden);
    let host = nest.host_pid(maker).ok()?.filter(|host| is_in_foreground(*host))?;
    let own = task(host).filter(|it| it.inner.is_none() && hidden.kind(it.session).is_none())?;
    // A subreaper would inherit the successor. It has surrogates of its own orphans anyway.
    let reapers = nest.reapers().ok()?;
    let mut ancestors = std::iter::successors(task(host), |it| task(it.parent_host)).map(|it| it.parent);
    if ancestors.any(|it| reapers.contains(&it)) {
        return None;
    }
    let mut members = members_elsewhere(signals, Some(own.group));
    members.remove(&maker);
    if members.keys().any(|it| hidden.is_surrogate(*it)) {
        return None;
    }
    // The successor has the same user, and whoever may signal a surrogate may signal its process.
    let [uid, ..] = ProcDir::process(host).status().ok()?.uids;
    let by = Caller {
        uid,
        euid: uid,
        privileged: uid == 0,
    };
    members.retain(|pid, parent| [Pid(1), maker].contains(parent) && matches!(nest.host_pid(*pid), Ok(None)));
    members
        .into_keys()
        .find(|it| send(signals, *it, Sent::bare(0, by)).is_ok())
}
