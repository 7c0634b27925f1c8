//! Brings a run and its volumes back to a restore point, on this node.
//!
//! All that can be known ahead is checked before a volume is touched. From then on the volume is whole again only when a restore
//! has succeeded.

use super::{Manifest, Point, RestorePoints, Series, unreadable};
use crate::checkpoints::trees::Rollback;
use crate::checkpoints::{Contents, Numbering, Summary};
use crate::destination::Rebirth;
use crate::outcome::MoveOutcome;
use crate::sleepers::Turn;
use crate::threads::span_of;
use dunlin_archive::Packs;
use dunlin_peers::events::{What, unix_ms};
use dunlin_peers::failure::{failure, invalid, log, nest_failure, passing};
use dunlin_peers::timers;
use dunlin_process::numbering::ArrivingNumbers;
use dunlin_proto::containers::ContainerId;
use dunlin_proto::control::{Failure, FailureKind, Labels, Leeway, RunRow};
use dunlin_proto::ids::{MoveId, Pid, RunId, Slot};
use dunlin_proto::problem::Problem;
use dunlin_proto::register::Instance;
use dunlin_proto::relocation::Reason;
use dunlin_proto::volumes::VolumeId;
use dunlin_runs::NestMark;
use dunlin_runs::catalog::program_of;
use dunlin_storage::volumes::Starting;
use dunlin_sys::mutex::lock;
use dunlin_sys::ptrace::as_tracer;
use dunlin_sys::stat_shim::renumbering::Renumbering;
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long the cluster may take to let go of a program that has just ended, and how often a restore looks.
const PASSES_WITHIN: Duration = Duration::from_secs(5);
const AGAIN_AFTER: Duration = Duration::from_millis(100);

/// What the processes of a point are to become.
pub struct Restoration<'a> {
    /// The id of their new run.
    pub run: RunId,
    /// The start of a job that they are.
    pub instance: Option<Instance>,
    /// What the user accepts.
    pub leeway: Leeway,
    /// It is asked last before they run.
    pub is_wanted: &'a (dyn Fn() -> bool + Sync),
}

impl RestorePoints {
    /// The labels and the user of the run in the point that a node has. Fails if it has none.
    pub fn saved_run(&self, id: MoveId, from: Slot) -> Result<(Labels, u32), Failure> {
        let point = self.read_root(id, from)?;
        match point.program.and_then(|it| it.rows.into_iter().next()) {
            Some(row) => Ok((row.labels, row.uid)),
            None => invalid(
                format!("checkpoint {id} is from before the start of its job"),
                "start the job anew",
            ),
        }
    }

    /// Restores the point that a node has. Returns the first process, unless the point has only files.
    pub fn restore(&self, (id, from): (MoveId, Slot), wish: &Restoration<'_>) -> Result<Option<Pid>, MoveOutcome> {
        let point = self.fetch(id, from)?;
        MoveOutcome::refuse(point.exposure.beyond(wish.leeway, point.first()))?;
        self.restore_checked(&point, &self.open_checked(&point)?, wish)
    }

    /// The same for the newest point of a job that a living node has whole.
    pub fn resume(&self, instance: Instance, wish: &Restoration<'_>) -> Result<Option<Pid>, MoveOutcome> {
        let hint = "start the nodes that are off, or give the job up by `dunlin stop`";
        let mut fault = failure(
            FailureKind::Other,
            "no node that answers has a checkpoint of it",
            Some(hint),
        );
        for (_, id, node) in self.survey(Series::Job(instance.service)) {
            match self
                .fetch(id, node)
                .and_then(|point| Ok((self.open_checked(&point)?, point)))
            {
                Ok((packs, point)) => return self.restore_checked(&point, &packs, wish),
                Err(why) => {
                    tracing::warn!(why = why.message, "a job tries its next checkpoint");
                    fault = why;
                }
            }
        }
        Err(fault.into())
    }

    /// Repeats a restore that fails for a reason that passes. Surrogates of an earlier copy may keep its PIDs for a moment.
    fn restore_checked(
        &self,
        point: &Point,
        packs: &Packs,
        wish: &Restoration<'_>,
    ) -> Result<Option<Pid>, MoveOutcome> {
        let attempt = || self.restore_once(point, packs.clone(), wish);
        let passes = |restored: &Result<_, MoveOutcome>| restored.as_ref().is_err_and(MoveOutcome::is_passing);
        timers::retry(PASSES_WITHIN, AGAIN_AFTER, attempt, passes)
    }

    fn restore_once(&self, point: &Point, packs: Packs, wish: &Restoration<'_>) -> Result<Option<Pid>, MoveOutcome> {
        let manifest = Manifest::read(point, &packs).map_err(|error| unreadable(point.id, &error))?;
        let id = self.mover.new_id();
        let _in_span = span_of(id).entered();
        let Some(summary) = point.program.clone().map(|saved| Summary { id, ..saved }) else {
            return Ok(self.roll_back(point, &packs, &manifest).map(|_| None)?);
        };
        let _turn = self.reserve(&summary)?;
        let entries = self.destination.plan_entries(&summary)?;
        MoveOutcome::refuse(self.destination.obstacles_of_machine(&summary))?;
        let (_starting, of_disks) = self.roll_back(point, &packs, &manifest)?;

        let broken = || nest_failure(std::io::ErrorKind::InvalidData.into());
        let (contents, saved) = manifest.contents.zip(summary.rows.first()).ok_or_else(broken)?;
        self.prepare_container(point)?;
        let row = self.next_row(saved, wish);
        let rebirth = Rebirth {
            numbers: numbers(&contents, &of_disks),
            summary,
            contents,
            packs: (packs, point.packs.clone()),
            row: row.clone(),
            entries,
            is_wanted: wish.is_wanted,
        };
        let restore = || self.destination.restore(&self.runs, rebirth).map_err(Reason::from);
        let restored =
            as_tracer(&format!("restore-{}", row.pid), restore).unwrap_or_else(|error| Err(error.to_string().into()));
        log("ending a restore", self.destination.end_waking(id, restored.is_err()));
        restored.map_err(|reason| {
            let message = format!("checkpoint {} is not restored: {reason}", point.id);
            MoveOutcome::because(reason, failure(FailureKind::Other, message, None))
        })?;
        if let (Some(_), Ok(Some(host))) = (&point.network, self.tasks.nest.host_pid(row.pid)) {
            log("opening a private network", self.network.reopen(host));
        }
        self.tasks
            .events
            .record(&What::Restored(program_of(&row), point.age().as_secs()));
        Ok(Some(row.pid))
    }

    /// Loads the AppArmor profile and takes the address and the ports, if the program is a container. This comes after the
    /// rollback, because the register keeps a private network only while it has the container's volume.
    fn prepare_container(&self, point: &Point) -> Result<(), Failure> {
        let unprepared = |error| Failure::from(Problem::of(&error).about("the container"));
        if point.volumes.iter().any(|(path, _)| ContainerId::at(path).is_some()) {
            self.volumes.prepare_container().map_err(unprepared)?;
        }
        let mut networks = point.network.iter();
        networks.try_for_each(|saved| self.network.reenter(saved).map_err(unprepared))
    }

    /// Keeps moves and other restores on this node from the PIDs of a checkpoint.
    fn reserve(&self, summary: &Summary) -> Result<Turn, Failure> {
        let (mut busy, pids) = (lock(&self.tasks.busy), &summary.needs.pids);
        if let Some(pid) = pids.iter().find(|pid| busy.contains_key(pid)) {
            return Err(passing(
                FailureKind::Invalid,
                format!("its PID {pid} is in use"),
                "try again",
            ));
        }
        busy.extend(pids.iter().map(|pid| (*pid, summary.id)));
        Ok(Turn(self.tasks.clone(), summary.id))
    }

    /// The volumes stay here while the result lives. It also turns the numbers of their files into those of the point.
    fn roll_back(
        &self,
        point: &Point,
        packs: &Packs,
        manifest: &Manifest,
    ) -> Result<(Starting, BTreeMap<VolumeId, Renumbering>), Failure> {
        let starting = self.volumes.take_for_rollback(&point.volumes)?;
        let activity = self
            .checkpoints
            .activities
            .begin(point.first(), "rolling its volumes back");
        let trusts_times = NestMark::of(self.tasks.nest.init_pid()).map_err(nest_failure)?.number() == point.nest;
        let mut of_disks = BTreeMap::new();
        for ((path, volume), tree) in point.volumes.iter().zip(&manifest.trees) {
            let rolled_back = self.volumes.top_of(volume.id).and_then(|top| {
                let (top, user, activity) = (top.as_fd(), volume.uid, &*activity);
                tree.roll_back(&Rollback {
                    top,
                    packs,
                    trusts_times,
                    user,
                    activity,
                })
            });
            let numbers = rolled_back.map_err(|error| {
                let message = format!("the volume {path} is rolled back only in part: {error}");
                failure(
                    FailureKind::Other,
                    message,
                    Some("remove the cause, and restore it again"),
                )
            })?;
            of_disks.insert(volume.id, numbers);
        }
        Ok((starting, of_disks))
    }

    fn next_row(&self, saved: &RunRow, wish: &Restoration<'_>) -> RunRow {
        RunRow {
            run: wish.run,
            home: self.tasks.config.name.clone(),
            labels: Labels {
                is_job: wish.instance.is_some(),
                ..saved.labels.clone()
            },
            started_ms: unix_ms(),
            instance: wish.instance,
            // Its pipes end with their last user here, and a wake or a return must get new ones.
            is_spread: true,
            is_interrupted: false,
            is_out_of_memory: false,
            has_checkpoint: true,
            end: None,
            ..saved.clone()
        }
    }
}

/// What the processes must make of the numbers on the disks, to see those that they have seen.
fn numbers(
    contents: &Contents,
    of_disks: &BTreeMap<VolumeId, Renumbering>,
) -> BTreeMap<(VolumeId, u64), Arc<ArrivingNumbers>> {
    let each = contents.numberings.iter().filter_map(|Numbering(volume, tag, bytes)| {
        let own = Renumbering::read(|length| Some(bytes.get(..length)?.to_vec()))?;
        let numbers = ArrivingNumbers {
            all: of_disks.get(volume)?.then(&own),
            recent: OnceLock::new(),
            tag: dunlin_sys::random() | 1,
        };
        Some(((*volume, *tag), Arc::new(numbers)))
    });
    each.collect()
}
