//! Finds families that cannot be made again, because of their sessions.
//!
//! A task gets its session from the task that makes it, and a PID is not free while a session has that number.

use crate::preflight::Preflight;
use dunlin_nest::tasks::{Task, children_of, task};
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::inspect;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::processes::{census, neighbours};
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::collections::BTreeMap;

/// How many ancestors are looked at. PIDs may be used again during the walk, so it could go round in a circle.
const MAX_ANCESTORS: usize = 64;

impl Preflight {
    /// The obstacles in the sessions of these processes and of their children.
    pub(super) fn torn_sessions(&self, members: &[(Pid, i32)]) -> Vec<Obstacle> {
        let children = members.iter().flat_map(|(_, host)| children_of(*host));
        let children = children.filter(|(pid, _)| {
            !matches!(
                self.tasks.hidden.kind(*pid),
                Some(HiddenKind::Keeper | HiddenKind::Leaving)
            )
        });
        let family: BTreeMap<Pid, i32> = members.iter().copied().chain(children).collect();
        let tasks = family.into_iter().filter_map(|(pid, host)| Some((pid, task(host)?)));
        let found = tasks.filter_map(|(pid, task)| match task.session == pid {
            true => self.ended_leader(pid, &task),
            false => self.left_behind(pid, &task),
        });
        found.chain(self.unheard_groups(members)).collect()
    }

    /// Reports the leader of a session whose terminal would not reach a group on the destination. Only a surrogate reports
    /// the terminal's signals, and the destination makes none but those of children.
    pub(crate) fn unheard_groups(&self, members: &[(Pid, i32)]) -> Vec<Obstacle> {
        let hidden = &self.tasks.hidden;
        let of_leader = |&(leader, host): &(Pid, i32)| {
            inspect::session(host).ok().filter(|it| *it == host)?;
            let front = ProcDir::process(host).stat().ok().filter(|it| it.tty_nr != 0)?.tpgid;
            let mut all = census::all(&self.tasks.nest);
            all.retain(|it| hidden.is_surrogate(it.1) && inspect::session(it.0).is_ok_and(|it| it == host));
            let all = Vec::from_iter(
                all.into_iter()
                    .filter_map(|it| Some((inspect::process_group(it.0).ok()?, task(it.0)?))),
            );
            let is_child = |it: &Task| members.iter().any(|member| member.0 == it.parent);
            let has_mover = |group: i32| {
                members
                    .iter()
                    .any(|it| inspect::process_group(it.1).is_ok_and(|it| it == group))
            };
            let (_, member) = all.iter().find(|(group, _)| {
                (*group == front || has_mover(*group)) && !all.iter().any(|it| it.0 == *group && is_child(&it.1))
            })?;
            Some(obstacle(
                leader,
                "terminal",
                format_args!("process group {}", member.group),
                "its members on other nodes are no children of the moving processes, and would miss the terminal's keys and hang-up",
                "move those members to this node first, or end them",
            ))
        };
        members.iter().filter_map(of_leader).collect()
    }

    /// Reports a child whose parent has called setsid(2) after the fork.
    fn left_behind(&self, pid: Pid, child: &Task) -> Option<Obstacle> {
        let of = |pid: Pid| {
            self.tasks
                .nest
                .host_pid(pid)
                .ok()
                .flatten()
                .filter(|_| pid.0 > 1)
                .and_then(task)
        };
        let parent = of(child.parent).filter(|parent| parent.session != child.session)?;
        // An orphan of a subreaper is in another session, too. But that session was made below the parent.
        let ancestors = std::iter::successors(of(parent.parent), |ancestor| of(ancestor.parent));
        let is_left = ancestors
            .take(MAX_ANCESTORS)
            .any(|ancestor| ancestor.session == child.session);
        is_left.then(|| {
            obstacle(
                child.parent,
                "family",
                format_args!("child {pid}"),
                format!(
                    "it is in session {}, which its parent has left since the fork",
                    child.session
                ),
                "try again when the child has ended, or call setsid(2) before the fork",
            )
        })
    }

    /// Reports a zombie whose session lives on. The parent's surrogate would reap it, and it could not be made again.
    fn ended_leader(&self, pid: Pid, leader: &Task) -> Option<Obstacle> {
        if !leader.ended {
            return None;
        }
        let is_member = |(host, _): &(i32, Pid)| task(*host).is_some_and(|task| task.session == pid && !task.ended);
        let (_, member) = neighbours(&self.tasks.nest).into_iter().find(is_member)?;
        Some(passing(obstacle(
            leader.parent,
            "family",
            format_args!("child {pid}"),
            format!("it has ended and was not waited for, and process {member} is still in its session"),
            "try again when the parent has waited for it",
        )))
    }
}
