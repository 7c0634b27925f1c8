//! Runs the health checks of the containers and services on this node. See docs/design/containers.md.
//!
//! A check is a further member of the container's PID namespace, and so an obstacle. It therefore gives way to any move.

use super::Containers;
use crate::launch::{Launch, decode};
use dunlin_images::HealthCheck;
use dunlin_images::bundle::Bundle;
use dunlin_nest::tasks::{has_ended, task};
use dunlin_nest::{SpawnError, SpawnSpec};
use dunlin_peers::events::unix_ms;
use dunlin_peers::failure::log;
use dunlin_peers::timers::{self, Timer};
use dunlin_peers::{RequestHandlers, request};
use dunlin_proto::containers::ContainerId;
use dunlin_proto::control::{ExitStatus, Health, HealthState, RunRow, RunSpec};
use dunlin_proto::ids::Pid;
use dunlin_proto::members::Members;
use dunlin_sys::mutex::lock;
use dunlin_sys::procfs::ProcDir;
use dunlin_tasks::processes::census;
use rustix::fs::{OFlags, fcntl_setfl};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, PipeReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

const DUE_EVERY: Duration = Duration::from_secs(1);
/// How often a running check looks for its end, and for a move.
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// The longest pause while a program is starting. Others may wait for it.
const STARTING_PAUSE: Duration = Duration::from_millis(500);
/// The pause while a container's files cannot be read.
const UNREAD_PAUSE: Duration = Duration::from_secs(5);
const KILLED_WITHIN: Duration = Duration::from_secs(5);
/// How much of a check's output is kept, from its end.
const OUTPUT_BYTES: usize = 400;

/// Asks a node for the health of its containers, by their first processes.
#[derive(Debug, Serialize, Deserialize)]
struct ListHealth;

request!(ListHealth, "health of containers", Vec<(Pid, Health)>);

/// A container on this node.
pub(super) struct Watched {
    first: Pid,
    /// `None` until it is known to have a check.
    health: Option<Health>,
    /// `None` while a check runs, and if it has no check.
    due: Option<Instant>,
}

/// Where a check runs.
enum Scene {
    Container(Box<Bundle>),
    /// In the nest, with the user, the environment, the directory and the files of this service.
    Plain(Box<Launch>),
}

enum Finding {
    Passed,
    Failed(String),
    /// The check has given way.
    Nothing,
}

impl Containers {
    pub(super) fn serve_health(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ListHealth| Ok(this.health_here()));
    }

    /// Starts to check the containers of this node.
    pub fn begin_checks(self: &Arc<Self>) -> io::Result<()> {
        let any = self.tasks.peers.members.when_changed_or(may_have_checks);
        Timer::new("health")
            .polls(DUE_EVERY, any)
            .run(self, Containers::begin_due_checks)
    }

    /// The health of the cluster's containers that have a check, by their first processes.
    pub fn health(&self) -> BTreeMap<Pid, Health> {
        if !may_have_checks(&self.tasks.peers.members.table()) {
            return BTreeMap::new();
        }
        let others = self.tasks.peers.survey(&ListHealth).0;
        others.into_iter().flatten().chain(self.health_here()).collect()
    }

    fn health_here(&self) -> Vec<(Pid, Health)> {
        let known = |it: &Watched| Some((it.first, it.health.clone()?));
        let mut all = Vec::from_iter(lock(&self.watched).values().filter_map(known));
        // Only the node that has a program speaks for it.
        all.retain(|(first, _)| self.catalog.has(*first));
        all
    }

    fn begin_due_checks(self: &Arc<Self>) {
        let containers = self.here().into_iter().map(|(run, (id, row))| (run, (Some(id), row)));
        let table = self.tasks.peers.members.table();
        let instances = table.register.services.values().map(|service| service.instance);
        let rows = instances.filter_map(|instance| self.catalog.instance(instance));
        let rows = rows.filter_map(|(row, is_here)| (is_here && !self.catalog.is_asleep(row.pid)).then_some(row));
        let here = BTreeMap::from_iter(rows.map(|row| (row.run, (None, row))).chain(containers));
        let (mut all, now) = (lock(&self.watched), Instant::now());
        all.retain(|run, _| here.contains_key(run));
        for (run, (id, row)) in here {
            let (first, health, due) = (row.pid, None, Some(now));
            let watched = all.entry(run).or_insert(Watched { first, health, due });
            if self.is_wanted(first) || watched.due.take_if(|due| *due <= now).is_none() {
                continue;
            }
            let this = self.clone();
            let begun = timers::spawn("health-check", move || this.check(id, &row));
            log("beginning a health check", begun.inspect_err(|_| watched.due = due));
        }
    }

    /// Whether a move or a drain may need the container.
    fn is_wanted(&self, first: Pid) -> bool {
        lock(&self.tasks.busy).contains_key(&first) || self.tasks.intake.is_closed()
    }

    /// The health check of a run, and where it runs. `None` if it has none.
    fn check_of(&self, container: Option<ContainerId>, row: &RunRow) -> io::Result<Option<(HealthCheck, Scene)>> {
        if let Some(id) = container {
            let bundle = self.open(id)?;
            let check = bundle.health_check().cloned();
            return Ok(check.map(|check| (check, Scene::Container(Box::new(bundle)))));
        }
        let table = self.tasks.peers.members.table();
        let mut services = table.register.services.values();
        let Some(service) = services.find(|service| Some(service.instance) == row.instance) else {
            return Ok(None);
        };
        let launch = decode(&service.launch)?;
        if launch.spec.container.is_some() {
            return Err(io::ErrorKind::NotFound.into());
        }
        let check = HealthCheck::chosen(None, &launch.spec.options.health);
        Ok(check.map(|check| (check, Scene::Plain(Box::new(launch)))))
    }

    /// The health check of a run on any node.
    pub fn health_check(&self, container: Option<ContainerId>, row: &RunRow) -> io::Result<Option<HealthCheck>> {
        self.volumes.mount_all();
        Ok(self.check_of(container, row)?.map(|(check, _)| check))
    }

    fn check(&self, container: Option<ContainerId>, row: &RunRow) {
        let note = |change: &dyn Fn(&mut Watched)| lock(&self.watched).get_mut(&row.run).map(change);
        let Ok(found) = self.check_of(container, row) else {
            note(&|it| it.due = Some(Instant::now() + UNREAD_PAUSE));
            return;
        };
        let Some((check, scene)) = found else { return };
        note(&|it| it.health = it.health.take().or_else(|| Some(Health::default())));
        // In this order: a move reserves the container, and then waits until it is not visited.
        lock(&self.tasks.visited).insert(row.pid);
        let finding = self
            .visit(scene, &check, row.pid)
            .unwrap_or_else(|error| match self.is_wanted(row.pid) {
                true => Finding::Nothing,
                false => Finding::Failed(format!("it cannot be started: {error}")),
            });
        lock(&self.tasks.visited).remove(&row.pid);
        let age = Duration::from_millis(unix_ms().saturating_sub(row.started_ms));
        note(&|it| {
            let pause = judge(it.health.get_or_insert_default(), &finding, &check, age);
            it.due = Some(Instant::now() + pause);
        });
    }

    /// Starts a check. Also returns its mount namespace, if that is its own.
    fn begin_visit(
        &self,
        scene: Scene,
        check: &HealthCheck,
        first: Pid,
        stdio: [OwnedFd; 3],
    ) -> Result<(Pid, Option<File>), SpawnError> {
        let host = self.host_of(first)?;
        let grouping = self.tasks.nest.grouping_of(host)?;
        self.tasks.quotas.start_in(grouping, |control_groups| {
            let spec = SpawnSpec {
                argv: Vec::from_iter(check.argv.iter().map(|word| word.clone().into_bytes())),
                env: Vec::new(),
                cwd: Vec::new(),
                umask: 0,
                uid: 0,
                gid: 0,
                groups: Vec::new(),
                stdio,
                controlling_tty: false,
                bounds: None,
                mounts: None,
                control_groups,
            };
            match scene {
                Scene::Container(mut bundle) => {
                    let run = RunSpec {
                        argv: spec.argv.clone(),
                        ..RunSpec::default()
                    };
                    bundle.change(&self.nests_root(), &run, &[])?;
                    let started = self.start_within(&(*bundle, Some(first)), grouping.quota, spec, Duration::ZERO);
                    started.map(|(pid, mounts)| (pid, Some(mounts)))
                }
                Scene::Plain(launch) => {
                    let started = self.tasks.nest.spawn(SpawnSpec {
                        env: launch.spec.env,
                        cwd: launch.spec.cwd,
                        umask: launch.spec.umask,
                        uid: launch.starter.uid,
                        gid: launch.starter.gid,
                        groups: launch.starter.groups,
                        bounds: Some(launch.bounds),
                        mounts: Some(File::open(ProcDir::process(host).path("ns/mnt"))?.into()),
                        ..spec
                    });
                    started.map(|pid| (pid, None))
                }
            }
        })?
    }

    /// Runs a check. No process of it is left afterwards.
    fn visit(&self, scene: Scene, check: &HealthCheck, first: Pid) -> Result<Finding, SpawnError> {
        let ((input, _), (reader, output)) = (io::pipe()?, io::pipe()?);
        fcntl_setfl(&reader, OFlags::NONBLOCK).map_err(io::Error::from)?;
        let stdio = [input.into(), output.try_clone()?.into(), output.into()];
        let before = self.tasks.exits.latest();
        let (pid, mounts) = self.begin_visit(scene, check, first, stdio)?;
        let (mut said, status) = (Vec::new(), || self.tasks.exits.reaped_after(pid, before));
        let look = || {
            let found = (status(), self.is_wanted(first));
            read_end(&reader, &mut said);
            found
        };
        let found = timers::retry(check.timeout, LOOK_EVERY, look, |it| *it == (None, false));
        timers::wait_until(KILLED_WITHIN, LOOK_EVERY, || {
            !self.kill_members(pid, mounts.as_ref()) && status().is_some()
        });
        let how = match found {
            (Some(ExitStatus::Code(0)), _) => return Ok(Finding::Passed),
            (None, true) => return Ok(Finding::Nothing),
            (None, false) => format!("it has not ended within {:?}", check.timeout),
            (Some(ExitStatus::Code(code)), _) => format!("it has exited with {code}"),
            (Some(ExitStatus::Signal { .. } | ExitStatus::Unknown), _) => "it was killed".into(),
        };
        Ok(Finding::Failed(match String::from_utf8_lossy(&said).trim() {
            "" => how,
            said => format!("{how}: {said}"),
        }))
    }

    /// Kills the processes of a check: those of its own mount namespace, or else of its session. Returns whether it had any.
    fn kill_members(&self, leader: Pid, mounts: Option<&File>) -> bool {
        let own = mounts.and_then(|mounts| mounts.metadata().ok()).map(|it| it.ino());
        let is_member = |host| match mounts {
            Some(_) => std::fs::metadata(ProcDir::process(host).path("ns/mnt")).is_ok_and(|it| Some(it.ino()) == own),
            None => task(host).is_some_and(|task| task.session == leader) && !has_ended(host),
        };
        let members = census::all(&self.tasks.nest).into_iter().filter(|it| is_member(it.0));
        members.map(|(_, pid)| self.kill(pid)).count() > 0
    }
}

fn may_have_checks(table: &Members) -> bool {
    !table.register.services.is_empty() || table.register.volumes.keys().any(|it| ContainerId::at(it).is_some())
}

/// Adds what a pipe has, and keeps the end.
fn read_end(pipe: &PipeReader, said: &mut Vec<u8>) {
    // It ends with EAGAIN, and keeps what was read.
    let _ = pipe.take(1 << 20).read_to_end(said);
    said.drain(..said.len().saturating_sub(OUTPUT_BYTES));
}

/// Takes a finding about a container of this age. Returns the pause before its next check.
fn judge(health: &mut Health, finding: &Finding, check: &HealthCheck, age: Duration) -> Duration {
    // Docker makes its first check after one interval. So no earlier failure counts here.
    let is_young = age < check.start_period.max(check.interval);
    match finding {
        Finding::Nothing => return Duration::ZERO,
        Finding::Passed => (health.state, health.failures, health.fault) = (HealthState::Healthy, 0, None),
        Finding::Failed(why) => {
            health.fault = Some(why.clone());
            if is_young && health.state == HealthState::Starting {
                return check.interval.min(STARTING_PAUSE);
            }
            health.failures = health.failures.saturating_add(1);
            if health.failures >= check.retries {
                health.state = HealthState::Unhealthy;
            }
        }
    }
    check.interval
}

#[cfg(test)]
mod tests {
    use super::*;
    use HealthState::{Healthy, Starting, Unhealthy};

    #[test]
    fn only_failures_in_a_row_after_the_start_count() {
        let check = HealthCheck {
            argv: Vec::new(),
            interval: Duration::from_secs(30),
            timeout: Duration::from_secs(1),
            start_period: Duration::from_secs(60),
            retries: 2,
        };
        let (mut health, failed) = (Health::default(), Finding::Failed("no".into()));
        for (finding, age, state, pause_ms) in [
            (&failed, 1, Starting, 500),
            (&failed, 59, Starting, 500),
            (&failed, 61, Starting, 30_000),
            (&Finding::Passed, 91, Healthy, 30_000),
            (&failed, 121, Healthy, 30_000),
            (&Finding::Nothing, 151, Healthy, 0),
            (&failed, 152, Unhealthy, 30_000),
            (&Finding::Passed, 182, Healthy, 30_000),
        ] {
            let next = judge(&mut health, finding, &check, Duration::from_secs(age));
            assert_eq!((health.state, next.as_millis()), (state, pause_ms), "at {age} s");
        }
    }
}
