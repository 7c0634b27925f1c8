//! Asks all living nodes what has become of instances.

use super::Supervisor;
use crate::launch::decode;
use dunlin_cluster::services::{Fate, Testimony, fate};
use dunlin_peers::failure::{nest_failure, not_yet, unreachable};
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request, timers};
use dunlin_proto::control::Failure;
use dunlin_proto::members::Members;
use dunlin_proto::register::Instance;
use dunlin_sys::mutex::lock;
use dunlin_sys::rights::Rights;
use dunlin_tasks::lifecycle::IdleService;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How many instances one request names.
const MOST_IN_REQUEST: usize = 128;

/// Asks a node what it knows of these instances. It cannot tell yet of one whose service it is starting.
#[derive(Debug, Serialize, Deserialize)]
struct TestifyAll(Vec<Instance>);

request!(TestifyAll, "testify all", Vec<Option<Testimony>>);

impl Supervisor {
    /// Registers the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        self.serve_jobs(handlers);
        handlers.add(self, |this, _, TestifyAll(all)| {
            Ok(Vec::from_iter(all.into_iter().map(|it| this.testify(it))))
        });
    }

    /// The fate of each instance. It is `None` while a node is starting its service, or has another table.
    pub fn inquire(&self, instances: &[Instance], table: &Members) -> Result<Vec<Option<Fate>>, Failure> {
        let living = Vec::from_iter(table.nodes.iter().filter(|it| !it.is_away).map(|it| it.slot));
        let mut fates = Vec::new();
        for some in instances.chunks(MOST_IN_REQUEST) {
            let mut answers: Vec<Vec<Option<Testimony>>> = Vec::new();
            for (_, answer) in self
                .tasks
                .peers
                .ask_all(&living, &TestifyAll(some.to_vec()), LOOK_WITHIN)
            {
                answers.push(answer.map_err(|error| unreachable(&error))?);
            }
            fates.extend((0..some.len()).map(|at| {
                let all: Option<Vec<Testimony>> = answers.iter_mut().map(|it| it.get_mut(at)?.take()).collect();
                fate(table, &all?)
            }));
        }
        Ok(fates)
    }

    /// The services that need the files of this node, and run nowhere.
    pub fn idle_services(&self) -> Result<Vec<IdleService>, Failure> {
        let ask = || {
            let (table, mut idle) = (self.tasks.peers.members.table(), Vec::new());
            let mut all = table.register.services.clone();
            all.retain(|_, it| it.files == self.tasks.peers.own() && !it.is_portable);
            let fates = self.inquire(&Vec::from_iter(all.values().map(|it| it.instance)), &table)?;
            for ((name, service), fate) in all.into_iter().zip(fates) {
                if !matches!(
                    fate.ok_or_else(|| not_yet("a service of this node is being started"))?,
                    Fate::Runs(_)
                ) {
                    let starter = decode(&service.launch).map_err(nest_failure)?.starter;
                    let rights = Rights {
                        user: starter.uid,
                        group: starter.gid,
                        groups: starter.groups,
                        capabilities: if starter.uid == 0 { u64::MAX } else { 0 },
                    };
                    idle.push(IdleService { name, service, rights });
                }
            }
            Ok(idle)
        };
        timers::retry(5 * LOOK_WITHIN, LOOK_WITHIN / 20, ask, Result::is_err)
    }

    fn testify(&self, instance: Instance) -> Option<Testimony> {
        // In this order: a start ends after it has made its row.
        let table = self.tasks.peers.members.table().number;
        if lock(&self.starting).iter().any(|it| it.service == instance.service) {
            return None;
        }
        let (run, has_it) = self.catalog.instance(instance).unzip();
        let has_it = has_it == Some(true);
        Some(Testimony { table, run, has_it })
    }
}
