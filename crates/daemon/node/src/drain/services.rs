//! Gives the files of another node to the services that are between two starts, and would wait for this node.

use super::programs::Scope;
use super::{Drain, Progress};
use dunlin_cluster::register::Amendment;
use dunlin_peers::failure::nest_failure;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::{Failure, Obstacle};
use dunlin_proto::ids::{Pid, Slot};
use dunlin_proto::register::{Instance, Service};
use dunlin_tasks::lifecycle::IdleService;

/// A vote has no effect if the service has got its next instance meanwhile.
const ROUNDS: usize = 3;

impl Drain {
    /// Returns the obstacles of those that stay.
    pub(super) fn hand_over_services(
        &self,
        scope: Scope,
        tell: &mut dyn FnMut(Progress),
    ) -> Result<Vec<Obstacle>, Failure> {
        let mut staying = Vec::new();
        for _ in 0..ROUNDS {
            staying.clear();
            for idle @ IdleService { name, service, .. } in &self.idle_services()? {
                match self.place_for(idle, scope)? {
                    Ok(to) => {
                        let passed = self
                            .moves
                            .own_files
                            .pass_start_files(service.instance.service, None, to);
                        passed.map_err(nest_failure)?;
                        self.tasks.consensus.amend(Amendment::Files(service.instance, to))?;
                        let there = self.tasks.peers.name(to);
                        tell(Progress::Note(format!(
                            "the service {name} starts next with the files of {there}"
                        )));
                    }
                    Err(obstacles) => staying.extend(obstacles),
                }
            }
        }
        Ok(staying)
    }

    /// These services have just left for that node. If they have left the files of this one, their next starts
    /// must not get those. Their new node finds that out too, but not if they end at once.
    pub(super) fn note_new_files(&self, services: &[Instance], to: &str) {
        let can_vote = self
            .tasks
            .peers
            .members
            .table()
            .register
            .drained
            .contains(&self.tasks.peers.own());
        if can_vote {
            self.amend_files(services, to);
        }
    }

    pub(super) fn amend_files(&self, services: &[Instance], to: &str) {
        let (table, peers) = (self.tasks.peers.members.table(), &self.tasks.peers);
        let has_left = |it: &&Service| it.files == peers.own() && services.contains(&it.instance);
        for service in table.register.services.values().filter(has_left) {
            let amend = |to| self.tasks.consensus.amend(Amendment::Settle(service.instance, to));
            if let Some(Err(why)) = peers.slot_of(to).map(amend) {
                tracing::info!(why = why.message, "the new node of a service will tell of its files");
            }
        }
    }

    /// The same obstacles, for a dry run.
    pub(super) fn plan_services(&self, scope: Scope) -> Result<Vec<Obstacle>, Failure> {
        let mut all = Vec::new();
        for idle in &self.idle_services()? {
            all.extend(self.place_for(idle, scope)?.err().unwrap_or_default());
        }
        Ok(all)
    }

    fn idle_services(&self) -> Result<Vec<IdleService>, Failure> {
        let each: Result<Vec<_>, _> = self.subsystems.iter().map(|it| it.idle_services()).collect();
        Ok(each?.into_iter().flatten().collect())
    }

    /// The first node that has what a service needs, or the obstacles at the last one.
    fn place_for(&self, idle: &IdleService, scope: Scope) -> Result<Result<Slot, Vec<Obstacle>>, Failure> {
        let (peers, IdleService { name, service, rights }) = (&self.tasks.peers, idle);
        let named = |why: &str, hint: &str| vec![obstacle(Pid(0), "service", name, why, hint)];
        let mut obstacles = named(
            "no other node answers and takes programs in",
            "`dunlin nodes` shows them",
        );
        let nodes = self.survey().in_order(Some(&peers.name(service.node)));
        for to in nodes.iter().filter_map(|it| peers.slot_of(it)) {
            if scope.leaves_files {
                return Ok(Ok(to));
            }
            obstacles = match self
                .moves
                .own_files
                .examine_idle_service(service.instance.service, rights, to)?
            {
                Some(none) if none.is_empty() => return Ok(Ok(to)),
                Some(obstacles) => obstacles,
                None => named(
                    "it is between two starts, and it is not known which files it needs",
                    "drain with --leave-files, if the other nodes have them",
                ),
            };
        }
        Ok(Err(obstacles))
    }
}
