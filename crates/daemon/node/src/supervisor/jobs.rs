//! Gives jobs their checkpoints, and lets them go on from the last one. See docs/design/checkpoints.md.
//!
//! A job is a service, so its warden sees to it that it never runs twice. Each later start is a restore.

use super::{Supervisor, encode};
use crate::launch::{Launch, decode};
use crate::launcher::start_failure;
use dunlin_cluster::register::Amendment;
use dunlin_cluster::services::{Fate, prefer_holder};
use dunlin_moves::{MoveOutcome, Restoration, Saved};
use dunlin_peers::events::{Program, What};
use dunlin_peers::failure::{failure, invalid, log, nest_failure};
use dunlin_peers::timers::{self, Timer};
use dunlin_peers::{LOOK_WITHIN, RequestHandlers, request};
use dunlin_process::files::reopen;
use dunlin_proto::control::{CheckpointSchedule, Failure, FailureKind, RunRow};
use dunlin_proto::ids::Pid;
use dunlin_proto::members::Members;
use dunlin_proto::register::{Instance, Restart, Service};
use dunlin_runs::catalog::program_of;
use dunlin_sys::mutex::lock;
use rustix::fs::{OFlags, syncfs};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A job that has come from elsewhere gets its next checkpoint so soon, because a node with its last one may be dead.
const FIRST_WITHIN: Duration = Duration::from_secs(5);
/// So soon a checkpoint is tried again.
const AGAIN_WITHIN: Duration = Duration::from_secs(30);
const WITHDRAWN: &str = "it gets no checkpoints any more, because it has listened for clients without --lose-writes";

/// Asks a node what is wrong with the checkpoints of its jobs, by their first processes.
#[derive(Debug, Serialize, Deserialize)]
struct ListJobFaults;

request!(ListJobFaults, "faults of jobs", Vec<(Pid, String)>);

/// Has the node on which a job has ended sync its volumes. The reply is `false` if a power cut may have come first.
#[derive(Debug, Serialize, Deserialize)]
struct SyncResults(RunRow);

request!(SyncResults, "sync results", bool);

/// A job on this node.
pub(super) struct Job {
    first: Pid,
    /// `None` while a checkpoint is made.
    due: Option<Instant>,
    fault: Option<String>,
}

fn is_job(service: &&Service) -> bool {
    service.restart == Restart::OnLoss
}

fn has_jobs(table: &Members) -> bool {
    table.register.services.values().any(|service| is_job(&service))
}

/// `None` also for a job whose checkpoints were withdrawn.
fn schedule_of(service: &Service) -> Option<CheckpointSchedule> {
    let launch = is_job(&service).then(|| decode(&service.launch).ok())??;
    launch.spec.options.checkpoints
}

impl Supervisor {
    pub(super) fn serve_jobs(self: &Arc<Self>, handlers: &mut RequestHandlers) {
        handlers.add(self, |this, _, ListJobFaults| Ok(this.job_faults_here()));
        handlers.add(self, |this, _, SyncResults(row)| {
            this.sync_results(&row).map_err(nest_failure)
        });
    }

    pub(super) fn begin_jobs(self: &Arc<Self>) -> io::Result<()> {
        let any = self.tasks.peers.members.when_changed_or(has_jobs);
        Timer::new("jobs")
            .polls(LOOK_EVERY, any)
            .run(self, Supervisor::look_at_jobs)
    }

    /// Why jobs lack a checkpoint that would outlast their nodes, by their first processes.
    pub fn job_faults(&self) -> BTreeMap<Pid, String> {
        if !has_jobs(&self.tasks.peers.members.table()) {
            return BTreeMap::new();
        }
        let others = self.tasks.peers.survey(&ListJobFaults).0;
        others.into_iter().flatten().chain(self.job_faults_here()).collect()
    }

    fn job_faults_here(&self) -> Vec<(Pid, String)> {
        let all = lock(&self.jobs);
        all.values()
            .filter_map(|job| Some((job.first, job.fault.clone()?)))
            .collect()
    }

    fn look_at_jobs(self: &Arc<Self>) {
        let (table, now) = (self.tasks.peers.members.table(), Instant::now());
        let running = table.register.services.values().filter(is_job).filter_map(|service| {
            let (row, is_here) = self.catalog.instance(service.instance)?;
            let runs = is_here && row.instance == Some(service.instance) && !self.catalog.is_asleep(row.pid);
            runs.then_some((service.instance, (service, row)))
        });
        let running = BTreeMap::from_iter(running);
        lock(&self.jobs).retain(|instance, job| running.contains_key(instance) || job.due.is_none());
        for (instance, (service, row)) in running {
            let Some(schedule) = schedule_of(service) else {
                let (first, due, fault) = (row.pid, Some(now), Some(WITHDRAWN.into()));
                lock(&self.jobs).insert(instance, Job { first, due, fault });
                continue;
            };
            if !schedule.leeway.loses_writes
                && let Some(how) = self.points.clients_of(row.pid)
            {
                self.withdraw(service, &row, &how);
                continue;
            }
            let mut jobs = lock(&self.jobs);
            let job = jobs.entry(instance).or_insert_with(|| {
                let left = self
                    .points
                    .age_of_last(&row)
                    .map(|age| schedule.interval.saturating_sub(age));
                let (first, due) = (row.pid, Some(now + left.unwrap_or(FIRST_WITHIN.min(schedule.interval))));
                Job {
                    first,
                    due,
                    fault: None,
                }
            });
            let is_wanted = lock(&self.tasks.busy).contains_key(&row.pid);
            if !is_wanted && job.due.take_if(|due| *due <= now).is_some() {
                let this = self.clone();
                let begun = timers::spawn("checkpoint", move || {
                    this.save_when_due(instance, &row, schedule.interval)
                });
                log("beginning a checkpoint", begun.inspect_err(|_| job.due = Some(now)));
            }
        }
    }

    /// Keeps a job that has clients from ever being rolled back. The register says so, because a node that is off may keep a checkpoint.
    fn withdraw(&self, service: &Service, row: &RunRow, how: &str) {
        let vote = || {
            let mut launch = decode(&service.launch).map_err(nest_failure)?;
            launch.spec.options.checkpoints = None;
            self.tasks
                .consensus
                .amend(Amendment::Relaunch(service.instance, encode(&launch)?))
        };
        if vote().is_ok() {
            self.points.forget(service.instance);
            self.tasks
                .events
                .record(&What::Unsaved(program_of(row), format!("{WITHDRAWN}: {how}")));
        }
    }

    fn save_when_due(&self, instance: Instance, row: &RunRow, interval: Duration) {
        let pause = if self.save(row).is_ok() {
            interval
        } else {
            interval.min(AGAIN_WITHIN)
        };
        if let Some(job) = lock(&self.jobs).get_mut(&instance) {
            job.due = Some(Instant::now() + pause);
        }
    }

    /// Makes a checkpoint of a run on this node.
    pub fn save(&self, row: &RunRow) -> Result<Saved, MoveOutcome> {
        let table = self.tasks.peers.members.table();
        let mut jobs = table.register.services.values().filter(is_job);
        let Some(service) = jobs.find(|service| Some(service.instance) == row.instance) else {
            return self.points.save(row.pid, None);
        };
        let Some(schedule) = schedule_of(service) else {
            return Ok(invalid(WITHDRAWN, "stop it, and start it with --lose-writes")?);
        };
        let saved = self.points.save(row.pid, Some(schedule.leeway));
        let fault = match &saved {
            Ok(saved) => saved
                .lone
                .as_ref()
                .map(|why| format!("no second node has its last checkpoint: {why}")),
            // It has ended, or a move has come between.
            Err(_) if lock(&self.tasks.busy).contains_key(&row.pid) || !self.runs_here(row.pid) => None,
            Err(outcome) => Some(format!("its last checkpoint has failed: {}", outcome.reason())),
        };
        let known = lock(&self.jobs)
            .get_mut(&service.instance)
            .map(|job| std::mem::replace(&mut job.fault, fault.clone()));
        if let (Some(None), Some(why)) = (known, fault) {
            self.tasks.events.record(&What::Unsaved(program_of(row), why));
        }
        saved
    }

    /// Makes the checkpoint from which a new job can start again.
    pub(super) fn save_start(&self, name: &str, service: &Service, launch: &Launch) -> Result<(), Failure> {
        if !is_job(&service) {
            return Ok(());
        }
        let (name, uid) = (name.to_owned(), service.uid);
        let saved = self
            .points
            .save_start(service.instance, (name.clone(), uid), &launch.spec.volumes)?;
        if let Some(why) = saved.lone {
            let (pid, why) = (Pid(0), format!("no second node has its first checkpoint: {why}"));
            self.tasks
                .events
                .record(&What::Unsaved(Program { pid, uid, name }, why));
        }
        Ok(())
    }

    /// Brings a job back to its last checkpoint. `None` if the service must be started: it has none, or only its first files.
    pub(super) fn resume(&self, service: &Service) -> Result<Option<Pid>, Failure> {
        let (Some(schedule), instance) = (schedule_of(service), service.instance) else {
            return Ok(None);
        };
        self.tasks
            .nest
            .end_instances(instance)
            .map_err(|error| start_failure(&error))?;
        let wish = Restoration {
            run: self.runs.new_id(),
            instance: Some(instance),
            leeway: schedule.leeway,
            is_wanted: &|| self.is_present(instance),
        };
        let resumed = self.points.resume(instance, &wish);
        resumed.map_err(|outcome| failure(FailureKind::Other, outcome.reason(), None))
    }

    /// Changes the place of a job's next start to a node that has its last checkpoint, if its own is dead.
    pub(super) fn start_near_checkpoint(&self, old: &Service, next: &mut Service, table: &Members) {
        if is_job(&old) && !table.is_living(old.node) {
            prefer_holder(next, table, &self.points.holders(old.instance));
        }
    }

    /// The end of a job counts only when its results are on the disk, because its checkpoints go then. `None` until that is known.
    pub(super) fn settle_job(&self, run: &RunRow) -> Option<Fate> {
        let peers = &self.tasks.peers;
        let node = run.end.as_ref().and_then(|end| peers.slot_of(&end.node));
        let is_synced = match node.filter(|node| !peers.is_dead(*node)) {
            Some(node) => peers.ask_within(node, &SyncResults(run.clone()), LOOK_WITHIN).ok()?,
            None => false,
        };
        let is_interrupted = !is_synced;
        Some(Fate::Over(RunRow {
            is_interrupted,
            ..run.clone()
        }))
    }

    fn sync_results(&self, row: &RunRow) -> io::Result<bool> {
        for id in row.volumes.iter().filter(|id| self.volumes.is_plain(**id)) {
            syncfs(reopen(&self.volumes.top_of(*id)?, OFlags::DIRECTORY)?)?;
        }
        Ok(self.catalog.has_ended_in_this_nest(row.run))
    }
}
