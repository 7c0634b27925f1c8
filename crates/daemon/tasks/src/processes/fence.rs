//! The processes that other nodes know of: behind the fence, so that init can stop them when this node is cut off.
//!
//! A process gets there when it arrives by a move, or when a relative of it leaves. Its later children are there, too. Nobody
//! else can know of the others, so they run on whatever happens.

use crate::processes::program;
use crate::surrogates::job_control::kill;
use crate::surrogates::registry::HiddenTasks;
use dunlin_nest::Nest;
use dunlin_nest::tasks::{children_of, has_ended, task};
use dunlin_peers::events::{Events, What};
use dunlin_peers::timers;
use dunlin_process::obstacle::obstacle;
use dunlin_process::surroundings::is_young;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

/// How long killed processes may take to end.
const END_WITHIN: Duration = Duration::from_secs(5);

/// Puts the relatives of processes that are about to leave behind the fence: the destination will have surrogates of them.
pub fn fence_relatives(nest: &Nest, leaving: &[(Pid, i32)]) -> io::Result<()> {
    let moving: BTreeSet<i32> = leaving.iter().map(|(_, host)| *host).collect();
    let mut relatives = BTreeSet::new();
    for host in &moving {
        let Some(task) = task(*host) else { continue };
        for pid in [task.parent, task.group, task.session] {
            // PID 1 is the same on all nodes.
            if pid.0 > 1 {
                relatives.extend(nest.host_pid(pid)?);
            }
        }
        relatives.extend(children_of(*host).into_iter().map(|(_, host)| host));
    }
    // A container would lose the limits of its runtime's group.
    let staying = relatives
        .difference(&moving)
        .filter(|host| nest.foreign_groups(**host).is_none());
    staying.copied().try_for_each(|host| nest.entangle(host))
}

/// Reports a container that its monitor or one of its processes would leave. Other nodes would know of it, and it cannot get behind the fence.
pub fn left_container(nest: &Nest, hidden: &HiddenTasks, leaving: &[(Pid, i32)]) -> Option<Obstacle> {
    let moving: BTreeSet<i32> = leaving.iter().map(|(_, host)| *host).collect();
    let is_left = |(pid, host): &(Pid, i32)| {
        !moving.contains(host)
            && hidden.kind(*pid).is_none()
            && nest.foreign_groups(*host).is_some()
            && !has_ended(*host)
    };
    leaving.iter().find_map(|(pid, host)| {
        if nest.foreign_groups(*host).is_some() {
            // The members of a PID namespace move together, and a new child joins the move of its tree later.
            let own = task(*host).filter(|it| it.inner.is_none())?;
            let children = children_of(*host).into_iter().filter(|child| !is_young(child.1));
            let (other, _) = children.chain([(own.parent, own.parent_host)]).find(is_left)?;
            let why =
                "it would stay in its runtime's control group, and would not be stopped if this node were cut off";
            let hint = "move the first process of the container with --tree";
            return Some(obstacle(*pid, "family", format_args!("process {other}"), why, hint));
        }
        let (child, _) = children_of(*host).into_iter().find(is_left)?;
        let why =
            "it is a container in its runtime's control group, and would not be stopped if this node were cut off";
        Some(obstacle(
            *pid,
            "family",
            format_args!("child {child}"),
            why,
            "move the container instead",
        ))
    })
}

/// Kills what the other nodes have called dead, and waits until it has ended. What only stands for a process elsewhere
/// stays.
pub fn end_fenced(nest: &Nest, hidden: &HiddenTasks, events: &Events) -> io::Result<()> {
    let mut programs = nest.fenced()?;
    programs.retain(|(_, pid)| hidden.kind(*pid).is_none());
    for (host, pid) in &programs {
        events.record(&What::Outvoted(program(nest, *pid)));
        // It fails if the process has ended.
        let _ = kill(*host, Signal::KILL);
    }
    let have_ended = || programs.iter().all(|(host, _)| has_ended(*host));
    let late = || io::Error::new(io::ErrorKind::TimedOut, "killed processes have not ended");
    let is_done = timers::wait_until(END_WITHIN, Duration::from_millis(5), have_ended);
    is_done.then_some(()).ok_or_else(late)
}
