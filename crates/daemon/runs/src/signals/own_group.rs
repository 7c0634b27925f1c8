//! Lets the surrogates of a process follow its own setpgid(2) and setsid(2).
//!
//! A surrogate in the old group would pass on that group's signals, and would show the old group to the parent.

use super::setpgid::{MAX_RELATIVES, has_group, is_moving, relatives_of};
use super::{ATTEMPT_AFTER, Signals, WAITS_AT_MOST};
use dunlin_nest::Response;
use dunlin_nest::tasks::task;
use dunlin_peers::failure::nest_failure;
use dunlin_peers::{Reached, RequestHandlers, request, timers};
use dunlin_process::image::Relative;
use dunlin_process::tracee::injection::ERESTARTNOINTR;
use dunlin_proto::ids::Pid;
use dunlin_sys::nr;
use dunlin_tasks::calls::Call;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;

/// Tells a node that a process enters another group. It may be repeated.
#[derive(Debug, Serialize, Deserialize)]
struct GroupChanged {
    pid: Pid,
    /// `None` if the process begins a session.
    group: Option<Pid>,
    /// The leader of the group, and its relatives.
    leaders: Vec<Relative>,
}

request!(GroupChanged, "group changed", Reached);

pub(super) fn serve(signals: &Arc<Signals>, handlers: &mut RequestHandlers) {
    handlers.add(signals, |signals, _, change: GroupChanged| {
        follow(signals, &change).map_err(nest_failure)
    });
}

/// `None` if the call concerns a child of the caller.
pub(super) fn answer(signals: &Signals, call: &Call) -> Option<Response> {
    let pid = call.sender().ok()?.process;
    if call.nr == nr::SETPGID && ![Pid(0), pid].contains(&call.process(0).ok()??) {
        return None;
    }
    let is_known = change_by(signals, call, pid).is_none_or(|change| announce(signals, call, &change));
    // The caller repeats its call after the move, whether that is committed or aborted.
    Some(match !is_known && call.is_interrupted().unwrap_or(false) {
        true => Response::Errno(ERESTARTNOINTR),
        false => Response::Continue,
    })
}

/// `None` if the call will fail, or will change nothing.
fn change_by(signals: &Signals, call: &Call, pid: Pid) -> Option<GroupChanged> {
    let now = task(call.host().ok()?).filter(|it| it.session != pid && signals.tasks.hidden.kind(pid).is_none())?;
    let group = match call.number(1) as i32 {
        _ if call.nr == nr::SETSID => None,
        0 => Some(pid),
        other => Some(Pid(other)),
    };
    let takes_effect = match group {
        None => !has_group(signals, pid, now.session),
        Some(group) => group != now.group && (group == pid || has_group(signals, group, now.session)),
    };
    let leaders = group.map(|group| relatives_of(signals, group)).unwrap_or_default();
    takes_effect.then_some(GroupChanged { pid, group, leaders })
}

/// Just after a move, the old copy is no surrogate yet. The wait for that ends if the caller must stop for its next move.
/// Returns whether no node is left to tell.
fn announce(signals: &Signals, call: &Call, change: &GroupChanged) -> bool {
    let mut nodes = signals.tasks.peers.others();
    timers::wait_until(WAITS_AT_MOST, ATTEMPT_AFTER, || {
        for (node, reply) in signals
            .tasks
            .peers
            .ask_each(&std::mem::take(&mut nodes), change, WAITS_AT_MOST)
        {
            match reply {
                Ok(Reached::Done | Reached::NotHere) => {}
                Ok(Reached::NotYet) => nodes.push(node),
                Err(error) => tracing::warn!(pid = %change.pid, %node, %error, "a surrogate may stay in its old group"),
            }
        }
        nodes.is_empty() || call.is_interrupted().unwrap_or(true)
    });
    nodes.is_empty()
}

fn follow(signals: &Signals, change: &GroupChanged) -> io::Result<Reached> {
    let pid = change.pid;
    if is_moving(signals, pid) {
        return Ok(Reached::NotYet);
    }
    let Some(host) = signals
        .tasks
        .nest
        .host_pid(pid)?
        .filter(|_| signals.tasks.hidden.is_surrogate(pid))
    else {
        return Ok(Reached::NotHere);
    };
    let leaders = &change.leaders[..change.leaders.len().min(MAX_RELATIVES)];
    match change.group {
        Some(group) => signals.tasks.surrogates.regroup((pid, host), group, leaders)?,
        None => signals.tasks.surrogates.begin_session((pid, host))?,
    }
    Ok(Reached::Done)
}
