//! Holds up PR_SET_PDEATHSIG while the caller's parent is frozen.
//!
//! The freeze looks once for children with a death signal. A later one would come when the old copy's threads end.

use super::Signals;
use dunlin_nest::Response;
use dunlin_nest::tasks::{Task, task};
use dunlin_process::tracee::injection::ERESTARTNOINTR;
use dunlin_sys::inspect::{Sharing, shares};
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::Tasks;
use dunlin_tasks::calls::Call;
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::io;
use std::time::Duration;

pub(super) const PR_SET_PDEATHSIG: u32 = 1;
const PAUSE: Duration = Duration::from_millis(1);

pub(super) fn answer(signals: &Signals, call: &Call) -> io::Result<Response> {
    let host = call.host()?;
    let own = task(host).ok_or(io::ErrorKind::NotFound)?;
    // A parent in vfork(2) cannot stop before this child goes on. Its freeze finds the signal then.
    if shares((host, own.parent_host), Sharing::Memory).unwrap_or(false) {
        return Ok(Response::Continue);
    }
    while has_leaving_parent(&signals.tasks, &own) {
        if call.is_interrupted()? {
            return Ok(Response::Errno(ERESTARTNOINTR));
        }
        std::thread::sleep(PAUSE);
    }
    Ok(Response::Continue)
}

/// Whether a move may end the later threads of a task's parent, without another look at their children.
pub fn has_leaving_parent(tasks: &Tasks, child: &Task) -> bool {
    // An old copy without a keeper has its threads until its pages have left.
    let is_old_copy = || {
        matches!(
            tasks.hidden.acts_as(child.parent),
            Some(HiddenKind::Departed | HiddenKind::Keeper)
        ) && ProcDir::process(child.parent_host)
            .status()
            .is_ok_and(|it| it.threads > 1)
    };
    tasks.job_control.is_held(child.parent) || is_old_copy()
}
