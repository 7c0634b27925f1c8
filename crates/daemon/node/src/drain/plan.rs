//! `dunlin drain --dry-run`: tells what a drain would do. It examines each group as `can-move` does, and changes nothing.

use super::dependencies::{RemoteUser, SEARCH_WITHIN};
use super::destinations::{Survey, no_node};
use super::programs::Scope;
use super::{Drain, Progress};
use dunlin_moves::Group;
use dunlin_peers::failure::nest_failure;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, Obstacle, PlannedGroup};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_tasks::lifecycle::Dependency;
use dunlin_tasks::processes::program;
use std::collections::BTreeSet;

impl Drain {
    /// Tells the plan of each group, until `tell` returns `false`. Returns the obstacles of programs on other nodes.
    pub(super) fn plan(&self, scope: Scope, tell: &mut dyn FnMut(Progress) -> bool) -> Result<Vec<Obstacle>, Failure> {
        let mut survey = self.survey();
        let loads = self.tasks.meter.measure(&self.tasks.proc, &self.programs_here()?);
        let (loads, connected) = (loads.map_err(nest_failure)?, self.connected_here());
        let server = self.moves.preflight.partners.local_server().map_err(nest_failure)?;
        let mut meeting = None;
        for group in self.groups()? {
            let (pid, pids) = (group.root(), Vec::from_iter(group.members.iter().map(|it| it.0)));
            let name = group.name.clone();
            let mut planned = PlannedGroup {
                pid,
                name: name.unwrap_or_else(|| program(&self.tasks.nest, pid).name),
                processes: pids.len() as u32,
                to: None,
                memory_bytes: group.memory_bytes(),
                volume_bytes: self.moves.preflight.volumes.bytes_leaving_with(&group.members),
                pause: None,
                obstacles: self.kept(&group, scope),
            };
            if planned.obstacles.is_empty() {
                match self.destination(&group, scope, &survey, meeting.as_deref()) {
                    Ok((to, slot)) => {
                        let wanted = pids.iter().filter_map(|it| loads.programs.get(it)).map(|it| it.wanted);
                        survey.add(&to, wanted.sum(), planned.memory_bytes);
                        meeting = meeting.or(server.map(|_| to.clone()));
                        planned.pause = self.moves.mover.forecast(pid, Some(slot), true, scope.asker());
                        planned.obstacles = self.lasting_ties(&group, slot, &connected);
                        planned.to = Some(to);
                    }
                    Err(obstacles) => planned.obstacles = obstacles,
                }
            }
            if planned.to.is_none() {
                planned.obstacles = self.with_tied(&group.runs, planned.obstacles);
            }
            // A program that has ended meanwhile is in nobody's way.
            if self.balance.is_here(pid).map_err(nest_failure)? && !tell(Progress::Planned(planned)) {
                break;
            }
        }
        for warning in self.warnings() {
            tell(Progress::Warning(warning));
        }
        Ok([
            self.lasting_users()?,
            self.stuck_borrowers(),
            self.plan_services(scope)?,
        ]
        .concat())
    }

    /// The first node that would take a group, or the obstacles at the last one.
    fn destination(
        &self,
        group: &Group,
        scope: Scope,
        survey: &Survey,
        meeting: Option<&str>,
    ) -> Result<(String, Slot), Vec<Obstacle>> {
        let (pid, asker) = (group.root(), scope.asker());
        let mut obstacles = vec![no_node(pid)];
        let preferred = self.preferred(pid, meeting);
        for (tried, to) in survey.in_order(preferred.as_deref()).into_iter().enumerate() {
            if tried == 1 && self.is_refused_here((pid, true), scope, &obstacles) {
                break;
            }
            let Some(slot) = self.tasks.peers.slot_of(&to) else {
                continue;
            };
            obstacles = self
                .balance
                .examine(pid, true, Some(slot), asker)
                .unwrap_or_else(|why| {
                    let hint = why.hint.unwrap_or_else(|| "try again".into());
                    vec![obstacle(pid, "move", format!("to {to}"), why.message, hint)]
                });
            if obstacles.is_empty() {
                obstacles = self.moves.mover.too_long(&scope.terms.request(pid, true, &to), asker);
            }
            if obstacles.is_empty() {
                return Ok((to, slot));
            }
        }
        if group.members.len() > 1 && self.can_go_in_parts(group, scope) {
            let why = "one move cannot hold it, so a drain would move its processes one by one";
            let hint = "start each sandbox as a run of its own; or drain, if they need no common files";
            obstacles.push(obstacle(pid, "process", "group", why, hint));
        }
        Err(obstacles)
    }

    /// What the processes of a group would still need of this node after their move.
    fn lasting_ties(&self, group: &Group, node: Slot, connected: &BTreeSet<Pid>) -> Vec<Obstacle> {
        let callers = group.in_foreground.iter().map(|pid| (*pid, Dependency::Streams));
        let with_clients = group.members.iter().filter(|it| connected.contains(&it.0));
        let all = callers.chain(with_clients.map(|it| (it.0, Dependency::Connections)));
        let user = |(pid, what)| RemoteUser {
            pid,
            node,
            what: Some(what),
            is_detached: false,
        };
        all.map(|it| self.obstacle_of(user(it))).collect()
    }

    /// What programs on other nodes need of this one, and a drain does not hand over.
    fn lasting_users(&self) -> Result<Vec<Obstacle>, Failure> {
        use Dependency::{Connections, Files, Pipes, Sockets, Streams};
        let mut users = self.remote_users(SEARCH_WITHIN)?;
        // Those are recalled, and so get other files.
        let relayed = users.iter().filter(|it| matches!(it.what, Some(Pipes | Sockets)));
        let recalled = BTreeSet::from_iter(relayed.map(|it| it.pid));
        users.retain(|it| match it.what {
            Some(Files) => !recalled.contains(&it.pid),
            // A drain hands the log and the terminal of a detached run over.
            Some(Streams) => !it.is_detached,
            what => matches!(what, Some(Connections) | None),
        });
        Ok(users.into_iter().map(|it| self.obstacle_of(it)).collect())
    }
}
