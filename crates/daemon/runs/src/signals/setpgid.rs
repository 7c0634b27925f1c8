//! Answers setpgid(2) of a child that has moved, or whose parent has.
//!
//! Linux refuses that call once the child has executed a program, and every surrogate and blank has. So the child makes
//! the call for itself, and so does its surrogate on the parent's node.

use super::{ATTEMPT_AFTER, ATTEMPTS, Signals};
use crate::locator::Place;
use dunlin_nest::Response;
use dunlin_nest::tasks::{children_of, has_ended, task};
use dunlin_peers::failure::nest_failure;
use dunlin_peers::{RequestHandlers, request};
use dunlin_process::image::Relative;
use dunlin_process::tracee::injection::ERESTARTNOINTR;
use dunlin_proto::ids::{LAST_OWN_PID, Pid};
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::calls::{Call, fail};
use dunlin_tasks::processes::census;
use dunlin_tasks::surrogates::registry::HiddenKind;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;

pub(super) const MAX_RELATIVES: usize = 256;

/// Puts a child on the called node into a group. It may be repeated.
#[derive(Debug, Serialize, Deserialize)]
struct SetGroup {
    child: Pid,
    group: Pid,
    /// That of the parent.
    session: Pid,
    /// The parent's [`program_of`].
    program: [u64; 3],
    /// The leader of the group, and its relatives.
    leaders: Vec<Relative>,
}

request!(SetGroup, "set group", Regrouped);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Regrouped {
    Done,
    /// The child is being moved.
    NotYet,
    /// The child is in another session, or its session has no such group.
    OtherSession,
    Executed,
}

pub(super) fn serve(signals: &Arc<Signals>, handlers: &mut RequestHandlers) {
    handlers.add(signals, |signals, _, request: SetGroup| {
        apply(signals, &request).map_err(nest_failure)
    });
}

pub(super) fn answer(signals: &Signals, call: &Call) -> Response {
    let mut failures = 0;
    loop {
        match attempt(signals, call) {
            Ok(None) => return Response::Continue,
            Ok(Some(Regrouped::Done)) => return Response::Value(0),
            Ok(Some(Regrouped::OtherSession)) => return fail(Errno::PERM),
            Ok(Some(Regrouped::Executed)) => return fail(Errno::ACCESS),
            Ok(Some(Regrouped::NotYet)) => {}
            // A move or a sweep of surrogates may have come in between.
            Err(_) if failures < ATTEMPTS / 10 => failures += 1,
            Err(error) => {
                tracing::warn!(tid = %call.tid(), %error, "setpgid(2) of a moved child fails");
                return Response::Continue;
            }
        }
        // The caller may have to stop for the same move.
        if call.is_interrupted().unwrap_or(true) {
            return Response::Errno(ERESTARTNOINTR);
        }
        std::thread::sleep(ATTEMPT_AFTER);
    }
}

/// `None` if the kernel has the right answer.
fn attempt(signals: &Signals, call: &Call) -> io::Result<Option<Regrouped>> {
    let (caller, [named, group]) = (call.host()?, [0, 1].map(|index| Pid(call.number(index) as i32)));
    let is_inner = call.process(0)?.is_none();
    let is_named = |&(pid, host): &(Pid, i32)| match is_inner {
        true => task(host).is_some_and(|it| it.inner == Some(named)),
        false => pid == named,
    };
    let Some((child, host)) = children_of(caller).into_iter().find(is_named).filter(|_| group.0 >= 0) else {
        return Ok(None);
    };
    let is_surrogate = signals.tasks.hidden.is_surrogate(child);
    if !is_surrogate && (is_fresh_fork(host) && !signals.tasks.job_control.is_held(child) || has_ended(host)) {
        return Ok(None);
    }
    if is_moving(signals, child) {
        return Ok(Some(Regrouped::NotYet));
    }
    let group = if group.0 == 0 { named } else { group };
    let (session, program) = (
        task(caller).ok_or(io::ErrorKind::NotFound)?.session,
        program_of(caller)?,
    );
    if is_inner {
        return match refusal(host, session, program)? {
            None => match signals.tasks.surrogates.enter_group(host, group) {
                Err(error) if Errno::from_io_error(&error) == Some(Errno::PERM) => Ok(Some(Regrouped::OtherSession)),
                entered => entered.map(|()| Some(Regrouped::Done)),
            },
            refused => Ok(refused),
        };
    }
    if group != child && !has_group(signals, group, session) {
        return Ok(Some(Regrouped::OtherSession));
    }
    let request = SetGroup {
        child,
        group,
        session,
        program,
        leaders: relatives_of(signals, group),
    };
    let reply = match signals
        .locator
        .locate(child)
        .map_err(|it| io::Error::other(it.message))?
    {
        Place::Here(_) => return apply(signals, &request).map(Some),
        Place::At(node) => signals.tasks.peers.ask(node, &request).map_err(io::Error::other)?,
        Place::Ended { .. } | Place::Nowhere => return Ok(None),
    };
    if reply == Regrouped::Done {
        signals
            .tasks
            .surrogates
            .regroup((child, host), group, &request.leaders)?;
    }
    Ok(Some(reply))
}

fn apply(signals: &Signals, request: &SetGroup) -> io::Result<Regrouped> {
    let child = request.child;
    if is_moving(signals, child) {
        return Ok(Regrouped::NotYet);
    }
    let (Some(_), Some(host)) = (signals.locator.here(child)?, signals.tasks.nest.host_pid(child)?) else {
        return Err(io::Error::other(format!("process {child} has left or ended")));
    };
    if let Some(refused) = refusal(host, request.session, request.program)? {
        return Ok(refused);
    }
    if request.group != child && task(host).is_some_and(|it| it.inner.is_some() && it.group != request.group) {
        return Err(io::Error::other(format!(
            "process {child} cannot name a group outside its PID namespace"
        )));
    }
    let leaders = &request.leaders[..request.leaders.len().min(MAX_RELATIVES)];
    signals
        .tasks
        .surrogates
        .regroup((child, host), request.group, leaders)?;
    Ok(Regrouped::Done)
}

/// Why Linux would not let a parent with this session and program change the group of its child.
fn refusal(child: i32, session: Pid, program: [u64; 3]) -> io::Result<Option<Regrouped>> {
    if task(child).is_none_or(|it| it.session != session) {
        return Ok(Some(Regrouped::OtherSession));
    }
    Ok((!is_fresh_fork(child) && program_of(child)? != program).then_some(Regrouped::Executed))
}

pub(super) fn is_moving(signals: &Signals, pid: Pid) -> bool {
    signals.tasks.job_control.is_held(pid)
        || signals.tasks.hidden.acts_as(pid) == Some(HiddenKind::Blank)
        || lock(&signals.tasks.busy).contains_key(&pid)
}

/// Whether a session has a member of this group here.
pub(super) fn has_group(signals: &Signals, group: Pid, session: Pid) -> bool {
    let is_member = |(host, _): (i32, Pid)| task(host).is_some_and(|it| (it.group, it.session) == (group, session));
    census::all(&signals.tasks.nest).into_iter().any(is_member)
}

/// Whether the kernel knows that a task has executed nothing.
fn is_fresh_fork(host: i32) -> bool {
    const PF_FORKNOEXEC: u64 = 0x40;
    ProcDir::process(host)
        .stat()
        .is_ok_and(|it| it.flags & PF_FORKNOEXEC != 0)
}

/// Addresses that each execve(2) chooses anew, and that forks and moves keep.
fn program_of(host: i32) -> io::Result<[u64; 3]> {
    let layout = ProcDir::process(host).stat()?.layout;
    Ok([layout.end_code, layout.start_brk, layout.start_stack])
}

/// A task, and all that another node needs to make its surrogate.
pub(super) fn relatives_of(signals: &Signals, pid: Pid) -> Vec<Relative> {
    let (mut found, mut queue) = (Vec::<Relative>::new(), vec![pid]);
    while let Some(pid) = queue.pop().filter(|_| found.len() < MAX_RELATIVES) {
        if pid.0 > LAST_OWN_PID
            && found.iter().all(|it| it.pid != pid)
            && let Some(it) = signals.tasks.nest.host_pid(pid).ok().flatten().and_then(task)
        {
            queue.extend([it.parent, it.group, it.session]);
            found.push(Relative {
                pid,
                ppid: it.parent,
                pgid: it.group,
                sid: it.session,
                ended: it.ended,
            });
        }
    }
    found
}
