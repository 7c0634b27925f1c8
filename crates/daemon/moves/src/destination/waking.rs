//! Wakes a program: the second half of a move, with a checkpoint in place of the source.
//!
//! As in a move on demand, the processes run before they have their pages.

use crate::checkpoints::files::{Return, find_again};
use crate::checkpoints::objects::Belongings;
use crate::checkpoints::serving::{Served, ServedRecord};
use crate::checkpoints::{Contents, Summary};
use crate::destination::Destination;
use crate::destination::preparation::{PreparedArrival, most_state_bytes};
use crate::destination::rebuild::RebuiltArrival;
use crate::destination::site::Site;
use crate::destination::waiting::WaitingArrival;
use crate::error::{ArrivalError, during};
use crate::leftovers::{await_ends, kill};
use crate::records::{RestoreRecord, WakingRecord};
use crate::transfer::StateReader;
use dunlin_archive::Packs;
use dunlin_pager::spaces::Withdrawn;
use dunlin_peers::events::unix_ms;
use dunlin_process::error::RestoreError;
use dunlin_process::obstacle::{obstacle, passing};
use dunlin_process::tracee::clocks;
use dunlin_proto::control::{Failure, FailureKind, Obstacle};
use dunlin_proto::ids::{Modulus, MoveId, Pid};
use dunlin_runs::NestMark;
use dunlin_tasks::surrogates::registry::HiddenKind;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

pub(super) const READING: &str = "reading its checkpoint";

impl Destination {
    /// After an error, the program sleeps on. The calling thread becomes the tracer, and must have its processes as busy.
    pub(crate) fn wake(self: &Arc<Self>, summary: &Summary) -> Result<(), ArrivalError> {
        let (id, checkpoints) = (summary.id, &self.checkpoints);
        let obstacles = self.obstacles_of_wake(summary)?;
        if !obstacles.is_empty() {
            return Err(RestoreError::Obstacles(obstacles).into());
        }
        let needs_claim = !checkpoints.foreign_ids(summary).is_empty();
        let planned = needs_claim.then(|| self.plan_entries(summary)).transpose();
        let entries = planned.map_err(|why| unclaimed(summary, why))?;
        let (packs, mut contents) = checkpoints.open(summary).map_err(during(READING))?;
        let belongings = Belongings::read(summary, &packs).map_err(during(READING))?;
        let is_after_boot = NestMark::of(self.tasks.nest.init_pid())?.number() != summary.nest;
        let later = is_after_boot.then(|| checkpoints.later_objects(summary));
        belongings.bring((&self.ipc, self.streams.terminals()), summary.first(), later)?;
        let record = WakingRecord::of(summary, None);
        self.keep_waking(&record)?;
        let served = checkpoints.serve(&ServedRecord { id, point: None }, &mut contents, &packs)?;
        let rebuild = |site: &mut Site| {
            let mut rebuilt = site.load_checkpoint(summary, contents, &packs)?;
            belongings.take_semaphores(&site.blanks)?;
            for arrival in rebuilt.processes.iter_mut().map(|process| &mut process.record.arrival) {
                let claimed = entries.iter().flatten().find(|entry| entry.pid == arrival.pid);
                // Without a claim, this node is the home, and for it no move has happened.
                let known = || self.tasks.home.table(|table| table.incarnation(arrival.pid));
                arrival.incarnation = claimed.map_or_else(known, |entry| entry.incarnation);
            }
            Ok(rebuilt)
        };
        let commit = |_: &mut WakingRecord| {
            let claimed = entries.iter().try_for_each(|entries| self.claim_ids(entries));
            claimed.map_err(|why| unclaimed(summary, why))?;
            checkpoints.spend(summary).map_err(during("removing its checkpoint"))
        };
        self.revive((record, served), rebuild, commit)
    }

    /// Rebuilds the processes of a checkpoint, and lets them run if `commit` succeeds.
    pub(super) fn revive(
        self: &Arc<Self>,
        (mut record, served): (WakingRecord, Served),
        rebuild: impl FnOnce(&mut Site) -> Result<RebuiltArrival, ArrivalError>,
        commit: impl FnOnce(&mut WakingRecord) -> Result<(), ArrivalError>,
    ) -> Result<(), ArrivalError> {
        let (id, checkpoints) = (record.id, &self.checkpoints);
        // No surrogate is ended during an arrival.
        let _events = self.router.add_destination(id, self.here);
        let mut site = Site::new(self.clone(), id);
        let rebuilt = rebuild(&mut site);
        let rebuilt = match served.damage() {
            Some(why) => Err(during(READING)(io::Error::other(why))),
            None => rebuilt,
        };
        let committed = rebuilt.and_then(|rebuilt| {
            record.waiting = rebuilt.processes.iter().map(|it| it.record.clone()).collect();
            record.renamings = site.common.renamings.values().cloned().collect();
            self.keep_waking(&record)?;
            commit(&mut record)?;
            Ok(rebuilt)
        });
        let outcome = match committed {
            Ok(mut rebuilt) => {
                checkpoints.mark_awake(id, || {
                    site.name_files();
                    rebuilt.enter(&site);
                });
                rebuilt.let_run(&mut site);
                checkpoints.leave(id, &record.ids);
                served.settle();
                Ok(())
            }
            Err(error) => {
                site.clear();
                served.withdraw();
                Err(error)
            }
        };
        self.router.remove_destination(id);
        outcome
    }

    /// Ends a wake, after its tracer has ended. If the program sleeps on, nothing is left of the attempt.
    pub(crate) fn end_waking(&self, id: MoveId, sleeps_on: bool) -> io::Result<()> {
        let shelf = self.tasks.nest.shelf::<WakingRecord>();
        if let Some(entry) = shelf.get(id)?.filter(|_| sleeps_on) {
            entry.record.restore.iter().for_each(|it| self.release_ids(&it.entries));
            for pid in &entry.record.pids {
                self.tasks.hidden.insert(*pid, HiddenKind::Leaving);
                kill(&self.tasks.nest, *pid)?;
            }
            await_ends(&self.tasks.nest, &entry.record.pids);
            self.finish(id, true);
        }
        shelf.forget(id)
    }

    /// Finds the processes whose wake an earlier daemon has committed, and takes their address spaces. The result lets them run,
    /// and makes its thread their tracer.
    pub(crate) fn recover_waking(
        self: &Arc<Self>,
        record: WakingRecord,
        withdrawn: &mut BTreeMap<Pid, Withdrawn>,
    ) -> impl FnOnce() + Send + use<> {
        let catalog = self.checkpoints.catalog();
        if let Some(RestoreRecord { row, .. }) = record.restore.filter(|it| catalog.get(it.row.run).is_none()) {
            catalog.add(&row, true);
        }
        let mut waiting = WaitingArrival::find(self, record.waiting, withdrawn);
        let this = self.clone();
        move || {
            let mut site = Site::new(this.clone(), record.id);
            site.recover_files(&waiting.hosts(), record.renamings);
            site.name_files();
            waiting.resume(&mut site);
            this.checkpoints.leave(record.id, &record.ids);
        }
    }

    pub(super) fn keep_waking(&self, record: &WakingRecord) -> io::Result<()> {
        self.tasks.nest.shelf().keep(record.id, record, &[])
    }

    /// What this machine lacks for the processes of a checkpoint.
    pub(crate) fn obstacles_of_machine(&self, summary: &Summary) -> Vec<Obstacle> {
        let (mut all, first) = (self.obstacles_of(summary.id, &summary.needs), summary.first());
        if summary.xsave != dunlin_process::machine::xsave::here() {
            let why = "the CPU has other registers than when the program was saved";
            all.push(obstacle(
                first,
                "cpu",
                "XSAVE",
                why,
                "boot the machine with its earlier CPU",
            ));
        }
        all
    }

    fn obstacles_of_wake(&self, summary: &Summary) -> io::Result<Vec<Obstacle>> {
        let (mut all, first) = (self.obstacles_of_machine(summary), summary.first());
        let (modulus, is_origin) = (self.tasks.config.modulus, summary.id.source == self.here);
        if !is_origin || summary.modulus != modulus {
            let why = "this node had another slot or modulus when the program fell asleep";
            return Ok(vec![obstacle(
                first,
                "kernel",
                format_args!("PID {first}"),
                why,
                "give it up by `dunlin stop`",
            )]);
        }
        let own = summary
            .ids()
            .into_iter()
            .find(|id| Modulus(modulus).home(*id) == Some(self.here));
        let has_heir = own.is_some_and(|id| self.tasks.home.table(|table| table.keeper(id)) != Some(self.here));
        if self.tasks.nest.is_fenced()? || has_heir {
            let why = "it does not hear from a majority, or has just returned";
            all.push(passing(obstacle(
                first,
                "node",
                &self.tasks.config.name,
                why,
                "see `dunlin status`",
            )));
        }
        if !self.ipc.keepsakes.are_here() {
            let (node, why) = (
                &self.tasks.config.name,
                "another node has its semaphores and message queues",
            );
            all.push(passing(obstacle(first, "node", node, why, "see `dunlin status`")));
        }
        for row in &summary.rows {
            if self.volumes.container_of(row.pid).is_some() {
                self.volumes.prepare_container()?;
            }
            if !row.volumes.iter().all(|id| self.volumes.is_plain(*id)) {
                let (node, why) = (&self.tasks.config.name, "it does not have a volume of the program yet");
                all.push(passing(obstacle(row.pid, "node", node, why, "see `dunlin volumes`")));
            }
        }
        for pid in &summary.needs.pids {
            if self.tasks.nest.host_pid(*pid)?.is_some() {
                let why = "another process has it";
                all.push(passing(obstacle(
                    *pid,
                    "kernel",
                    format_args!("PID {pid}"),
                    why,
                    "end that process",
                )));
            }
        }
        Ok(all)
    }
}

/// The homes of a program's PIDs may take any time to boot, but a PID that is in use may stay so.
fn unclaimed(summary: &Summary, why: Failure) -> RestoreError {
    let kind = if why.kind == FailureKind::Invalid {
        "kernel"
    } else {
        "node"
    };
    let found = obstacle(
        summary.first(),
        kind,
        "the homes of its PIDs",
        why.message,
        "see `dunlin status` and `dunlin ps`",
    );
    RestoreError::Obstacles(vec![passing(found)])
}

impl WakingRecord {
    pub(super) fn of(summary: &Summary, restore: Option<RestoreRecord>) -> WakingRecord {
        WakingRecord {
            id: summary.id,
            pids: summary.needs.pids.clone(),
            ids: summary.ids(),
            waiting: Vec::new(),
            renamings: Vec::new(),
            restore,
        }
    }
}

impl Site {
    pub(super) fn load_checkpoint(
        &mut self,
        summary: &Summary,
        contents: Contents,
        packs: &Packs,
    ) -> Result<RebuiltArrival, ArrivalError> {
        let tasks = self.destination.tasks.clone();
        let is_same_boot = NestMark::of(tasks.nest.init_pid())?.number() == summary.nest;
        let how = match (&self.next_run, is_same_boot) {
            (Some(_), _) => Return::Restore,
            (None, true) => Return::WakeInSameBoot,
            (None, false) => Return::WakeAfterBoot,
        };
        let (notes, first, source) = (contents.files, summary.first(), packs.clone());
        self.find_files = Some(Box::new(move |root| {
            find_again(root, &notes, &source, (first, how)).map(Arc::new)
        }));
        self.clocks_ahead = clocks_ahead(summary, is_same_boot).map(|ahead| (ahead, ahead));
        let stream = packs.stream(&contents.state).map_err(during(READING))?;
        let state = StateReader::stored(stream, most_state_bytes());
        let prepared = PreparedArrival::read(self, &contents.prepare, state)?;
        let mut rebuilt = RebuiltArrival::rebuild(self, prepared, &summary.members, &contents.frozen)?;
        // For the user, no move has happened.
        rebuilt.processes.iter_mut().for_each(|it| it.record.arrival.moves -= 1);
        Ok(rebuilt)
    }
}

/// How far the clocks of the program are ahead of the daemon's. As in a suspend of the machine, CLOCK_BOOTTIME counts the sleep,
/// and CLOCK_MONOTONIC does not.
fn clocks_ahead(summary: &Summary, is_same_boot: bool) -> [i64; 2] {
    let ([monotonic, boottime], [monotonic_now, boottime_now]) = (summary.clocks_ns, clocks::now());
    let slept_ns = unix_ms()
        .saturating_sub(summary.saved_ms)
        .cast_signed()
        .saturating_mul(1_000_000);
    let boottime_ahead = if is_same_boot {
        0
    } else {
        boottime + slept_ns - boottime_now
    };
    [monotonic - monotonic_now, boottime_ahead]
}
