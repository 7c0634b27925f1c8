//! Saves a program: the first half of a move, with a checkpoint in place of the destination.
//!
//! Processes that fall asleep stay parked until the checkpoint is on the disk. Until then, any error lets them run on.

mod ending;
mod still;
mod tracking;

pub(crate) use still::{Still, Stored};
pub(crate) use tracking::Tracking;

use crate::asker::Asker;
use crate::attempts::Attempts;
use crate::checkpoints::content::Earlier;
use crate::checkpoints::files::{Occasion, volatile_mount};
use crate::checkpoints::{Checkpoints, Sleeper};
use crate::machine::hidden_features;
use crate::outcome::MoveOutcome;
use crate::preflight::Purpose;
use crate::records::{Left, SavingRecord};
use crate::source::Mover;
use crate::source::frozen::FrozenMove;
use crate::source::prepared::{Context, PreparedMove};
use crate::source::process_set::ProcessSet;
use crate::source::sleeplessness::{Bedfellows, NAME_BOTH};
use crate::threads::{MoveEvent, span_of};
use dunlin_cluster::relocation::source::Plan;
use dunlin_peers::failure::{failure, log, nest_failure};
use dunlin_process::error::CaptureError;
use dunlin_process::machine::Machine;
use dunlin_process::sockets_network::SocketsNetwork;
use dunlin_process::steps;
use dunlin_process::suspects::Suspects;
use dunlin_proto::control::{FailureKind, MoveMode, MoveRequest, RunRow, Side, WaitFor};
use dunlin_proto::ids::{MoveId, Pid};
use dunlin_runs::catalog::Catalog;
use dunlin_sys::ptrace::as_tracer;
use dunlin_sys::random;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::Receiver;

const STORING: &str = "writing its checkpoint";

/// One attempt.
struct Saving {
    context: Context,
    errands: Receiver<MoveEvent>,
    rows: Vec<RunRow>,
    asker: Asker,
}

/// What is done with the processes while they stand still.
type Work<'a, T> = &'a (dyn Fn(&Still<'_>) -> Result<T, CaptureError> + Sync);
/// Finds the processes of an attempt.
type Search<'a> = &'a (dyn Fn() -> Result<(Asker, Vec<(Pid, i32)>), MoveOutcome> + Sync);

impl Mover {
    /// Puts the program of this process to sleep, with all that is tied to it.
    pub(crate) fn save(
        self: &Arc<Self>,
        checkpoints: &Checkpoints,
        pid: Pid,
        fellows: &Bedfellows,
    ) -> Result<Arc<Sleeper>, MoveOutcome> {
        let store = |still: &Still<'_>| {
            let wakes_at_boot = matches!(fellows, Bedfellows::All);
            let lost = still
                .sources()
                .find_map(|source| volatile_mount(&source.plan, self.tasks.nest.init_pid()));
            MoveOutcome::refuse(Vec::from_iter(lost.filter(|_| wakes_at_boot)))?;
            let belongings = still.belongings()?;
            let draft = checkpoints.begin(pid, fellows.user()).map_err(unstored)?;
            let earlier = Earlier::default();
            let stored = still.store(
                &draft.storer,
                (&earlier, &Tracking::default()),
                Occasion::Sleep,
                Vec::new(),
            )?;
            let mut summary = stored.write(&draft.storer, &earlier).map_err(unstored)?.0;
            summary.endpoints = checkpoints.held_for(summary.id)?;
            summary.belongings = belongings.write(&draft.storer).map_err(unstored)?;
            summary.wakes_at_boot = wakes_at_boot;
            let sleeper = draft.finish(summary).map_err(unstored)?;
            // Writing has taken long, and the checkpoint lacks what was sent meanwhile.
            if still.is_signalled() {
                return Err(CaptureError::Changed("it has got a signal"));
            }
            checkpoints.commit(draft, sleeper).map_err(unstored)
        };
        let saved = self.attempt_saves(
            checkpoints.catalog(),
            pid,
            &|| self.sleeping_set(checkpoints.catalog(), pid, fellows),
            &store,
        );
        saved.map_err(|outcome| with_hint_for_ties(outcome, NAME_BOTH))
    }

    /// Stops the run with this first process for `work`, and then lets it run on.
    pub(crate) fn hold_still<T: Send>(
        self: &Arc<Self>,
        catalog: &Catalog,
        first: Pid,
        work: Work<'_, T>,
    ) -> Result<T, MoveOutcome> {
        let held = self.attempt_saves(catalog, first, &|| Ok((Asker::Checkpoint, self.lone_set(first)?)), work);
        held.map_err(|outcome| {
            with_hint_for_ties(outcome, "a checkpoint has one run: start both programs by one script")
        })
    }

    fn attempt_saves<T: Send>(
        self: &Arc<Self>,
        catalog: &Catalog,
        pid: Pid,
        search: Search<'_>,
        work: Work<'_, T>,
    ) -> Result<T, MoveOutcome> {
        let mut attempts = Attempts::new(true);
        loop {
            let attempt = as_tracer(&format!("save-{pid}"), || self.save_once(catalog, pid, search()?, work));
            let outcome = match attempt.map_err(nest_failure)? {
                Ok(saved) => return Ok(saved),
                Err(outcome) => outcome,
            };
            tracing::debug!(%pid, ?outcome, "a program was not saved");
            std::thread::sleep(attempts.next(&outcome).ok_or(outcome)?);
        }
    }

    fn save_once<T>(
        self: &Arc<Self>,
        catalog: &Catalog,
        pid: Pid,
        (asker, members): (Asker, Vec<(Pid, i32)>),
        work: Work<'_, T>,
    ) -> Result<T, MoveOutcome> {
        self.preflight.has_room_for(&members)?;
        let rows = Vec::from_iter(members.iter().filter_map(|(pid, _)| catalog.bound(*pid)));
        MoveOutcome::refuse(self.sleepless_runs(&members, &rows, asker == Asker::Checkpoint))?;
        let id = self.new_id();
        let _in_span = span_of(id).entered();
        self.preflight.reserve_party(&members, id)?;
        let request = MoveRequest {
            pid,
            to: self.tasks.config.name.clone(),
            tree: true,
            mode: MoveMode::Demand,
            is_auto: false,
            wait: WaitFor::Resumed,
            verify: false,
            leaves_files: true,
            max_pause_ms: None,
        };
        let saving = Saving {
            context: Context {
                mover: self.clone(),
                plan: self.plan_of_sleep(id),
                request,
            },
            errands: self.router.add_source(id, self.here),
            rows,
            asker,
        };
        let run = || {
            let saved = saving.run(members, work);
            self.end_saving(id);
            saved
        };
        match asker {
            Asker::Checkpoint => self.preflight.as_checkpoint(id, run),
            _ => run(),
        }
    }

    /// The id of a save, a checkpoint or a restore.
    pub(crate) fn new_id(&self) -> MoveId {
        MoveId {
            source: self.here,
            nonce: random(),
        }
    }

    fn plan_of_sleep(&self, move_id: MoveId) -> Plan {
        Plan {
            move_id,
            home: self.here,
            destination: self.here,
        }
    }

    fn end_saving(&self, id: MoveId) {
        log("dropping a record", self.tasks.nest.shelf::<SavingRecord>().forget(id));
        self.end(id);
    }
}

/// The hints of a capture speak of `move --tree`.
fn with_hint_for_ties(mut outcome: MoveOutcome, hint: &str) -> MoveOutcome {
    if let MoveOutcome::Refused(obstacles) = &mut outcome {
        for tie in obstacles.iter_mut().filter(|it| it.tree_hint.is_some()) {
            tie.hint = hint.into();
        }
    }
    outcome
}

impl Saving {
    fn run<T>(&self, members: Vec<(Pid, i32)>, work: Work<'_, T>) -> Result<T, MoveOutcome> {
        let Context { mover, plan, .. } = &self.context;
        for member in &members {
            mover
                .preflight
                .await_pages(*member, "a checkpoint needs all of them", "")?;
        }
        let mut process_set = ProcessSet::new(mover.clone(), plan.move_id, members, true, self.asker, &BTreeSet::new());
        process_set.is_stopped_first = true;
        let mut prepared = PreparedMove::new(process_set, mover.parts.at_source(plan));
        let announced = self
            .stop(&mut prepared)
            .and_then(|()| self.announce(&mut prepared).map_err(|it| self.failed(it)));
        let prepare = announced.inspect_err(|_| prepared.abandon(&self.context))?;
        let mut frozen = FrozenMove::new(prepared, &self.context);
        let saved = Still::capture(self, &mut frozen, prepare).and_then(|still| work(&still));
        match saved.is_ok() && self.asker != Asker::Checkpoint {
            true => mover.end_saved(frozen),
            false => frozen.thaw(),
        }
        steps::mark("the rest");
        tracing::debug!(steps = ?steps::take(Side::Source), "a program has stood still for its checkpoint");
        saved.map_err(|error| self.failed(error))
    }

    fn failed(&self, error: CaptureError) -> MoveOutcome {
        let message = format!(
            "process {} was not saved, and runs on: {error}",
            self.context.request.pid
        );
        // Another attempt would only fill the disk again.
        let is_final = matches!(error, CaptureError::Kernel { what: STORING, .. });
        let kind = if is_final {
            FailureKind::Other
        } else {
            FailureKind::MoveFailed
        };
        MoveOutcome::because(error, failure(kind, message, None))
    }

    fn stop(&self, PreparedMove { process_set, parts, .. }: &mut PreparedMove) -> Result<(), MoveOutcome> {
        process_set.look(Purpose::Move(self.asker), Suspects::default())?;
        process_set.stop_first(parts)?;
        process_set.is_keeperless = true;
        Ok(())
    }

    /// Collects the plans, and returns the payload that announces them.
    fn announce(&self, prepared: &mut PreparedMove) -> Result<Vec<u8>, CaptureError> {
        let tasks = &self.context.mover.tasks;
        let members = prepared.process_set.members.iter();
        self.keep(members.map(|(pid, host)| Left::of(*pid, *host)).collect())?;
        // The program may wake on another kernel.
        let (init, hidden) = (tasks.nest.init_pid(), hidden_features(&tasks.config));
        let machine = Machine {
            vdso_hash: Default::default(),
            ..Machine::here(init, !tasks.config.cpu.hide.is_empty())?
        };
        let mut obstacles = SocketsNetwork::default().admit_all(&Vec::from_iter(prepared.process_set.plans()));
        for source in prepared.process_set.examined_mut() {
            obstacles.extend(source.aim(&machine, (&hidden, init), &mut BTreeSet::new())?);
        }
        MoveOutcome::refuse(obstacles)?;
        let payload = prepared.open(&self.context)?;
        prepared.send_plans(&tasks.nest)?;
        steps::mark("plans");
        Ok(payload)
    }

    fn keep(&self, left: Vec<Left>) -> io::Result<()> {
        let id = self.context.plan.move_id;
        self.context
            .mover
            .tasks
            .nest
            .shelf()
            .keep(id, &SavingRecord { id, left }, &[])
    }
}

/// The error of a disk, after which no further attempt is made.
pub(crate) fn unstored(error: io::Error) -> CaptureError {
    CaptureError::Kernel {
        what: STORING,
        source: error.into(),
    }
}
